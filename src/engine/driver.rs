use std::future::Future;
use std::time::{Duration, Instant};

use super::looks::Lookout;
use crate::error::{Error, Result};
use crate::message::Message;
use crate::source::{Capabilities, Destination, KeyFacts, Prefetch, RetryLimits, Settlement};

/// The time limit for one call of the driver.
pub(super) const CALL_LIMIT: Duration = Duration::from_secs(10);

/// The time limit for a call that holds messages and exceeds [`CALL_LIMIT`]. It is not dropped earlier, because its
/// messages would return only when their lease or connection ends.
pub(super) const LATE_LIMIT: Duration = Duration::from_secs(600);

/// Fetches and settles the messages of one queue, in batches. The contract for a new broker.
///
/// [`Engine`](super::Engine) prefetches messages and repeats failed calls. All that the protocol needs is left to the driver,
/// such as a buffer for pushed messages, or a timer for heartbeats. Connect when a method is called, and again after a lost
/// connection. Return the [`ErrorKind`](crate::ErrorKind) that describes each error.
///
/// If a whole call fails with `Disconnected`, the engine repeats it once, and `settle` for about 5 s. So an action can
/// arrive again after it succeeded. [`is_worth_repeating`](Self::is_worth_repeating) covers other errors, and those of
/// single actions.
pub trait Driver: Send + Sync + 'static {
    /// Identifies one delivery to the broker. The next delivery of the same message has another token.
    type Token: Clone + Send + Sync + 'static;

    /// Returns the name of the queue.
    fn queue_name(&self) -> &str;

    /// Returns the OpenTelemetry name of the broker, such as `rabbitmq`.
    fn system(&self) -> &'static str;

    /// Returns the abilities of the broker. Must not block.
    ///
    /// The engine reads the length of the [lease](Capabilities::lease) again after each fetch, so it can follow a setting of
    /// the broker. All else must stay the same.
    fn capabilities(&self) -> Capabilities;

    /// Takes up to `max` messages that are available now, oldest first.
    ///
    /// Returns an empty list at once if there are none. If the broker can wait only by taking messages, as with the
    /// long polling of SQS, wait here for at most 3 s, because closing a source waits for this call.
    ///
    /// If a call takes longer than 10 s, the engine starts another one. It requeues the messages of the slow one when
    /// they arrive.
    fn fetch(&self, max: usize) -> impl Future<Output = Result<Vec<(Message, Self::Token)>>> + Send;

    /// Fetches like [`fetch`](Self::fetch), and stops after the message with which the batch reaches about `bytes`.
    ///
    /// The default ignores `bytes`. The engine adapts `max` to the sizes that it has seen, so the first large messages
    /// after many small ones can exceed the [limit](Prefetch::bytes).
    fn fetch_within(
        &self,
        max: usize,
        bytes: usize,
    ) -> impl Future<Output = Result<Vec<(Message, Self::Token)>>> + Send {
        let _ = bytes;
        self.fetch(max)
    }

    /// Returns the number of messages that one fetch can take, if the broker limits it.
    fn largest_fetch(&self) -> usize {
        usize::MAX
    }

    /// Returns the number of fetches that may run at once. Default: 1.
    ///
    /// The engine adds fetches while each returns the [largest](Self::largest_fetch) number of messages. Their replies
    /// arrive in any order. `needs_order` is true while the source has never had two callers of `receive` at once, as
    /// with one worker or with keys. Then return 1, unless the broker itself holds back the later messages of a group.
    fn concurrent_fetches(&self, needs_order: bool) -> usize {
        let _ = needs_order;
        1
    }

    /// Carries out all actions and returns one result for each, in order. There can be thousands, so split the batch if
    /// the broker limits a request.
    ///
    /// If the broker has already returned the message to the queue, an action must change nothing and return `Stale`.
    /// If the broker cannot check that, return a lease in [`capabilities`](Self::capabilities). The engine then returns
    /// `Stale` itself when the lease has ended.
    ///
    /// Return an error for the whole batch only if its outcome is unknown. After 10 s, the engine drops the call, and
    /// each action fails. While a lease holds, the engine repeats an ack or a retry that got no reply. It requeues any other
    /// message whose settlement has failed, except as [`Action::Retry`] and [`Action::DeadLetter`] describe.
    ///
    /// The engine runs two calls at once: one for acks, and one for all other actions. So an ack never waits for
    /// a slow retry, and a lease is never renewed after its message was retried.
    fn settle(&self, batch: &[(Self::Token, Action)])
    -> impl Future<Output = Result<Vec<Result<()>>>> + Send;

    /// Notes the ack or nack that the program has asked for, before its [`Action`]. Only brokers that show the cause of a
    /// retry, or keep a history, need it. Must not block.
    ///
    /// `attempt` includes the retries within this delivery. An action without a note is the engine's own, such as the
    /// requeue of a prefetched message.
    fn note_settlement(&self, token: &Self::Token, attempt: u32, settlement: &Settlement) {
        let _ = (token, attempt, settlement);
    }

    /// Returns true if a settlement that failed with this error may succeed in a moment, as after throttling. The engine
    /// then repeats the failed actions for about 5 s. Default: false.
    fn is_worth_repeating(&self, error: &Error) -> bool {
        let _ = error;
        false
    }

    /// Waits until a fetch may find something. Takes no message, and must be cancel safe.
    ///
    /// The default never returns, so that the engine polls.
    fn wait(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Returns the longest time between two fetches from an empty queue. Default: 100 ms.
    fn poll_interval(&self) -> Duration {
        Duration::from_millis(100)
    }

    /// Returns how far ahead the engine fetches: it buffers as many messages as were received in this time. Default:
    /// 100 ms.
    ///
    /// Choose a time that is longer than a fetch. Otherwise, a fast consumer waits for the broker.
    fn prefetch_time(&self) -> Duration {
        Duration::from_millis(100)
    }

    /// Returns true if the connection of this delivery is lost, so that the broker delivers the message again. Must not
    /// block.
    ///
    /// Default: false, for brokers with leases, where a delivery outlives its connection.
    fn is_lost(&self, token: &Self::Token) -> bool {
        let _ = token;
        false
    }

    /// Notes that the program begins or interrupts its work on a delivery. [Partitioned](Capabilities::partitioned)
    /// brokers need it, to wait for that work before a partition moves. Must not block.
    ///
    /// A fetched delivery is not in use. Return false if the work must not begin, because the partition is moving. The
    /// engine may then forget the delivery without a settlement. Default: true.
    fn set_in_use(&self, token: &Self::Token, in_use: bool) -> bool {
        let _ = (token, in_use);
        true
    }

    /// Sets how many unsettled messages the broker may push. Only brokers that push need it.
    ///
    /// The engine calls it before each fetch, when the limit falls, and every 10 s while messages are in flight. With
    /// 0, stop the deliveries, and requeue messages that were pushed but not fetched, here or in
    /// [`flush`](Self::flush).
    fn prefetch(&self, count: usize) -> impl Future<Output = Result<()>> + Send {
        let _ = count;
        async { Ok(()) }
    }

    /// Sets the count like [`prefetch`](Self::prefetch), with `limits` for a driver that buffers messages itself, or
    /// lets the broker push more than `count`. The default ignores them.
    fn prefetch_within(&self, count: usize, limits: Prefetch) -> impl Future<Output = Result<()>> + Send {
        let _ = limits;
        self.prefetch(count)
    }

    /// Waits until the broker has all settlements, so that a crash cannot undo them. Only drivers need it whose
    /// [`settle`](Self::settle) returns earlier.
    ///
    /// The engine calls it as the last step of a release, after it has requeued its own buffer. Closing a source
    /// calls only [`close`](Self::close).
    fn flush(&self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Sends the remaining settlements, and disconnects.
    ///
    /// The engine first waits at most 4 s for its other calls, so a slow one can still be running.
    fn close(&self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Asks a fetch that waits on the server to return early, because a release or a close is waiting for it.
    #[doc(hidden)]
    fn interrupt_fetch(&self) {}

    /// Notes that a loop has dropped a delivery. If a requeue follows, a built-in driver stores the mark of this copy.
    #[doc(hidden)]
    fn note_drop(&self, _token: &Self::Token, _marked: &Message) {}

    /// Returns true if the queue has a single active consumer, and so promises an order.
    #[doc(hidden)]
    fn has_single_consumer(&self) -> bool {
        false
    }

    #[doc(hidden)]
    fn key_facts(&self) -> KeyFacts {
        KeyFacts::default()
    }

    #[doc(hidden)]
    fn retry_limits(&self) -> RetryLimits {
        RetryLimits::default()
    }

    /// Returns the place to which [`Action::DeadLetter`] has just moved this message. Must not block.
    #[doc(hidden)]
    fn dead_letter_destination(&self, _message: &Message) -> Destination {
        Destination::Unknown
    }

    /// Notes that a consumer or a stream needs the number of crashes, even if counting them takes a copy.
    #[doc(hidden)]
    fn watch_crashes(&self) {}

    /// Returns the number of connections that the broker has lost so far.
    #[doc(hidden)]
    fn lost_connections(&self) -> u64 {
        0
    }

    /// Returns true if a lease that was to last until `end` still holds, because no process could have taken its message.
    #[doc(hidden)]
    fn prolongs_lease(&self, _end: Instant) -> bool {
        false
    }

    #[doc(hidden)]
    fn lookout(&self) -> Option<Lookout<'_>> {
        None
    }
}

/// An operation on one delivery.
#[derive(Debug, Clone)]
pub enum Action {
    /// Deletes the message, after an ack or because the source
    /// [discards dead letters](crate::source::SourceOptions::with_discard_dead_letters). Their
    /// [notes](Driver::note_settlement) tell the two apart.
    Remove,
    /// Returns the message to the queue, unchanged. This must not count as an unsettled delivery.
    Requeue,
    /// Replaces the message with this copy, which is delivered after the delay.
    ///
    /// If the broker cannot store the copy, change nothing, and return `Refused`. The engine then holds the delivery for the
    /// delay, and passes the copy to `receive` itself. If the error is transient, it tries again every 30 s meanwhile.
    Retry {
        /// The copy. It has the attempt of its next delivery, which can be the same one.
        message: Message,
        /// The delay.
        delay: Duration,
    },
    /// Moves the message to the dead-letter queue, which is the queue itself if its name ends with `.dlq`. This copy has
    /// the reason in its headers.
    ///
    /// If this fails, the engine sends a [`Retry`](Self::Retry) with a delay of 30 s and a mark in the headers. It
    /// dead-letters a marked message as soon as it is fetched. If a retry cannot store headers, recognize the mark with
    /// [`DeadLetter::pending`](crate::source::DeadLetter::pending), and refuse that retry as for a missing permission.
    DeadLetter(Message),
    /// Starts the lease again. Never sent to a driver without leases.
    Extend,
}
