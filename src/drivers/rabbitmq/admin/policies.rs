//! Finds the *hazards* of a queue: the limits that a policy sets, and that make RabbitMQ lose, reorder or prematurely
//! deliver messages that windlass has promised to keep. `windlass status` and the dashboard warn about them. Does no I/O.
//!
//! What a limit harms depends on the role of the queue. A *wait queue* has no consumers, and holds the retries and
//! delayed messages of another queue until its `x-message-ttl` dead-letters them back there (see `delay.rs`).
//!
//! | limit | queue from `create_queue` | dead-letter queue | wait queue |
//! |---|---|---|---|
//! | `expires` | deletes it while it is unused | the same | the same |
//! | `message-ttl` | no hazard | deletes letters | delivers retries early |
//! | `max-length`, `max-length-bytes` | no hazard | deletes letters | delivers retries early |
//! | `delivery-limit` | drops or reorders messages | drops letters | no hazard |
//!
//! `of_queue`, `of_dead_letter_queue` and `of_wait_queue` have the exact conditions. `PolicyWarning` puts the harm into
//! words, so a new kind of hazard also needs a text there.
//!
//! RabbitMQ applies one policy and one operator policy to a queue, and the lowest of their limits and its arguments wins.
//! It reports both for an existing queue. For a queue that is yet to be created, or that a policy has deleted, their
//! patterns are matched here. Queues and policies are the JSON of the management API, in which a missing field reads as
//! `Null`.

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

