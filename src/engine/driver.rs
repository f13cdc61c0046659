//! The contract between the engine and the code that fetches and settles on one kind of broker.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::checks::{Check, Findings};
use super::facts::{SourceFacts, WaitingRetry};
use crate::error::{Error, Result};
use crate::message::Message;
use crate::source::{Destination, Prefetch, Settlement};

/// The timeout for one call of the driver.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for a call that holds messages and has exceeded [`CALL_TIMEOUT`]. It is not dropped earlier, because its
/// messages would return only when their lease or connection ends.
pub(super) const LATE_CALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Fetches and settles the messages of one queue, in batches. Each built-in broker implements it, and so does
/// [a new one](crate::guide::reference::writing_a_driver).
///
/// **This contract may change in any minor release**, such as from 0.2 to 0.3.
///
/// [`Engine`](super::Engine) prefetches messages and repeats failed calls. All that the protocol needs is left to the driver,
/// such as a buffer for pushed messages, or a timer for heartbeats. Connect when a method is called, and again after a lost
/// connection. Return the [`ErrorKind`](crate::ErrorKind) that describes each error.
///
/// If a whole call fails with `Disconnected`, the engine repeats it once, and `settle` for about 5 s. So an action can
/// arrive again after it succeeded. [`SourceFacts::is_worth_repeating`] covers other errors, and those of
/// single actions.
pub trait Driver: Send + Sync + 'static {
    /// Identifies one delivery to the broker. The next delivery of the same message has another token.
    type Token: Clone + Send + Sync + 'static;

    /// Returns the name of the queue.
    fn queue_name(&self) -> &str;

    /// Returns the facts about the queue and its broker. The engine asks again for each fetch, so this must be cheap, and
    /// must not block.
    fn facts(&self) -> SourceFacts;

    /// Takes up to [`max`](Fetch::max) messages that are available now, oldest first.
    ///
    /// Returns an empty list at once if there are none. If the broker can wait only by taking messages, as with the
    /// long polling of SQS, wait here for at most 3 s, because closing a source waits for this call.
    ///
    /// If a call takes longer than 10 s, the engine starts another one. It requeues the messages of the slow one when
    /// they arrive.
    fn fetch(&self, request: Fetch) -> impl Future<Output = Result<Vec<(Message, Self::Token)>>> + Send;

    /// Carries out all actions and returns one result for each, in order. There can be thousands, so split the batch if
    /// the broker limits a request.
    ///
    /// If the broker has already returned the message to the queue, an action must change nothing and return `Stale`.
    /// If the broker cannot check that, declare a lease in the [facts](SourceFacts::capabilities). The engine then returns
    /// `Stale` itself when the lease has ended.
    ///
    /// Return an error for the whole batch only if its outcome is unknown. After 10 s, the engine drops the call, and
    /// each action fails. While a lease holds, the engine repeats an ack or a retry that got no reply. It requeues any other
    /// message whose settlement has failed, except as [`Action::Retry`] and [`Action::DeadLetter`] describe.
    ///
    /// The engine runs several calls at once: up to eight for acks, and one for all other actions. So an ack never waits for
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

    /// Waits until a fetch may find something. Takes no message, and must be cancel safe.
    ///
    /// The default never returns, so that the engine [polls](SourceFacts::poll_interval).
    fn wait(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Asks a fetch that waits on the server to return early, because a release or a close is waiting for it. Must not block.
    fn interrupt_fetch(&self) {}

    /// Reads all that can change while a source is open: permissions, settings, and the state of the server. The driver
    /// adapts to it, and returns its warnings, or an error if the source cannot work. Must be cancel safe.
    ///
    /// If [`SourceFacts::needs_checks`] is true, the engine calls it in [`Engine::open`](super::Engine::open), after a reconnect,
    /// after an error from the broker, and once a minute. A source that is released or has never received is not checked.
    /// After an error or a [blockage](Findings::block), an idle consumer reports a stall.
    fn check(&self, request: Check) -> impl Future<Output = Result<Findings>> + Send {
        let _ = request;
        async { Ok(Findings::default()) }
    }

    /// Returns true if the connection of this delivery is lost, so that the broker delivers the message again. Must not
    /// block.
    ///
    /// Default: false, for brokers with leases, where a delivery outlives its connection.
    fn is_lost(&self, token: &Self::Token) -> bool {
        let _ = token;
        false
    }

    /// Notes that the program begins or interrupts its work on a delivery. Must not block.
    /// [Partitioned](crate::source::Capabilities::partitioned) brokers need it, to wait for that work before a partition moves.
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
    /// a count of 0, stop the deliveries, and requeue messages that were pushed but not fetched, here or in
    /// [`flush`](Self::flush).
    fn prefetch(&self, credit: Credit) -> impl Future<Output = Result<()>> + Send {
        let _ = credit;
        async { Ok(()) }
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

    /// Notes a copy of a delivery that has a later attempt or other headers, and replaces any earlier copy. Store those with
    /// the next [`Action::Requeue`], and if possible with each [`Action::Extend`], so that they survive a crash. Must not
    /// block. Only [`RetryStore::Message`](super::RetryStore::Message) needs it.
    fn note_mark(&self, token: &Self::Token, marked: &Message) {
        let _ = (token, marked);
    }

    /// Notes the next attempt of a delivery that stays unsettled, and stores it soon, until the message leaves the queue.
    /// Must not block. Only [`RetryStore::Position`](super::RetryStore::Position) needs it.
    fn note_retry(&self, token: &Self::Token, retry: WaitingRetry) {
        let _ = (token, retry);
    }

    /// Returns the last retry that any process has [noted](Self::note_retry) for the message of a new delivery. Must not block.
    fn noted_retry(&self, token: &Self::Token) -> Option<WaitingRetry> {
        let _ = token;
        None
    }

    /// Returns the values that [`edit_retry_marker`](Self::edit_retry_marker) has stored for this queue. There are several if
    /// processes have written at the same time. Must be cancel safe.
    fn read_retry_marker(&self) -> impl Future<Output = Result<Vec<Bytes>>> + Send {
        async { Ok(Vec::new()) }
    }

    /// Replaces the stored values with the result of `edit`, or deletes them after `None`. Must be cancel safe. Only
    /// [`RetryStore::Marker`](super::RetryStore::Marker) needs it.
    fn edit_retry_marker(&self, edit: EditMarker<'_>) -> impl Future<Output = Result<()>> + Send {
        let _ = edit;
        async { Ok(()) }
    }

    /// Returns the place to which [`Action::DeadLetter`] has just moved this message, for the log. Must not block. Default:
    /// unknown.
    fn dead_letter_destination(&self, message: &Message) -> Destination {
        let _ = message;
        Destination::Unknown
    }

    /// Notes that a consumer or a stream relies on [`Message::unsettled_deliveries`] to find poison messages. Only a driver
    /// needs it for which counting has a cost, such as a copy of the message. Must not block.
    fn watch_crashes(&self) {}

    /// Notes the name of the handler, which the broker can show to operators. Must not block.
    fn name_consumer(&self, name: &str) {
        let _ = name;
    }

    /// Returns true if the last deliveries were [lost](Self::is_lost) because one had stayed unsettled for too long, as after
    /// RabbitMQ's `consumer_timeout`. The error of their settlements then names that cause. Must not block. Default: false.
    fn has_timed_out(&self) -> bool {
        false
    }

    /// Returns true if this source should log the error of its fetch. Sources that share a connection can return true only
    /// once for its loss, so that one outage logs one warning. Must not block. Default: true.
    fn claims_warning(&self, error: &Error) -> bool {
        let _ = error;
        true
    }

    /// Returns true if a lease that was to last until `end` still holds, because no process could have taken its message, as
    /// while a database was locked. Must not block. Default: false.
    fn prolongs_lease(&self, end: Instant) -> bool {
        let _ = end;
        false
    }
}

/// The argument of [`Driver::edit_retry_marker`].
pub type EditMarker<'a> = &'a (dyn Fn(&[Bytes]) -> Option<Bytes> + Sync);

/// The limits of a [fetch](Driver::fetch).
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Fetch {
    /// The highest number of messages.
    pub max: usize,
    /// The total size at which the fetch should stop, after the message that reaches it.
    ///
    /// A driver may ignore it. The engine adapts `max` to the sizes that it has seen, so only the first large messages after
    /// many small ones then exceed the [limit](Prefetch::bytes).
    pub bytes: usize,
}

impl Fetch {
    /// Returns a request for up to `max` messages of any size.
    pub fn new(max: usize) -> Self {
        Self { max, bytes: usize::MAX }
    }

    /// Returns the limits that remain after `count` messages with a total size of `bytes`.
    #[cfg(feature = "redis")]
    pub(crate) fn minus(self, count: usize, bytes: usize) -> Self {
        Self { max: self.max.saturating_sub(count), bytes: self.bytes.saturating_sub(bytes) }
    }
}

/// The number of messages that a broker may push, as [`Driver::prefetch`] gets it.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Credit {
    /// The number of unsettled messages that the broker may push, including those that the source already has. 0 stops the
    /// deliveries.
    pub count: usize,
    /// The limits of the source, for a driver that buffers messages itself, or lets the broker push more than `count`.
    pub limits: Prefetch,
    /// Set only for a queue that the driver reports as [sorted](SourceFacts::sorted), while the engine probes it for
    /// urgent messages. Then ignore `count`: keep all that was pushed, and let the broker push this many more.
    pub further: Option<usize>,
}

impl Credit {
    pub(crate) fn new(count: usize, limits: Prefetch) -> Self {
        Self { count, limits, further: None }
    }
}

/// An operation on one delivery.
#[derive(Debug, Clone)]
pub enum Action {
    /// Deletes the message, after an ack or because the source
    /// [discards dead letters](crate::source::SourceOptions::with_discard_dead_letters). Their
    /// [notes](Driver::note_settlement) tell the two apart.
    Remove,
    /// Returns the message to the queue, unchanged except for its [mark](Driver::note_mark). This must not count as an
    /// unsettled delivery.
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
