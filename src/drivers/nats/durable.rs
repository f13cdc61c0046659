//! Tracks a durable consumer, which an operator can edit, reset or replace while a source reads it.
//!
//! [`Durable`] caches the consumer's info for `pull` and `driver`. It also compares the sequences of deliveries, to
//! notice when the server has forgotten some. That ends the current [`Epoch`], and the driver no longer acks the
//! forgotten deliveries.

use std::iter::successors;
use std::ptr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use super::api::{Api, Consumer, Position};
use super::connection::Session;
use super::wire::{self, Frame};
use super::{LOG, checks};
use crate::clock::{Clock, SystemClock};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

/// The timeout for reading a consumer. Deliveries and acks often work while the API of a cluster does not.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A restart of an older server moves the time at which a consumer was created, by less than this.
const CREATION_DRIFT: Duration = Duration::from_secs(1);

/// The cached info of one consumer, and the position of its deliveries.
pub(super) struct Durable {
    pub(super) stream: String,
    pub(super) name: String,
    /// True if the stream is from `create_queue`, so that the consumer needs a certain filter.
    is_own: bool,
    state: Mutex<State>,
}

/// The state behind [`Durable`]'s lock.
///
/// Reads can overlap, so a reply is stored only if its request was not sent before `read_at`. `epoch` and `newest`
/// belong together: [`restart`](Self::restart) replaces both.
struct State {
    known: Arc<Consumer>,
    /// The time at which the request for `known` was sent, and its connection.
    read_at: Instant,
    read_on: Weak<Session>,
    /// True if `known` may be out of date, so that the next fetch reads the consumer first.
    is_stale: bool,
    /// True if the last read has found no consumer. `known` is then the last one that existed.
    is_missing: bool,
    /// True if the last delivery was a first one, and nothing has invalidated the info since. The server sends
    /// redeliveries first.
    is_past_redeliveries: bool,
    /// The error for a setting with which fetching would lose messages.
    fault: Option<Error>,
    epoch: Arc<Epoch>,
    /// The `consumer_seq` of the last recorded delivery, and the highest `stream_seq` of this epoch.
    newest: Position,
}

/// The state of a consumer before a request for messages.
pub(super) struct Snapshot {
    epoch: Arc<Epoch>,
    newest: Position,
}

impl Snapshot {
    /// Returns true if the consumer has given this delivery a number that it had used before. Each delivery gets a new
    /// `consumer_seq`, so the consumer was reset or replaced, or has lost its latest changes.
    pub(super) fn is_ahead_of(&self, metadata: AckMetadata) -> bool {
        metadata.position.consumer_seq <= self.newest.consumer_seq
    }
}