/// The number of unsettled deliveries after which windlass dead-letters a poison message. Keep it equal to
/// `MAX_UNSETTLED` in `source/crashes.rs`. A delivery limit must be higher, or the broker can drop the message first.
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

    /// Returns the hazards of a queue and of its wait queues, from their descriptions.
    ///
    /// Any queue can be chosen to hold dead letters, so it is judged in both roles, and the caller picks the list that
    /// applies. If `<queue>.dlq` is missing, it is judged with the arguments that windlass will give it.
    pub(super) fn hazards(&self, queue: &Value, waits: &[&Value], has_dead_letter_queue: bool) -> Hazards {
        let name = queue["name"].as_str().unwrap_or_default();
        // Wait queues are created on first use, and an `expires` may have deleted them all. So a made-up one stands for
        // those to come. Its delay is arbitrary, but policies match by name, so keep the form of `Group::name` in
        // `delay.rs`. It has no arguments, so only an existing wait queue can show that a TTL is too short.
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

    /// Returns the hazards of a queue that a program consumes. A TTL or a length limit there is a usual choice, and so is
    /// any policy on a queue that windlass has not created.
    ///
    /// | the queue | a delivery limit is a hazard | because the broker |
    /// |---|---|---|
    /// | is keyed | below `DELIVERY_LIMIT` | removes healthy messages, which breaks the order of their keys |
    /// | has no dead-letter exchange | up to `CRASHES` | drops a message before windlass can dead-letter it |
    /// | any other | never | keeps the message as a dead letter |
    fn of_queue(&self, queue: &Value) -> Vec<Hazard> {
        if !is_own(queue) {
            return Vec::new();
        }
        let applied = self.applied_to(queue);
        let passes_on = !applied.definition["dead-letter-exchange"].is_null()
            || !queue["arguments"]["x-dead-letter-exchange"].is_null();
        // A keyed queue keeps the order of each key by delivering to one consumer. When that stops, the broker counts a
        // failed delivery for each message that it has prefetched. So a healthy message gains one with every deploy that
        // it waits through, and only a limit that is out of reach is safe.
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

    /// Returns the limits that would delete letters if this queue held dead letters.
    ///
    /// With a dead-letter exchange, the broker passes on what it removes, so only `expires` is left, which deletes the
    /// whole queue. A length limit is harmless if the full queue rejects new letters, because their sender then keeps
    /// them.
    fn of_dead_letter_queue(&self, queue: &Value) -> Vec<Hazard> {
        let applied = self.applied_to(queue);
        let settings = |key: &str| [&applied.definition[key], &queue["arguments"][format!("x-{key}")]];
        let passes_on = settings("dead-letter-exchange").iter().any(|exchange| !exchange.is_null());
        let rejects = overflow(queue, &applied) == Some(Overflow::Rejects);
        // `own` is the name of the policy that a `Deployment` writes for this queue. Its limits are the retention that
        // the author has chosen, except for those that windlass 0.1 has set unasked (see `retention.rs`).
        let own = policy_name(queue["name"].as_str().unwrap_or_default());
        let is_chosen =
            |hazard: &Hazard| !hazard.is_operator && hazard.policy == own && !hazard.is_old_default;
        let deletes = |hazard: &Hazard| match hazard.limit {
            Limit::Expires => true,
            _ if passes_on || is_chosen(hazard) => false,
            // A letter that the broker has moved keeps the delivery count that it had in its original queue, and is
            // dropped here when a client returns it with a count above the limit (see `rules/delivery_limit.rs`). That
            // count can be as high as the limit of the original queue, which is `DELIVERY_LIMIT` for `create_queue`.
            Limit::Deliveries => hazard.value < DELIVERY_LIMIT.into(),
            Limit::MessageTtl => true,
            Limit::MaxLength | Limit::MaxLengthBytes => !rejects,
        };
        self.limits(queue, &applied).filter(deletes).collect()
    }

    /// Returns the limits that lose the messages of a wait queue, or end their delay early.
    ///
    /// Only `expires` loses them: the queue has no consumers, so it counts as unused, and is deleted with its messages. A
    /// shorter TTL, or a length limit that drops the head, dead-letters a message before it is due. That is how a message
    /// leaves a wait queue, so its retry fires early. Without consumers, no delivery limit is ever reached.
    fn of_wait_queue(&self, queue: &Value) -> Vec<Hazard> {
        // Only the temporary wait queues of an exclusive queue have this argument, and they are meant to expire.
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

    /// Returns the policies that the broker reports for a queue, or else those that it will choose.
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
            // `own` is the limit of the regular policy, which the operator policy can only lower. A negative number means
            // no limit, and `as_u64` makes it `None` on either side.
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

    /// Returns each limit that a policy puts into effect, with the name of that policy. One that is not below the queue's
    /// argument has no effect. The callers decide which of them do harm.
    fn limits(&self, queue: &Value, applied: &Applied<'_>) -> impl Iterator<Item = Hazard> {
        LIMITS.into_iter().filter_map(move |limit| {
            let argument = queue["arguments"][format!("x-{}", limit.key())].as_u64();
            let value = applied.definition[limit.key()].as_u64();
            let value = value.filter(|value| argument.is_none_or(|argument| *value < argument))?;
            let sets = |policies: &[Policy<'_>], name: &str| {
                let mut listed = policies.iter().map(|policy| policy.json);
                listed.any(|policy| policy["name"] == name && policy["definition"][limit.key()] == value)
            };
            // The merged definition does not say where a limit comes from. With both kinds of policy, only their separate
            // definitions do. If the user may not read those, the limit is skipped, because the warning must name its
            // policy.
            let (policy, is_operator) = match (applied.regular, applied.operator) {
                (Some(name), None) => (name, false),
                (None, Some(name)) => (name, true),
                (Some(name), _) if sets(&self.regular, name) => (name, false),
                (_, Some(name)) if sets(&self.operator, name) => (name, true),
                _ => return None,
            };
            // True if a `Deployment` has written the policy; the function `is_own` is about the queue instead. A queue
            // with the argument `x-overflow` is newer than windlass 0.1, so its policy has no old defaults.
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

/// Returns true if windlass has created the queue. The sign is the unusual delivery limit that `create_queue` sets.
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
    // Among equal priorities, a pattern that is known to match wins over one that cannot be matched here.
    let first =
        candidates.max_by_key(|policy| (policy.json["priority"].as_i64(), policy.pattern.is_some()))?;
    first.pattern.as_ref().map(|_| first.json)
}
