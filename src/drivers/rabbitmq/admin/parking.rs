//! Finds the *parking queue* of a queue, its *origin*: the one in which its dead-letter exchange leaves dead letters for
//! good. Reads the descriptions of the management API, and does no I/O.
//!
//! The tools list, redrive and purge that queue as the origin's dead letters. But applications use dead-letter exchanges
//! for two other patterns, whose targets hold live messages that a purge would destroy:
//!
//! - A *delay queue* has no consumers, and dead-letters its messages into a work queue when they expire.
//! - A *retry loop* dead-letters a rejected message into a queue that later dead-letters it back to the origin.
//!
//! So when in doubt, report no parking queue.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};

use serde_json::Value;

use crate::broker::topology::routing::{Routes, follow, matches};
use crate::broker::topology::{BindingSpec, Destination, ExchangeSpec, QueueSpec};
use crate::message::{HeaderValue, Headers};

/// The queues, exchanges and bindings of a virtual host. Until `add_routes`, only the default exchange routes.
#[derive(Default)]
pub(super) struct VirtualHost<'a> {
    queues: HashMap<&'a str, &'a Value>,
    exchanges: HashMap<String, ExchangeSpec>,
    bindings_from: HashMap<String, Vec<BindingSpec>>,
    bindings_of_queue: HashMap<String, Vec<BindingSpec>>,
}

impl<'a> VirtualHost<'a> {
    pub(super) fn new(queues: &'a [Value]) -> Self {
        let queues = queues.iter().filter_map(|queue| Some((queue["name"].as_str()?, queue)));
        Self { queues: queues.collect(), ..Self::default() }
    }

    pub(super) fn add_routes(&mut self, exchanges: &[Value], bindings: &[Value]) {
        let text = |object: &Value, name| object[name].as_str().unwrap_or_default().to_owned();
        for exchange in exchanges {
            let spec = ExchangeSpec::new(text(exchange, "name"), text(exchange, "type"));
            self.exchanges.insert(spec.name.clone(), ExchangeSpec { arguments: arguments(exchange), ..spec });
        }
        // The API also lists the implicit binding of each queue to the default exchange, which `follow` does not need.
        for binding in bindings.iter().filter(|binding| binding["source"] != "") {
            let [destination, source, key] =
                ["destination", "source", "routing_key"].map(|name| text(binding, name));
            let is_of_queue = binding["destination_type"] == "queue";
            let destination = if is_of_queue {
                Destination::Queue(destination)
            } else {
                Destination::Exchange(destination)
            };
            let spec = BindingSpec { destination, source, key, arguments: arguments(binding) };
            if let Destination::Queue(queue) = &spec.destination {
                self.bindings_of_queue.entry(queue.clone()).or_default().push(spec.clone());
            }
            self.bindings_from.entry(spec.source.clone()).or_default().push(spec);
        }
    }

    /// Returns true if the dead-letter exchange of the queue is another than the default one.
    pub(super) fn has_named_exchange(&self, queue: &str) -> bool {
        self.setting(queue, "dead-letter-exchange").as_str().is_some_and(|name| !name.is_empty())
    }

    /// Returns the queue that keeps the dead letters of `origin`, if there is exactly one.
    pub(super) fn parking_queue(&self, origin: &str) -> Option<String> {
        let [target] = Vec::from_iter(self.targets(origin)).try_into().ok()?;
        let has_ttl = !self.setting(origin, "message-ttl").is_null();
        // Nobody consumes a delay queue. Its TTL can be set on each message, where the API does not show it, so a
        // consumer on the target is a sign, too.
        let is_delay_queue = !self.is_consumed(origin) && (has_ttl || self.is_consumed(&target));
        (!is_delay_queue && !self.leads_back(origin)).then_some(target)
    }

    /// Returns a setting of a queue by its name in a policy, or `Null`. The argument `x-<name>` wins over the policy.
    fn setting(&self, queue: &str, name: &str) -> &Value {
        let Some(queue) = self.queues.get(queue) else { return &Value::Null };
        queue["arguments"].get(format!("x-{name}")).unwrap_or(&queue["effective_policy_definition"][name])
    }

