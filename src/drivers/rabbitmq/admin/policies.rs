//! Finds the settings of policies that delete messages, dead letters or retries. Does no I/O.
//!
//! RabbitMQ applies one policy and one operator policy to a queue, and the lowest of their limits and its arguments wins. It
//! reports both for an existing queue. For a queue that is yet to be created, or that a policy has deleted, their patterns
//! are matched here.

#[cfg(test)]
mod tests;

use regex_lite::Regex;
use serde_json::{Value, json};

use super::DELIVERY_LIMIT;
use super::plan::{arguments_of, policy_name};
use super::queue_type::{Overflow, QueueType};
use super::retention::{has_own_overflow, is_old_default};
use crate::broker::backend::{Hazard, Hazards, Limit};
use crate::broker::topology::standard::standard_queue;
use crate::codec::queue::dead_letter_queue;

const LIMITS: [Limit; 5] =
    [Limit::Expires, Limit::MessageTtl, Limit::MaxLength, Limit::MaxLengthBytes, Limit::Deliveries];

/// The number of crashes after which windlass itself dead-letters a message.
const CRASHES: u64 = 20;

/// The policies of a virtual host. A list is empty if the user may not read it.
pub(super) struct Policies<'a> {
    regular: Vec<Policy<'a>>,
    operator: Vec<Policy<'a>>,
}

struct Policy<'a> {
    json: &'a Value,
    /// `None` for a pattern that only the broker understands, such as one with a lookahead.
    pattern: Option<Regex>,
}

/// The policies of one queue, and their merged settings.
struct Applied<'a> {
    regular: Option<&'a str>,
    operator: Option<&'a str>,
    definition: Value,
}

impl<'a> Policies<'a> {
    pub(super) fn new(regular: &'a [Value], operator: &'a [Value]) -> Self {
        Self {
            regular: regular.iter().map(Policy::new).collect(),
            operator: operator.iter().map(Policy::new).collect(),
        }
    }

    /// Takes the descriptions of a queue and of its wait queues.
    pub(super) fn hazards(&self, queue: &Value, waits: &[&Value], has_dead_letter_queue: bool) -> Hazards {
        let name = queue["name"].as_str().unwrap_or_default();
        let next_wait = json!({ "name": format!("{name}.wait.v2.1s") });
        let mut of_wait_queues = Vec::new();
        for hazard in waits.iter().copied().chain([&next_wait]).flat_map(|wait| self.of_wait_queue(wait)) {
            if !of_wait_queues.contains(&hazard) {
                of_wait_queues.push(hazard);
            }
        }
        Hazards {
            of_queue: self.of_queue(queue),
            as_dead_letter_queue: self.of_dead_letter_queue(queue),
            of_missing_dead_letter_queue: match has_dead_letter_queue {
                true => Vec::new(),
                false => {
                    let new = standard_queue(&dead_letter_queue(name));
                    self.of_dead_letter_queue(&json!({ "name": new.name(), "arguments": arguments_of(&new) }))
                }
            },
            of_wait_queues,
        }
    }

    /// A TTL or a length limit on the queue itself is a usual choice, and so is any policy on another application's queue.
    fn of_queue(&self, queue: &Value) -> Vec<Hazard> {
        if !is_own(queue) {
            return Vec::new();
        }
        let applied = self.applied_to(queue);
        let passes_on = !applied.definition["dead-letter-exchange"].is_null()
            || !queue["arguments"]["x-dead-letter-exchange"].is_null();
        // On a keyed queue, each deploy counts as a delivery.
        let is_keyed = queue["arguments"]["x-single-active-consumer"] == true;
        let lowest_safe_limit = if is_keyed { DELIVERY_LIMIT.into() } else { CRASHES + 1 };
        let harms = |hazard: &Hazard| match hazard.limit {
            Limit::Expires => true,
            Limit::Deliveries => (is_keyed || !passes_on) && hazard.value < lowest_safe_limit,
            Limit::MessageTtl | Limit::MaxLength | Limit::MaxLengthBytes => false,
        };
        let with_consequence = |hazard: Hazard| Hazard {
            only_reorders: passes_on && hazard.limit == Limit::Deliveries,
            ..hazard
        };
        self.limits(queue, &applied).filter(harms).map(with_consequence).collect()
    }

    fn of_dead_letter_queue(&self, queue: &Value) -> Vec<Hazard> {
        let applied = self.applied_to(queue);
        let settings = |key: &str| [&applied.definition[key], &queue["arguments"][format!("x-{key}")]];
        let passes_on = settings("dead-letter-exchange").iter().any(|exchange| !exchange.is_null());
        let rejects = overflow(queue, &applied) == Some(Overflow::Rejects);
        // The limits of a `Deployment` are the retention that its author has chosen.
        let own = policy_name(queue["name"].as_str().unwrap_or_default());
        let is_chosen =
            |hazard: &Hazard| !hazard.is_operator && hazard.policy == own && !hazard.is_old_default;
        let deletes = |hazard: &Hazard| match hazard.limit {
            Limit::Expires => true,
            _ if passes_on || is_chosen(hazard) => false,
            // A dead letter can arrive with the count of its queue.
            Limit::Deliveries => hazard.value < DELIVERY_LIMIT.into(),
            Limit::MessageTtl => true,
            Limit::MaxLength | Limit::MaxLengthBytes => !rejects,
        };
        self.limits(queue, &applied).filter(deletes).collect()
    }