impl Durable {
    pub(super) fn new(session: &Arc<Session>, known: Consumer, is_own: bool) -> Self {
        let (stream, name) = (known.stream_name.clone(), known.name.clone());
        let state = State {
            known: Arc::new(known),
            read_at: SystemClock.now(),
            read_on: Arc::downgrade(session),
            is_stale: false,
            is_missing: false,
            is_past_redeliveries: false,
            fault: None,
            epoch: Arc::default(),
            newest: Position::default(),
        };
        Self { stream, name, is_own, state: Mutex::new(state) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn known(&self) -> Arc<Consumer> {
        Arc::clone(&self.lock().known)
    }

    pub(super) fn read_at(&self) -> Instant {
        self.lock().read_at
    }

    pub(super) fn fault(&self) -> Option<Error> {
        self.lock().fault.clone()
    }

    /// Returns the shortest time after which the server delivers an unacked message again.
    pub(super) fn lease(&self) -> Duration {
        let config = &self.lock().known.config;
        let steps = config.backoff.iter().filter_map(|step| u64::try_from(*step).ok());
        steps.map(Duration::from_nanos).fold(config.lease(), Duration::min)
    }

    /// Lets the next fetch read the consumer first.
    pub(super) fn invalidate(&self) {
        let mut state = self.lock();
        (state.is_stale, state.is_past_redeliveries) = (true, false);
    }

    /// Returns true if the next messages can be those that a stop or a crash has left behind.
    pub(super) fn may_redeliver(&self) -> bool {
        let state = self.lock();
        state.known.num_ack_pending > 0 && !state.is_past_redeliveries
    }

    /// Returns true if a fetch should read the consumer first: it was invalidated, has a fault, or was read on another
    /// connection.
    pub(super) fn is_stale(&self, session: &Session) -> bool {
        let state = self.lock();
        state.is_stale || state.fault.is_some() || !ptr::eq(state.read_on.as_ptr(), session)
    }

    /// Reads the consumer again. Returns `None` if it does not exist.
    pub(super) async fn read(
        &self,
        session: &Arc<Session>,
        operation: &'static str,
    ) -> Result<Option<Arc<Consumer>>> {
        let (api, began) = (Api { session, operation }, SystemClock.now());
        let found = Box::pin(api.consumer(&self.stream, &self.name)).await?.map(Arc::new);
        let mut state = self.lock();
        if began < state.read_at {
            return Ok(found);
        }
        if let Some(found) = &found {
            // Another creation time means another consumer, which knows none of the deliveries. A small difference is
            // tolerated after a reconnect, which a restart may have caused, unless the last read found no consumer.
            let is_exact = state.is_missing || ptr::eq(state.read_on.as_ptr(), Arc::as_ptr(session));
            if is_another(&state.known, found, if is_exact { Duration::ZERO } else { CREATION_DRIFT }) {
                state.restart(0);
            }
            state.fault = checks::may_fetch(found, self.is_own).err();
            state.known = Arc::clone(found);
        }
        (state.read_at, state.read_on) = (began, Arc::downgrade(session));
        (state.is_missing, state.is_stale) = (found.is_none(), found.is_none());
        Ok(found)
    }

    /// Like [`read`](Self::read), within [`READ_TIMEOUT`], so that an unavailable API does not hold up messages.
    pub(super) async fn read_with_timeout(
        &self,
        session: &Arc<Session>,
        operation: &'static str,
    ) -> Result<Option<Arc<Consumer>>> {
        let found = session.await_reply(READ_TIMEOUT, self.read(session, operation)).await;
        found.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, operation)))
    }

    /// Like `read_with_timeout`, for a caller that can go on with the known settings.
    pub(super) async fn refresh(&self, session: &Arc<Session>, operation: &'static str) {
        if let Err(error) = self.read_with_timeout(session, operation).await {
            let (stream, error) = (&self.stream, Chain(&error));
            tracing::debug!(target: LOG, stream, error = %Escaped(&error), "cannot read the settings of the consumer");
            // Otherwise, each fetch would wait for this. The next check tries again, and reports the error.
            let mut state = self.lock();
            (state.is_stale, state.read_on) = (false, Arc::downgrade(session));
        }
    }

    /// Returns an error unless the consumer is known to deliver bodies. Fetching then stops until it has been read.
    pub(super) async fn check_bodies(&self, session: &Arc<Session>) -> Result<()> {
        let text = "messages are arriving without bodies, and windlass cannot read the JetStream consumer's \
             settings to find out why; turn off `headers_only` if it is set, and allow the user to publish to \
             `$JS.API.CONSUMER.INFO.<stream>.*`";
        let unknown = Error::new(ErrorKind::Unsupported, "receive").with_message(text);
        match self.read_with_timeout(session, "receive").await {
            Ok(Some(found)) if found.config.headers_only => checks::may_fetch(&found, self.is_own),
            Ok(Some(_)) => Ok(()),
            // The next fetch names the deleted consumer.
            Ok(None) => Err(unknown),
            Err(cause) => Err(self.lock().fault.insert(unknown.with_source(cause)).clone()),
        }
    }

    /// Returns the state to pass to [`note_deliveries`](Self::note_deliveries). Take it before sending the pull
    /// request.
    pub(super) fn snapshot(&self) -> Snapshot {
        let state = self.lock();
        Snapshot { epoch: Arc::clone(&state.epoch), newest: state.newest }
    }

    /// Records the deliveries of a pull request that was sent after `snapshot`, and returns their epoch.
    ///
    /// If a message that was delivered before arrives as a first delivery again, the consumer was reset, and a new
    /// epoch starts.
    pub(super) fn note_deliveries(
        &self,
        snapshot: Snapshot,
        all: impl Iterator<Item = AckMetadata>,
    ) -> Arc<Epoch> {
        let (mut state, mut has_rewound) = (self.lock(), false);
        for metadata @ AckMetadata { deliveries, position, .. } in all {
            has_rewound |= snapshot.is_ahead_of(metadata);
            let is_replay =
                has_rewound && deliveries == 1 && position.stream_seq <= snapshot.newest.stream_seq;
            // Only once: an earlier delivery, another fetch or a read may already have ended the epoch.
            if is_replay && Arc::ptr_eq(&state.epoch, &snapshot.epoch) {
                state.restart(position.stream_seq);
            }
            state.is_past_redeliveries = deliveries == 1;
            state.newest.consumer_seq = position.consumer_seq;
            state.newest.stream_seq = state.newest.stream_seq.max(position.stream_seq);
        }
        // Without a sign of a reset, the deliveries may be from before one that was noticed meanwhile.
        if has_rewound { Arc::clone(&state.epoch) } else { snapshot.epoch }
    }
}

impl State {
    /// Starts the next epoch. `forgotten` is the first stream sequence that the server has forgotten, or 0 for all.
    fn restart(&mut self, forgotten: u64) {
        Epoch::restart(&mut self.epoch, forgotten);
        self.newest = Position::default();
    }
}

/// Returns true if two consumers of the same name were created at different times.
fn is_another(known: &Consumer, found: &Consumer, tolerance: Duration) -> bool {
    let created = |consumer: &Consumer| humantime::parse_rfc3339(&consumer.created).ok();
    created(known).zip(created(found)).is_some_and(|(known, found)| {
        found.duration_since(known).unwrap_or_else(|earlier| earlier.duration()) > tolerance
    })
}