    /// Returns true if the queue has a consumer, or had one since the broker started.
    fn is_consumed(&self, queue: &str) -> bool {
        self.queues.get(queue).is_some_and(|queue| {
            let counters = ["deliver", "deliver_no_ack", "ack"].map(|name| &queue["message_stats"][name]);
            counters.into_iter().chain([&queue["consumers"]]).any(|number| number.as_u64() > Some(0))
        })
    }

    /// Returns the queues to which the broker can move a message of `origin`.
    fn targets(&self, origin: &str) -> BTreeSet<String> {
        let Some(exchange) = self.setting(origin, "dead-letter-exchange").as_str() else {
            return BTreeSet::new();
        };
        let keys = match self.setting(origin, "dead-letter-routing-key").as_str() {
            Some(key) => BTreeSet::from([key.to_owned()]),
            None => self.possible_keys(origin, exchange),
        };
        let reached = keys.iter().flat_map(|key| follow(self, exchange, key, &Headers::new()).queues);
        reached.filter(|queue| self.queues.contains_key(&**queue)).collect()
    }

    /// Returns the routing keys that the messages of `origin` can have. Without a `dead-letter-routing-key`, the broker
    /// dead-letters a message with the key that it was published with, which the API does not show. The candidates are:
    ///
    /// - the key of each binding of the dead-letter `exchange` that could also have led a message into `origin`;
    /// - the key of each binding of `origin`;
    /// - the name of `origin`, which is the key of a message from the default exchange.
    ///
    /// The pattern of a topic binding is used as a key, and stands for the keys that it matches.
    fn possible_keys(&self, origin: &str, exchange: &str) -> BTreeSet<String> {
        let (incoming, outgoing) = (self.bindings_of_queue(origin), self.bindings_from(exchange));
        let can_arrive = |out: &&BindingSpec| {
            incoming.iter().any(|binding| matches(self, binding, &out.key, &binding.arguments))
        };
        let bindings = outgoing.iter().filter(can_arrive).chain(&incoming);
        bindings.map(|binding| binding.key.clone()).chain([origin.to_owned()]).collect()
    }

    /// Returns true for a retry loop: dead-lettering from queue to queue can bring a message back to `origin`.
    ///
    /// `targets` guesses the keys from the bindings of each queue, and can miss one that a message has kept since
    /// `origin`. So a queue that leaves the key unchanged also closes the loop if it dead-letters to any exchange that
    /// feeds `origin`, whatever the binding. The default exchange feeds every queue.
    fn leads_back(&self, origin: &str) -> bool {
        let incoming = self.bindings_of_queue(origin);
        let (mut pending, mut visited) = (Vec::from_iter(self.targets(origin)), BTreeSet::new());
        while let Some(queue) = pending.pop() {
            let exchange = self.setting(&queue, "dead-letter-exchange");
            let keeps_key = self.setting(&queue, "dead-letter-routing-key").is_null();
            let feeds_origin = exchange == "" || incoming.iter().any(|binding| *exchange == binding.source);
            if queue == origin || keeps_key && feeds_origin {
                return true;
            }
            if visited.insert(queue.clone()) {
                pending.extend(self.targets(&queue));
            }
        }
        false
    }
}

impl Routes for VirtualHost<'_> {
    fn exchange(&self, name: &str) -> Option<&ExchangeSpec> {
        self.exchanges.get(name)
    }

    /// Routing needs no queue, and a specification would lack its policy.
    fn queue(&self, _: &str) -> Option<&QueueSpec> {
        None
    }

    fn bindings_from(&self, exchange: &str) -> Cow<'_, [BindingSpec]> {
        Cow::Borrowed(self.bindings_from.get(exchange).map_or(&[], Vec::as_slice))
    }

    fn bindings_of_queue(&self, queue: &str) -> Vec<BindingSpec> {
        self.bindings_of_queue.get(queue).cloned().unwrap_or_default()
    }
}

/// Returns the arguments of an exchange or a binding, with `Null` for each value that is not text. Routes are followed
/// for a message without headers, for which no such value matters.
fn arguments(object: &Value) -> Headers {
    let all = object["arguments"].as_object().into_iter().flatten();
    all.map(|(name, value)| (name.as_str(), value.as_str().map_or(HeaderValue::Null, HeaderValue::from)))
        .collect()
}
