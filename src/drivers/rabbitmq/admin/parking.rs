//! Finds the queue in which a dead-letter exchange parks messages, from the descriptions of the management API. Does no I/O.
//!
//! The same exchanges also build retry loops and delay queues. What they lead to has live messages, which no purge of dead
//! letters may reach.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};

use serde_json::Value;

use crate::broker::topology::routing::{Routes, follow, matches};
use crate::broker::topology::{BindingSpec, Destination, ExchangeSpec, QueueSpec};
use crate::message::{HeaderValue, Headers};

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
        // Nobody consumes a delay queue. Its messages leave by a TTL, or into a queue that is consumed.
        let is_delay_queue = !self.is_consumed(origin) && (has_ttl || self.is_consumed(&target));
        (!is_delay_queue && !self.leads_back(origin)).then_some(target)
    }

    /// An argument wins over a policy.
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

    /// Returns keys that the messages of `origin` can have. A pattern stands for the keys that it matches.
    fn possible_keys(&self, origin: &str, exchange: &str) -> BTreeSet<String> {
        let (incoming, outgoing) = (self.bindings_of_queue(origin), self.bindings_from(exchange));
        let can_arrive = |out: &&BindingSpec| {
            incoming.iter().any(|binding| matches(self, binding, &out.key, &binding.arguments))
        };
        let bindings = outgoing.iter().filter(can_arrive).chain(&incoming);
        bindings.map(|binding| binding.key.clone()).chain([origin.to_owned()]).collect()
    }

    /// Returns true for a retry loop. A message can keep its own key on the way, so each exchange of `origin` counts.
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

/// Keeps only the values that are texts. No other one matters for a message without headers.
fn arguments(object: &Value) -> Headers {
    let all = object["arguments"].as_object().into_iter().flatten();
    all.map(|(name, value)| (name.as_str(), value.as_str().map_or(HeaderValue::Null, HeaderValue::from)))
        .collect()
}
