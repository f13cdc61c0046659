//! The settings of the queues that windlass creates on RabbitMQ, which are also the defaults of a declared quorum queue.
//!
//! RabbitMQ cannot change the arguments of a queue. So a new queue gets all defaults, but an existing one may lack them.

use super::QueueSpec;
use super::queue::QUEUE_TYPE;
use crate::codec::queue::{dead_letter_queue, is_dead_letter_queue};
use crate::message::HeaderValue;

pub(crate) use super::queue::{DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY};

/// The delivery limit of the queues that windlass creates, which is out of reach. The default of RabbitMQ 4 is 20, and each
/// lost connection counts.
pub(crate) const DELIVERY_LIMIT: i64 = 1_000_000;

pub(crate) const OVERFLOW: &str = "x-overflow";
const LIMIT: &str = "x-delivery-limit";

/// The arguments with which the broker keeps a dead letter until a queue has confirmed it. An `overflow` from a policy wins.
pub(crate) const AT_LEAST_ONCE: [(&str, &str); 2] =
    [("x-dead-letter-strategy", "at-least-once"), (OVERFLOW, "reject-publish")];

/// Describes a queue with exactly the settings of `create_queue`.
pub(crate) fn standard_queue(name: &str) -> QueueSpec {
    plain_queue(name).with_defaults()
}

/// Describes a queue that has only the delivery limit: a dead-letter queue of 0.2, or any queue that 0.1 has created over
/// AMQP 0-9-1.
pub(crate) fn plain_queue(name: &str) -> QueueSpec {
    bare_queue(name).with_default(LIMIT, DELIVERY_LIMIT)
}

/// Describes a quorum queue without any other argument.
pub(crate) fn bare_queue(name: &str) -> QueueSpec {
    QueueSpec::new(name).argument(QUEUE_TYPE, "quorum")
}

impl QueueSpec {
    /// Returns the declarations that fulfil this description, from the safest: with all defaults, with only the delivery
    /// limit, and as the program has written it. Each has the same variants again.
    pub(crate) fn variants(&self) -> Vec<Self> {
        let Some(added) = self.defaults.as_ref().filter(|_| self.kind() == Some("quorum")) else {
            return vec![self.clone()];
        };
        let mut written = Self { defaults: Some(Vec::new()), ..self.clone() };
        for name in added {
            written.arguments.remove(name);
        }
        let limited = written.clone().with_default(LIMIT, DELIVERY_LIMIT);
        let mut variants = vec![written.clone().with_defaults(), limited, written];
        variants.dedup();
        variants
    }

    /// Returns the names of the arguments that a [variant](Self::variants) has added to those of the program.
    pub(crate) fn added_arguments(&self) -> &[&'static str] {
        self.defaults.as_deref().unwrap_or_default()
    }

    /// Returns `<queue>.dlq` if a default makes the broker move messages there, so that it must exist.
    pub(crate) fn added_dead_letter_queue(&self) -> Option<String> {
        self.added_arguments().contains(&DEAD_LETTER_KEY).then(|| dead_letter_queue(&self.name))
    }

    /// Adds the arguments that keep the broker from dropping messages, unless the program has chosen otherwise.
    ///
    /// A policy can set limits that no argument raises. So a full queue refuses new messages, and the broker moves whatever
    /// it removes to `<queue>.dlq`.
    fn with_defaults(self) -> Self {
        let [strategy, overflow] = AT_LEAST_ONCE;
        let mut queue = self.with_default(LIMIT, DELIVERY_LIMIT);
        if !queue.has_any(&["x-max-length", "x-max-length-bytes"]) {
            queue = queue.with_default(overflow.0, overflow.1);
        }
        if queue.arguments.get(OVERFLOW).and_then(HeaderValue::as_str) != Some(overflow.1) {
            return queue; // it is meant to drop its oldest messages
        }
        // A queue with a dead-letter setting, a TTL or an expiry of its own gets no route to `<queue>.dlq`.
        let has_own_removal =
            queue.has_any(&[DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY, "x-message-ttl", "x-expires"]);
        if !has_own_removal && can_have_dead_letter_queue(&queue.name) {
            let dead_letters = dead_letter_queue(&queue.name);
            queue = queue.with_default(DEAD_LETTER_EXCHANGE, "").with_default(DEAD_LETTER_KEY, dead_letters);
        }
        if queue.has_any(&[DEAD_LETTER_EXCHANGE]) {
            queue.with_default(strategy.0, strategy.1)
        } else {
            queue
        }
    }

    fn with_default(mut self, name: &'static str, value: impl Into<HeaderValue>) -> Self {
        if self.has_any(&[name]) {
            return self;
        }
        if let Some(added) = &mut self.defaults {
            added.push(name);
        }
        self.argument(name, value)
    }

    fn has_any(&self, arguments: &[&str]) -> bool {
        arguments.iter().any(|name| self.arguments.get(name).is_some())
    }
}

/// RabbitMQ refuses a name with more than 255 bytes, and reserves `amq.dlq`.
fn can_have_dead_letter_queue(name: &str) -> bool {
    !is_dead_letter_queue(name) && name != "amq" && dead_letter_queue(name).len() <= 255
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{QueueSpec, bare_queue, plain_queue, standard_queue};

    #[test]
    fn a_quorum_queue_has_the_arguments_of_create_queue_or_those_of_an_earlier_release() {
        for name in ["q", "q.dlq"] {
            let variants = QueueSpec::quorum(name).variants();
            let expected = [standard_queue(name), plain_queue(name), bare_queue(name)];
            assert!(
                variants
                    .iter()
                    .map(|queue| &queue.arguments)
                    .eq(expected.iter().map(|queue| &queue.arguments))
            );
            assert!(variants.iter().all(|variant| variant.variants() == variants));
        }
    }

    #[test]
    fn the_defaults_fill_in_only_what_the_program_has_left_open() {
        let (queue, hour) = (|| QueueSpec::quorum("q"), Duration::from_hours(1));
        let dead_letters = "dead-letter-exchange dead-letter-routing-key dead-letter-strategy";
        for (written, added) in [
            (queue(), format!("delivery-limit overflow {dead_letters}")),
            (queue().delivery_limit(5), format!("overflow {dead_letters}")),
            (
                queue().max_length(9).argument("x-overflow", "reject-publish"),
                format!("delivery-limit {dead_letters}"),
            ),
            (queue().dead_letter_exchange("x"), "delivery-limit overflow dead-letter-strategy".into()),
            (queue().dead_letter_exchange("x").max_length(9), "delivery-limit".into()),
            (queue().max_length_bytes(9), "delivery-limit".into()),
            (queue().argument("x-overflow", "drop-head"), "delivery-limit".into()),
            (queue().message_ttl(hour), "delivery-limit overflow".into()),
            (queue().expires(hour), "delivery-limit overflow".into()),
            (QueueSpec::quorum("q.dlq"), "delivery-limit overflow".into()),
            (QueueSpec::quorum("q".repeat(252)), "delivery-limit overflow".into()),
            (queue().argument("x-queue-type", "stream"), String::new()),
            (QueueSpec::classic("q"), String::new()),
            (bare_queue("q"), String::new()),
        ] {
            let safest = written.variants().remove(0);
            assert_eq!(safest.added_arguments().join(" ").replace("x-", ""), added, "{written:?}");
            assert!(written.arguments.iter().all(|(name, value)| safest.arguments.get(name) == Some(value)));
            assert_eq!(safest.arguments.len(), written.arguments.len() + safest.added_arguments().len());
        }
    }
}
