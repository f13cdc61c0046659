//! Deals with the *delivery limit*: the number of unsettled deliveries after which a quorum queue drops or dead-letters
//! a message.
//!
//! Since RabbitMQ 4.0, a dead letter carries its `delivery_count` into the next quorum queue. From 4.3 on, any requeue
//! compares that count with the limit of the queue: `return_one` in
//! <https://github.com/rabbitmq/rabbitmq-server/blob/main/deps/rabbit/src/rabbit_fifo.erl>. A policy often gives a
//! queue and its dead-letter queue the same limit. A letter that has exceeded it is then *over-limit* in both, and
//! merely listing it, which takes and requeues it, would drop it. So a reader must publish a copy, whose count starts
//! at 0, and ack the original.

use super::rabbitmqctl::{escape, quote};
use crate::broker::topology::standard::DELIVERY_LIMIT;
use crate::message::Message;
use crate::message::amqp::Properties;

/// Returns true for a received message that the broker has ever dead-lettered at a delivery limit. It keeps its count
/// if it is dead-lettered again for another reason, such as an expiry. `add_history` sets the flag from `x-death`.
pub(crate) fn has_exceeded_limit(message: &Message) -> bool {
    message.metadata::<Properties>().is_some_and(|own| own.for_copies.has_exceeded_limit)
}

/// Returns the fix for a queue that may have the default limit. It ends with a command for a shell.
///
/// Only one policy applies to a queue, so a new one could displace a dead-letter policy. An operator policy is merged
/// with that policy instead, and the lower limit wins. Its low priority leaves other operator policies in place.
pub(crate) fn delivery_limit_fix(virtual_host: &str, queue: &str) -> String {
    let setting = format!("\"delivery-limit\": {DELIVERY_LIMIT}");
    let name = quote(&format!("delivery-limit-{queue}"));
    let (virtual_host, pattern) = (quote(virtual_host), quote(&format!("^{}$", escape(queue))));
    format!(
        "add {setting} to the queue's policy, or if the queue has no operator policy, run: rabbitmqctl \
         set_operator_policy --vhost={virtual_host} --priority=-1000000 --apply-to=queues {name} {pattern} '{{{setting}}}'"
    )
}

#[test]
fn names_stay_text_in_the_command() {
    let advice = delivery_limit_fix("/", "it's.(a|b)");
    assert!(advice.contains(r"'delivery-limit-it'\''s.(a|b)' '^it'\''s\.\(a\|b\)$'"), "{advice}");
}

#[test]
fn a_letter_stays_over_the_limit_after_a_later_death() {
    use super::{Death, ReadFrom, add_history};
    use crate::message::Headers;

    let letter = |reasons: [&str; 2]| {
        let deaths =
            reasons.map(|reason| Death { queue: "jobs".into(), reason: reason.into(), ..Death::default() });
        let from = ReadFrom { queue: "jobs.dlq", has_dead_letters: true };
        add_history(Message::new(""), Headers::new(), Properties::default(), &deaths, from)
    };
    assert!(has_exceeded_limit(&letter(["expired", "delivery_limit"])));
    assert!(!has_exceeded_limit(&letter(["expired", "rejected"])));
}