    /// A wait queue passes its messages on when they expire or overflow. So only `expires` loses them.
    fn of_wait_queue(&self, queue: &Value) -> Vec<Hazard> {
        // That of an exclusive queue is meant to expire.
        if !queue["arguments"]["x-expires"].is_null() {
            return Vec::new();
        }
        let applied = self.applied_to(queue);
        let harms = |hazard: &Hazard| match hazard.limit {
            Limit::Expires => true,
            Limit::Deliveries => false,
            Limit::MessageTtl => queue["arguments"]["x-message-ttl"].as_u64() > Some(hazard.value),
            Limit::MaxLength | Limit::MaxLengthBytes => overflow(queue, &applied) == Some(Overflow::Drops),
        };
        self.limits(queue, &applied).filter(harms).collect()
    }

    fn applied_to<'b>(&'b self, queue: &'b Value) -> Applied<'b> {
        // The broker reports these fields only some seconds after it has created the queue.
        if let Some(definition) = queue.get("effective_policy_definition") {
            return Applied {
                regular: queue["policy"].as_str(),
                operator: queue["operator_policy"].as_str(),
                definition: definition.clone(),
            };
        }
        let regular = first_match(&self.regular, queue).unwrap_or(&Value::Null);
        let operator = first_match(&self.operator, queue).unwrap_or(&Value::Null);
        let mut definition = regular["definition"].as_object().cloned().unwrap_or_default();
        for (key, value) in operator["definition"].as_object().into_iter().flatten() {
            // A negative number means no limit.
            let own = definition.get(key).and_then(Value::as_u64);
            if own.is_none_or(|own| value.as_u64().is_some_and(|value| value < own)) {
                definition.insert(key.clone(), value.clone());
            }
        }
        Applied {
            regular: regular["name"].as_str(),
            operator: operator["name"].as_str(),
            definition: definition.into(),
        }
    }

    /// Returns each limit that is lower than the queue's own argument, with the policy that has set it.
    fn limits(&self, queue: &Value, applied: &Applied<'_>) -> impl Iterator<Item = Hazard> {
        LIMITS.into_iter().filter_map(move |limit| {
            let argument = queue["arguments"][format!("x-{}", limit.key())].as_u64();
            let value = applied.definition[limit.key()].as_u64();
            let value = value.filter(|value| argument.is_none_or(|argument| *value < argument))?;
            let sets = |policies: &[Policy<'_>], name: &str| {
                let mut listed = policies.iter().map(|policy| policy.json);
                listed.any(|policy| policy["name"] == name && policy["definition"][limit.key()] == value)
            };
            // With both kinds of policy, only their own definitions show which one has set the limit.
            let (policy, is_operator) = match (applied.regular, applied.operator) {
                (Some(name), None) => (name, false),
                (None, Some(name)) => (name, true),
                (Some(name), _) if sets(&self.regular, name) => (name, false),
                (_, Some(name)) if sets(&self.operator, name) => (name, true),
                _ => return None,
            };
            let is_own = !is_operator && policy == policy_name(queue["name"].as_str().unwrap_or_default());
            let is_old_default =
                is_own && !has_own_overflow(queue) && is_old_default(&applied.definition, limit.key());
            Some(Hazard {
                policy: policy.to_owned(),
                is_operator,
                is_old_default,
                only_reorders: false,
                limit,
                value,
            })
        })
    }
}

impl<'a> Policy<'a> {
    fn new(json: &'a Value) -> Self {
        Self { json, pattern: json["pattern"].as_str().and_then(|pattern| Regex::new(pattern).ok()) }
    }
}

/// Returns true if the queue has the arguments of `create_queue`.
pub(super) fn is_own(queue: &Value) -> bool {
    queue["arguments"]["x-delivery-limit"] == DELIVERY_LIMIT
}

fn overflow(queue: &Value, applied: &Applied<'_>) -> Option<Overflow> {
    QueueType::of(queue)
        .overflow(applied.definition["overflow"].as_str(), queue["arguments"]["x-overflow"].as_str())
}

/// Returns the policy that the broker will choose, unless that depends on a pattern that cannot be matched here.
fn first_match<'a>(policies: &[Policy<'a>], queue: &Value) -> Option<&'a Value> {
    let name = queue["name"].as_str()?;
    let kind = QueueType::of(queue);
    let candidates = policies.iter().filter(|policy| {
        let mut keys = policy.json["definition"].as_object().into_iter().flatten().map(|(key, _)| key);
        ["all", "queues", kind.target()].iter().any(|target| policy.json["apply-to"] == *target)
            && keys.all(|key| kind.supports(key))
            && policy.pattern.as_ref().is_none_or(|pattern| pattern.is_match(name))
    });
    let first =
        candidates.max_by_key(|policy| (policy.json["priority"].as_i64(), policy.pattern.is_some()))?;
    first.pattern.as_ref().map(|_| first.json)
}
