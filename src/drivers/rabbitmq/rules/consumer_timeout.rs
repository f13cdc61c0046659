//! Decides whether a source turns off the broker's `consumer_timeout`, as quorum queues allow from RabbitMQ 4.3 on.
//!
//! RabbitMQ takes back a message that stays unacked for that time, 30 minutes by default, so a long job would run
//! twice. It counts from the delivery, which includes the wait for a worker, a key or a batch. No value derived from
//! the `timeout` of a handler call could cover those waits, so the source asks for a time that is never reached.
//!
//! `keeps_deliveries` is true for a windlass consumer, which can end a hung call with its own `timeout`. A stream or a
//! plain `receive` cannot, and so relies on the broker. The first row that fits applies:
//!
//! | `ordered` | `keeps_deliveries` | the queue's `x-consumer-timeout` | the source asks for |
//! |---|---|---|---|
//! | yes | any | any | no timeout |
//! | no | no | any | nothing, so the broker's applies |
//! | no | yes | absent or hidden, or shorter than `call_timeout` | no timeout |
//! | no | yes | any other, also without a `call_timeout` | that argument |

use std::time::Duration;

use super::declaration::Declaration;
use crate::drivers::rabbitmq::facts::LONG_CONSUMER_TIMEOUT;
use crate::source::Prefetch;

/// Returns the timeout in milliseconds that a source with these limits asks for, or `None` to leave it to the broker.
/// `queue` is `None` if the broker hides the arguments from this user.
pub(crate) fn own_timeout(queue: Option<&Declaration>, limits: Prefetch) -> Option<i64> {
    if is_turned_off(queue, limits) {
        return Some(LONG_CONSUMER_TIMEOUT);
    }
    // Unless a consumer repeats the argument, a shorter timeout from a policy wins.
    queue?.number("x-consumer-timeout").filter(|_| limits.reader.keeps_deliveries)
}

/// Returns true if the broker must take no message back.
fn is_turned_off(queue: Option<&Declaration>, limits: Prefetch) -> bool {
    // A timeout returns only some of the messages, and these then overtake the others.
    if limits.ordered {
        return true;
    }
    // A limit in the queue's own arguments is deliberate, so only a longer `timeout` of the program replaces it.
    let declared = queue.and_then(|queue| u64::try_from(queue.number("x-consumer-timeout")?).ok());
    limits.reader.keeps_deliveries
        && declared.is_none_or(|millis| limits.reader.call_timeout > Some(Duration::from_millis(millis)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Declaration, Prefetch, is_turned_off, own_timeout};
    use crate::source::Reader;

    fn consumer(timeout: Option<u64>) -> Prefetch {
        let call_timeout = timeout.map(Duration::from_secs);
        Prefetch {
            reader: Reader { keeps_deliveries: true, call_timeout, ..Reader::default() },
            ..Prefetch::default()
        }
    }

    #[test]
    fn a_stream_or_a_plain_receive_keeps_the_timeout_of_the_broker() {
        for queue in [None, Some(&Declaration::default())] {
            let sources = [consumer(None), consumer(Some(1)), Prefetch::default()];
            assert_eq!(sources.map(|limits| is_turned_off(queue, limits)), [true, true, false]);
        }
    }

    #[test]
    fn the_argument_of_a_queue_holds_unless_the_program_needs_longer_or_an_order() {
        let arguments = [("x-consumer-timeout", 60_000)].into_iter().collect();
        let queue = Declaration { arguments, ..Declaration::default() };
        let sources =
            [consumer(None), consumer(Some(60)), consumer(Some(61)), consumer(None).with_ordered(true)];
        assert_eq!(sources.map(|limits| is_turned_off(Some(&queue), limits)), [false, false, true, true]);
        assert_eq!(own_timeout(Some(&queue), consumer(None)), Some(60_000));
        assert_eq!(own_timeout(Some(&queue), Prefetch::default()), None);
    }
}