/// A period in which a consumer has only moved forward.
///
/// It ends when the consumer is replaced or reset, or loses its latest changes in a crash. The server then ignores
/// acks for the deliveries that it has forgotten. In a new stream, such an ack would even delete another message.
#[derive(Default)]
pub(super) struct Epoch {
    /// The first sequence that the server has forgotten, and the next epoch.
    end: OnceLock<(u64, Arc<Self>)>,
}

impl Epoch {
    /// Notes that the server has forgotten the deliveries from this sequence on, and starts the next epoch.
    fn restart(current: &mut Arc<Self>, forgotten: u64) {
        *current = Arc::clone(&current.end.get_or_init(|| (forgotten, Arc::default())).1);
    }

    /// Returns true if the server has forgotten a delivery that it has made in this epoch.
    pub(super) fn has_forgotten(&self, sequence: u64) -> bool {
        successors(self.end.get(), |(_, next)| next.end.get()).any(|(first, _)| *first <= sequence)
    }
}

/// The numbers in an ack subject:
/// `$JS.ACK.<stream>.<consumer>.<deliveries>.<stream seq>.<consumer seq>.<time>.<pending>`.
#[derive(Clone, Copy)]
pub(super) struct AckMetadata {
    /// The number of times that the message was delivered.
    pub(super) deliveries: u32,
    pub(super) position: Position,
    /// The time at which the stream has stored the message, in milliseconds since the Unix epoch.
    pub(super) stored_at: Option<u64>,
}

impl AckMetadata {
    pub(super) fn of(frame: &Frame) -> Option<Self> {
        let tokens = || frame.reply.split(|byte| *byte == b'.');
        // The longer form has a domain and an account before the stream.
        let mut metadata = tokens().skip(if tokens().count() == 9 { 4 } else { 6 }).map(wire::number::<u64>);
        let deliveries = metadata.next()??.try_into().unwrap_or(u32::MAX);
        let position =
            Position { stream_seq: metadata.next()??, consumer_seq: metadata.next()??, last_active: None };
        Some(Self {
            deliveries,
            position,
            stored_at: metadata.next().flatten().map(|nanos| nanos / 1_000_000),
        })
    }
}

/// Restores the subjects of a message whose own subject has an `@`.
///
/// Servers pass a delivery to each other as `<ack subject>@<subject>`. Before 2.10.28 and 2.11.2, they split that
/// at the last `@`. So `a@b` arrives as `b`, and its acks would go to `$JS.ACK.….0@a`, which no consumer reads.
pub(super) fn repair_subjects(frame: &mut Frame) {
    if !frame.reply.contains(&b'@') {
        return;
    }
    // The names of the stream and the consumer, which can have an `@` too, end before the eighth dot.
    let mut dots = 0;
    let separator = frame.reply.iter().position(|byte| {
        dots += usize::from(*byte == b'.');
        *byte == b'@' && dots >= 8
    });
    if let Some(separator) = separator {
        frame.subject = [&frame.reply[separator + 1..], b"@", &frame.subject].concat().into();
        frame.reply.truncate(separator);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{AckMetadata, Epoch, Frame, repair_subjects};

    const STARTS: [&str; 2] = ["$JS.ACK.a@b.c@d", "$JS.ACK._.hash.a@b.c@d"];

    fn frame(subject: &'static str, reply: String) -> Frame {
        Frame { subject: subject.into(), reply: reply.into(), ..Frame::default() }
    }

    #[test]
    fn both_forms_of_the_subject_for_acks_are_read() {
        for start in STARTS {
            let AckMetadata { deliveries, position, .. } =
                AckMetadata::of(&frame("", format!("{start}.3.70.9.1700000000.0"))).unwrap();
            assert_eq!((deliveries, position.stream_seq, position.consumer_seq), (3, 70, 9));
        }
        assert!(AckMetadata::of(&frame("", "_INBOX.1".into())).is_none());
    }

    #[test]
    fn subjects_that_were_split_at_the_wrong_place_are_restored() {
        for start in STARTS {
            let reply = format!("{start}.3.70.9.1700000000.0");
            for mut found in [frame("z.org", format!("{reply}@to.x@y")), frame("to.x@y@z.org", reply.clone())]
            {
                repair_subjects(&mut found);
                assert_eq!(found, frame("to.x@y@z.org", reply.clone()));
            }
        }
    }

    #[test]
    fn a_delivery_is_forgotten_if_any_later_restart_reaches_it() {
        let mut current = Arc::<Epoch>::default();
        let [first, second] = [10, 20].map(|forgotten| {
            let ended = Arc::clone(&current);
            Epoch::restart(&mut current, forgotten);
            ended
        });
        assert_eq!([9, 10].map(|sequence| first.has_forgotten(sequence)), [false, true]);
        assert!(!second.has_forgotten(19) && !current.has_forgotten(30));
        Epoch::restart(&mut current, 5);
        assert!(first.has_forgotten(9) && second.has_forgotten(19));
    }
}
