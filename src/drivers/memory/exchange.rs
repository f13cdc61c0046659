//! Keeps exchanges with their bindings, and routes messages as RabbitMQ does.

mod headers;

use std::collections::{BTreeMap, BTreeSet};

use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers};
use crate::queue::missing_exchange;
use crate::topology::{BindingSpec, DECLARE, Destination, ExchangeSpec, pattern};

/// The exchanges of a broker. Each has a type that [`check_type`] accepts, and the destination of each binding exists.
#[derive(Default)]
pub(super) struct Exchanges(BTreeMap<String, Exchange>);

pub(super) struct Exchange {
    pub(super) spec: ExchangeSpec,
    /// The arguments of each binding, by its destination and its key.
    bindings: BTreeMap<(Destination, String), Vec<Headers>>,
}

/// Refuses an exchange that the memory broker cannot route.
pub(super) fn check_type(spec: &ExchangeSpec) -> Result<()> {
    if matches!(&*spec.kind, "direct" | "fanout" | "topic" | "headers") {
        return Ok(());
    }
    let text = format!(
        "{spec} has the type {:?}, which the memory broker does not support; use `direct`, `fanout`, `topic` \
         or `headers`, or run this test on RabbitMQ",
        spec.kind
    );
    Err(Error::new(ErrorKind::Unsupported, DECLARE).with_message(text))
}

impl Exchanges {
    /// Returns the exchanges of a new virtual host.
    pub(super) fn predeclared() -> Self {
        let mut exchanges = Self::default();
        exchanges.create(ExchangeSpec::direct("amq.direct"));
        exchanges.create(ExchangeSpec::fanout("amq.fanout"));
        exchanges.create(ExchangeSpec::topic("amq.topic"));
        exchanges.create(ExchangeSpec::headers("amq.headers"));
        exchanges.create(ExchangeSpec::headers("amq.match"));
        exchanges.create(ExchangeSpec::topic("amq.rabbitmq.trace").internal(true));
        exchanges
    }

    pub(super) fn find(&mut self, name: &str) -> Option<&mut Exchange> {
        self.0.get_mut(name)
    }

    /// Returns an exchange, and creates it if necessary. An existing one keeps its settings.
    pub(super) fn create(&mut self, spec: ExchangeSpec) -> &mut Exchange {
        self.0.entry(spec.name.clone()).or_insert(Exchange { spec, bindings: BTreeMap::new() })
    }

    pub(super) fn unbind_everywhere(&mut self, queue: &str) {
        let queue = Destination::Queue(queue.to_owned());
        for exchange in self.0.values_mut() {
            exchange.bindings.retain(|(destination, _), _| *destination != queue);
        }
    }

    /// Returns the queues that get a message that a program publishes.
    pub(super) fn route(&self, exchange: &str, key: &str, headers: &Headers) -> Result<BTreeSet<String>> {
        let first = self.0.get(exchange).ok_or_else(|| missing_exchange("publish", exchange))?;
        if first.spec.internal {
            let text = format!("{} is internal; publish to an exchange that routes to it", first.spec);
            return Err(Error::new(ErrorKind::Refused, "publish").with_message(text).with_transient(false));
        }
        let mut queues = BTreeSet::new();
        let mut visited = BTreeSet::new();
        let mut pending = vec![exchange];
        while let Some(name) = pending.pop() {
            // Bindings can form a cycle, and an alternate exchange need not exist.
            let Some(exchange) = self.0.get(name).filter(|_| visited.insert(name)) else { continue };
            let mut destinations = exchange.destinations(key, headers).peekable();
            // A matching binding to another exchange counts, even if no queue is behind that.
            if destinations.peek().is_none() {
                pending
                    .extend(exchange.spec.arguments.get("alternate-exchange").and_then(HeaderValue::as_str));
            }
            for destination in destinations {
                match destination {
                    Destination::Exchange(next) => pending.push(next),
                    Destination::Queue(queue) => _ = queues.insert(queue.clone()),
                }
            }
        }
        Ok(queues)
    }
}

impl Exchange {
    pub(super) fn bind(&mut self, binding: BindingSpec) -> Result<()> {
        if self.spec.kind == "headers" {
            headers::check(&binding)?;
        }
        let variants = self.bindings.entry((binding.destination, binding.key)).or_default();
        if !variants.contains(&binding.arguments) {
            variants.push(binding.arguments);
        }
        Ok(())
    }

    /// Removes the bindings of a queue with this key, whatever their arguments are.
    pub(super) fn unbind(&mut self, queue: &str, key: &str) {
        self.bindings.remove(&(Destination::Queue(queue.to_owned()), key.to_owned()));
    }

    fn destinations(&self, key: &str, headers: &Headers) -> impl Iterator<Item = &Destination> {
        let matching = self.bindings.iter().filter(move |((_, bound), variants)| match &*self.spec.kind {
            "direct" => bound == key,
            "topic" => pattern::matches(bound, key),
            "headers" => variants.iter().any(|arguments| headers::matches(arguments, headers)),
            _ => true,
        });
        matching.map(|((destination, _), _)| destination)
    }
}
