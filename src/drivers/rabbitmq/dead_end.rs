//! Finds the exchange at which the broker would drop a retried message that it dead-letters.
//!
//! Retries and redrives return through the default exchange, so their routing key is the name of their queue. Without
//! `x-dead-letter-routing-key`, the broker dead-letters them with that key: <https://www.rabbitmq.com/docs/dlx>.
//! AMQP shows neither policies nor the bindings of other programs, so the result can only be a warning.

use std::collections::BTreeSet;

use crate::drivers::rabbitmq_rules::restorer::Record;
use crate::message::{HeaderValue, Headers};
use crate::topology::{Destination, pattern};

/// An exchange on which the program knows no binding for the name of a queue.
#[derive(Debug, PartialEq)]
pub(super) enum DeadEnd {
    /// A topology shows that it routes by key.
    Declared(String),
    /// Its type is unknown, and may well be fanout.
    Unknown(String),
}

impl DeadEnd {
    /// Follows a dead letter whose key is `queue`, from a queue with these arguments.
    pub(super) fn find(record: &Record, queue: &str, arguments: &Headers) -> Option<Self> {
        let mut pending = Vec::from_iter(exchange_by_own_key(arguments));
        let mut visited = BTreeSet::from([Destination::Queue(queue.to_owned())]);
        let mut unknown = None;
        while let Some(next) = pending.pop() {
            if !visited.insert(next.clone()) {
                continue;
            }
            match next {
                // The delay queue of a retry loop sends the message on with the same key.
                Destination::Queue(name) => {
                    pending.extend(record.queue(&name).and_then(|spec| exchange_by_own_key(&spec.arguments)));
                }
                Destination::Exchange(name) => match route(record, &name, queue) {
                    Some(destinations) => pending.extend(destinations),
                    None if record.exchange(&name).is_some() => return Some(Self::Declared(name)),
                    None => unknown = Some(Self::Unknown(name)),
                },
            }
        }
        unknown
    }

    pub(super) fn warning(&self, queue: &str) -> String {
        let (Self::Declared(exchange) | Self::Unknown(exchange)) = self;
        format!(
            "retried or redriven messages may be lost when they are dead-lettered: they have the routing key \
             {queue:?}, and windlass is not aware of a matching binding on the dead-letter exchange \
             {exchange:?}; `declare` that binding"
        )
    }
}

/// Returns the dead-letter exchange of a queue, if each message keeps its routing key there.
fn exchange_by_own_key(arguments: &Headers) -> Option<Destination> {
    let exchange = arguments.get("x-dead-letter-exchange")?.as_str()?;
    let keeps_key = !exchange.is_empty() && arguments.get("x-dead-letter-routing-key").is_none();
    keeps_key.then(|| Destination::Exchange(exchange.to_owned()))
}

/// Returns the known destinations for the key `queue`, or `None` if a message misses its destination with that key.
fn route(record: &Record, exchange: &str, queue: &str) -> Option<Vec<Destination>> {
    let spec = record.exchange(exchange);
    let bindings = record.bindings_from(exchange);
    let mut matching = bindings.clone();
    match spec.map(|spec| spec.kind.as_str()) {
        Some("direct") => matching.retain(|binding| binding.key == queue),
        Some("topic") | None => matching.retain(|binding| pattern::matches(&binding.key, queue)),
        // Fanout and headers exchanges ignore the key, and the rules of plugins are unknown.
        Some(_) => return Some(bindings.into_iter().map(|binding| binding.destination).collect()),
    }
    let destinations = Vec::from_iter(matching.into_iter().map(|binding| binding.destination));

    // At the end of a retry loop, it is not enough that some other queue gets the message.
    let start = Destination::Queue(queue.to_owned());
    if bindings.iter().any(|binding| binding.destination == start) && !destinations.contains(&start) {
        return None;
    }
    if !destinations.is_empty() {
        return Some(destinations);
    }
    let alternate = spec?.arguments.get("alternate-exchange").and_then(HeaderValue::as_str)?;
    Some(vec![Destination::Exchange(alternate.to_owned())])
}

#[cfg(test)]
mod tests {
    use super::{DeadEnd, Record};
    use crate::drivers::rabbitmq_rules::restorer::Object;
    use crate::topology::{BindingSpec, ExchangeSpec, QueueSpec, Topology};

    fn billing() -> QueueSpec {
        QueueSpec::new("billing").argument("x-dead-letter-exchange", "failed")
    }

    fn dead_end(queue: &QueueSpec, topology: &Topology) -> Option<DeadEnd> {
        let mut record = Record::default();
        Object::all_of(topology).into_iter().for_each(|object| record.add(object));
        DeadEnd::find(&record, queue.name(), &queue.arguments)
    }

    #[test]
    fn only_an_exchange_that_routes_by_key_needs_a_binding_for_the_name_of_the_queue() {
        for (kind, key, drops) in [
            ("direct", "paid", true),
            ("direct", "#", true),
            ("direct", "billing", false),
            ("topic", "order.*", true),
            ("topic", "#", false),
            ("fanout", "paid", false),
            ("headers", "paid", false),
        ] {
            let topology = Topology::new()
                .exchange(ExchangeSpec::new("failed", kind))
                .binding(BindingSpec::queue("parked", "failed", key));
            let expected = drops.then(|| DeadEnd::Declared("failed".into()));
            assert_eq!(dead_end(&billing(), &topology), expected, "{kind} {key}");
            assert_eq!(dead_end(&billing().argument("x-dead-letter-routing-key", key), &topology), None);
        }
    }

    #[test]
    fn an_alternate_exchange_takes_the_rest() {
        let topology = Topology::new()
            .exchange(ExchangeSpec::direct("failed").argument("alternate-exchange", "rest"))
            .exchange(ExchangeSpec::fanout("rest"));
        assert_eq!(dead_end(&billing(), &topology), None);
    }

    #[test]
    fn a_retry_loop_must_lead_back_to_its_queue() {
        let topology = Topology::new()
            .exchange(ExchangeSpec::fanout("failed"))
            .exchange(ExchangeSpec::topic("shop"))
            .queue(billing())
            .queue(QueueSpec::new("delayed").argument("x-dead-letter-exchange", "shop"))
            .binding(BindingSpec::queue("delayed", "failed", ""))
            .binding(BindingSpec::queue("billing", "shop", "order.*"))
            .binding(BindingSpec::queue("audit", "shop", "#"));
        assert_eq!(dead_end(&billing(), &topology), Some(DeadEnd::Declared("shop".into())));
        let repaired = topology.binding(BindingSpec::queue("billing", "shop", "billing"));
        assert_eq!(dead_end(&billing(), &repaired), None);
    }

    #[test]
    fn an_unknown_exchange_counts_until_it_is_bound() {
        let mut record = Record::default();
        let arguments = billing().arguments;
        assert_eq!(DeadEnd::find(&record, "billing", &arguments), Some(DeadEnd::Unknown("failed".into())));
        record.calls.add_binding("parked", "failed", "billing");
        assert_eq!(DeadEnd::find(&record, "billing", &arguments), None);
    }
}
