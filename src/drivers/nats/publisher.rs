//! Publishes messages: now, after a delay, with a deduplication key, to a subject, or again after they were
//! dead-lettered.
//!
//! Each kind builds a [`Target`] and headers, and ends in [`Publisher::send`]. That bounds the unconfirmed messages
//! with a [`Window`], and waits for the stream's acknowledgement. If a message has no responders, its stream is either
//! missing or electing a leader. The message then waits in a [`Line`], which keeps the order, while the server is asked
//! which it is.
//!
//! A *copy* is a received message that is stored again, as by a redrive. The stream of a claimed queue (see `claims`)
//! confirms messages even after its owner has crashed, so `DropDetector` checks those confirmations.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use uuid::Uuid;

use super::api::{Api, ELECTION_PAUSE, PubAck, Stream};
use super::claims::{self, OWNER_CHECK_TIMEOUT, first_owned_sequence, live_reader};
use super::connection::Session;
use super::errors::{Refusal, is_unready, reserved_key, unready};
use super::exclusive::NatsRegistry;
use super::message::{self, HeaderBlock, SCHEDULE, SCHEDULE_TARGET};
use super::names::{self, CLAIM_CONSUMER, Names, redrive_queue};
use super::queues::is_private;
use super::{LOG, multipart};
use crate::broker::{Once, Published};
use crate::clock::{Clock, LONGEST_WAIT, SystemClock, after, within};
use crate::codec::queue::missing;
use crate::drivers::shared::connecting::reconnect::Reconnecting;
use crate::drivers::shared::exclusive::Owners;
use crate::drivers::shared::publishing::gate::{OnOutage, Route};
use crate::drivers::shared::publishing::line::{Line, Ticket};
use crate::drivers::shared::publishing::window::Window;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// The size of the window for unconfirmed messages. A message takes one slot, and another for each `SLOT_BYTES` of its
/// body.
pub(super) const WINDOW_SLOTS: u32 = 1_024;
const SLOT_BYTES: usize = 16 * 1024;

/// How long the messages of a redrive, or of `publish_once`, share one request for their stream's info.
const STREAM_INFO_TTL: Duration = Duration::from_secs(1);

/// How long a publisher assumes that the owner of a claimed queue is still there.
const OWNER_CHECK_TTL: Duration = Duration::from_secs(1);

/// The time after which a publisher forgets its check of a claimed queue.
const ENTRY_TTL: Duration = Duration::from_secs(60);

/// The destination of a message.
struct Target<'a> {
    stream: &'a str,
    subject: Bytes,
    /// Returns the error if the stream is missing, or does not take the subject.
    unroutable: &'a (dyn Fn(Option<Stream>) -> Error + Sync),
}

pub(super) struct Publisher {
    connection: Arc<Reconnecting<Session>>,
    window: Window,
    timeout: Duration,
    /// The streams that are known to allow schedules. The server cannot turn them off again.
    scheduling: Mutex<HashSet<String>>,
    subjects: SubjectCache,
    /// The messages that wait for the leader of their stream.
    line: Line,
    owners: Arc<Owners<NatsRegistry>>,
    drop_detector: DropDetector,
    /// The cached stream of each queue, and its expiry. The lock is fair, so the messages keep their order.
    recent: tokio::sync::Mutex<HashMap<String, (Arc<Stream>, Instant)>>,
}

impl Publisher {
    pub(super) fn new(
        connection: Arc<Reconnecting<Session>>,
        owners: Arc<Owners<NatsRegistry>>,
        timeout: Option<Duration>,
    ) -> Self {
        let timeout = timeout.unwrap_or(DEFAULT_TIMEOUT);
        Self {
            connection,
            window: Window::new(WINDOW_SLOTS),
            timeout,
            scheduling: Mutex::default(),
            subjects: SubjectCache::default(),
            line: Line::default(),
            owners,
            drop_detector: DropDetector::default(),
            recent: tokio::sync::Mutex::default(),
        }
    }

    pub(super) async fn publish(&self, queue: &str, message: &Message) -> Result<()> {
        self.store_now(queue, message, None).await.map(drop)
    }

    pub(super) async fn publish_after(&self, queue: &str, message: &Message, delay: Duration) -> Result<()> {
        self.schedule(queue, message, delay, None).await.map(drop)
    }

    pub(super) async fn publish_once(
        &self,
        queue: &str,
        message: &Message,
        once: &Once,
    ) -> Result<Published> {
        match once.delay() {
            Duration::ZERO => self.store_now(queue, message, Some(once)).await,
            delay => Box::pin(self.schedule(queue, message, delay, Some(once))).await,
        }
    }

    /// Refuses a deduplication window that differs from that of the stream. Does nothing without `once`.
    async fn check_window(&self, queue: &str, once: Option<&Once>) -> Result<()> {
        let Some(once) = once else { return Ok(()) };
        let stream = Box::pin(self.recent_stream(queue)).await?;
        // For a stream with other subjects, the publish has the better error.
        if stream.has_main_subject() {
            names::check_window(&stream.name, Duration::from_nanos(stream.duplicate_window), once.window())?;
        }
        Ok(())
    }

    /// Refuses a stream without schedules. An older server would store the message, and never deliver it.
    async fn check_schedules(&self, queue: &str, stream: &str) -> Result<()> {
        let scheduling = || self.scheduling.lock();
        if scheduling().contains(stream) {
            return Ok(());
        }
        let found = self.stream(queue).await?;
        if !found.is_own() || !found.allow_msg_schedules {
            return Err(Error::new(ErrorKind::Unsupported, "publish after a delay").with_message(format!(
                "stream \"{stream}\" does not allow delayed messages; create a new queue with `create_queue` \
                 on NATS 2.12 or later, without `max_bytes` in the URL"
            )));
        }
        scheduling().insert(stream.to_owned());
        Ok(())
    }

    async fn store_now(&self, queue: &str, message: &Message, once: Option<&Once>) -> Result<Published> {
        let stream = names::stream(queue);
        let target =
            Target { stream: &stream, subject: names::subject(&stream).into(), unroutable: &no_queue };
        let block =
            once.map(Once::key).into_iter().fold(HeaderBlock::for_stream(&stream), HeaderBlock::with_key);
        self.store(target, block.with_route_of(message), message, || self.check_window(queue, once)).await
    }

    /// Publishes a delayed message as a JetStream message schedule.
    async fn schedule(
        &self,
        queue: &str,
        message: &Message,
        delay: Duration,
        once: Option<&Once>,
    ) -> Result<Published> {
        let stream = names::stream(queue);
        let due = humantime::format_rfc3339_nanos(SystemClock.wall() + delay.min(LONGEST_WAIT));
        let block = once
            .map(Once::key)
            .into_iter()
            .fold(HeaderBlock::for_stream(&stream), HeaderBlock::with_key)
            .with(SCHEDULE, &format!("@at {due}"))
            .with(SCHEDULE_TARGET, &names::subject(&stream));
        // A schedule replaces an earlier one with the same subject.
        let subject = names::delayed(&stream, &Uuid::new_v4().simple().to_string());
        let target = Target { stream: &stream, subject: subject.into(), unroutable: &no_queue };
        let check = || async {
            self.check_window(queue, once).await?;
            self.check_schedules(queue, &stream).await
        };
        self.store(target, block, message, check).await
    }

    pub(super) async fn publish_to(&self, stream: &str, subject: &str, message: &Message) -> Result<()> {
        let error = |kind, text| Error::new(kind, "publish").with_message(text);
        names::check_subject("publish", subject)?;
        let stream = names::stream(stream);
        let unroutable = |_| {
            let text = "check the stream's name and subjects";
            error(
                ErrorKind::NotFound,
                format!(
                    "stream \"{stream}\" does not exist, or does not accept the subject {subject:?}; {text}"
                ),
            )
        };
        let check = || async {
            let session = self.connection.get().await?;
            let is_taken = Box::pin(self.subjects.takes(api(&session), &stream, subject)).await?;
            if is_taken { Ok(()) } else { Err(unroutable(None)) }
        };
        let target = Target { stream: &stream, subject: subject.to_owned().into(), unroutable: &unroutable };
        // A header that names the stream would make other streams refuse their copies of the message.
        self.store(target, HeaderBlock::new(), message, check).await.map(drop)
    }

    pub(super) async fn broadcast(&self, topic: &str, message: &Message) -> Result<()> {
        names::check_topic("broadcast", topic)?;
        let stream = names::topic(topic);
        let target =
            Target { stream: &stream, subject: names::subject(&stream).into(), unroutable: &no_queue };
        match self.store(target, HeaderBlock::for_stream(&stream), message, no_check).await {
            // The topic has never had a subscriber.
            Err(error) if error.kind() == ErrorKind::Unroutable => return Ok(()),
            stored => _ = stored?,
        }
        self.owners.registry().note_topic(&stream);
        self.owners.sweep();
        Ok(())
    }

    /// Publishes a dead letter again: to the end of its dead-letter queue, or for the consumer that it came from.
    pub(super) async fn republish(&self, names: &Names, message: &Message) -> Result<()> {
        let (origin, mut queue) = (message::group(message), names.queue.clone());
        if !names.is_dead_letter_queue() {
            let group = origin.unwrap_or(&names.group);
            if !is_private(&*self.recent_stream(&queue).await?, group) {
                queue = redrive_queue(&queue, group);
            }
        }
        let (stream, group) = (names::stream(&queue), origin.filter(|_| names.is_dead_letter_queue()));
        let (stream, unroutable) = (&*stream, |_| missing("publish", &queue));
        let target = Target { stream, subject: names::subject(stream).into(), unroutable: &unroutable };
        let copy = |session: Arc<Session>| async move {
            multipart::store_copy(api(&session), stream, message, group).await
        };
        self.send(&target, message, no_check, copy).await
    }

    /// Returns true if copies go to the stream of the queue itself.
    pub(super) async fn is_private(&self, names: &Names) -> Result<bool> {
        Ok(is_private(&self.stream(&names.queue).await?, &names.group))
    }

    /// Returns true if copies go to a stream with `max_age`. Sources refuse a separate stream for redrives that has it.
    pub(super) async fn copies_expire(&self, names: &Names) -> Result<bool> {
        match self.stream(&names.queue).await {
            Ok(stream) => Ok(stream.max_age > 0 && is_private(&stream, &names.group)),
            // The publish reports the missing stream.
            Err(error) if error.kind() == ErrorKind::Unroutable => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Like [`stream`](Self::stream), but the settings can be as old as [`STREAM_INFO_TTL`].
    async fn recent_stream(&self, queue: &str) -> Result<Arc<Stream>> {
        let mut recent = self.recent.lock().await;
        let now = SystemClock.now();
        if let Some((stream, _)) = recent.get(queue).filter(|(_, end)| now < *end) {
            return Ok(Arc::clone(stream));
        }
        recent.retain(|_, (_, end)| now < *end);
        let stream = Arc::new(self.stream(queue).await?);
        recent.insert(queue.to_owned(), (Arc::clone(&stream), after(SystemClock.now(), STREAM_INFO_TTL)));
        Ok(stream)
    }

    /// Publishes a message with the headers that `block` begins. Fails if a claimed queue confirms it and drops it.
    async fn store<C: Future<Output = Result<()>>>(
        &self,
        target: Target<'_>,
        block: HeaderBlock,
        message: &Message,
        check: impl Fn() -> C,
    ) -> Result<Published> {
        let (subject, headers) = (&target.subject, &block.end_message(message)?);
        let confirmation = &OnceLock::new();
        let store = |session: Arc<Session>| async move {
            // `confirm` returns `None` while an earlier message with the same deduplication key may still fail.
            let end = after(SystemClock.now(), self.timeout / 2);
            loop {
                if let Some(stored) =
                    api(&session).confirm(subject.clone(), headers, message.body().clone()).await?
                {
                    confirmation.get_or_init(|| stored);
                    return Ok(());
                }
                if end <= SystemClock.now() {
                    return Err(reserved_key("publish"));
                }
                SystemClock.sleep(ELECTION_PAUSE).await;
            }
        };
        self.send(&target, message, check, store).await?;
        let PubAck { seq: sequence, duplicate } = confirmation.get().copied().unwrap_or_default();
        if sequence >= claims::LOWEST_SEQUENCE
            && let Some(session) = self.connection.current()
            && Box::pin(self.drop_detector.has_dropped(api(&session), target.stream, sequence)).await
        {
            self.owners.sweep();
            return Err((target.unroutable)(None));
        }
        Ok(if duplicate { Published::Duplicate } else { Published::New })
    }

    /// Sends a message within the timeout. Sends it again while its stream has no leader.
    ///
    /// `check` runs first, and may ask the server about the stream.
    async fn send<C: Future<Output = Result<()>>, F: Future<Output = Result<()>>>(
        &self,
        target: &Target<'_>,
        message: &Message,
        check: impl Fn() -> C,
        store: impl Fn(Arc<Session>) -> F,
    ) -> Result<()> {
        // The reason why the message waits for a leader. `None` while it is in flight, when its outcome is unknown.
        let mut obstacle = None;
        let send = async |session, _| {
            let ticket = self.line.ticket();
            if self.line.is_next(target.stream, ticket) {
                match store(session).await {
                    Err(error) if found_no_stream(&error) => {}
                    stored => return stored,
                }
            } else {
                drop(session);
            }
            Box::pin(self.wait_for_leader(target, ticket, &store, &mut obstacle)).await
        };
        let prepare = || async {
            check().await?;
            self.connection.get().await
        };
        let is_connected = &|| self.connection.current().is_some();
        let route = Route { line: target.stream, is_connected, on_outage: OnOutage::Wait };
        let sent = self.window.publish(self.timeout, weight(message), route, prepare, send).await;
        // The message was not in flight when the time ended, so the outcome is known.
        sent.map_err(|error| obstacle.filter(|_| error.kind() == ErrorKind::Unconfirmed).unwrap_or(error))
    }

    /// Repeats a message until it is stored, or has no stream. `obstacle` is set unless the message is in flight.
    ///
    /// Only the first message in the line is repeated. When it is stored, the others follow without waiting for each other.
    async fn wait_for_leader<F: Future<Output = Result<()>>>(
        &self,
        target: &Target<'_>,
        ticket: Ticket,
        store: &impl Fn(Arc<Session>) -> F,
        obstacle: &mut Option<Error>,
    ) -> Result<()> {
        let (mut diagnosis, mut cause) = (pin!(self.find_obstacle(target).fuse()), no_leader(target.stream));
        let end = after(SystemClock.now(), self.timeout);
        let mut position = self.line.join(target.stream, ticket, end);
        loop {
            *obstacle = Some(cause.clone());
            let leads = position.is_first();
            let turn = async {
                if leads {
                    SystemClock.sleep(ELECTION_PAUSE).await;
                }
                position.until_first().await;
                self.connection.get().await
            };
            let session = tokio::select! {
                biased;
                found = &mut diagnosis => {
                    cause = found?;
                    continue;
                }
                session = turn => session?,
            };
            *obstacle = None;
            // The first message keeps its place while it is in flight, and so holds back the others. One that has waited for
            // it gives up its place here, so that the next follows at once. If it fails, its ticket restores that place.
            let kept = leads.then_some(position);
            match store(session).await {
                Err(error) if found_no_stream(&error) => {}
                stored => return stored,
            }
            position = kept.unwrap_or_else(|| self.line.join(target.stream, ticket, end));
        }
    }

    /// Returns the reason why no stream takes a message: as `Ok` if it is transient, and as `Err` if it is permanent.
    async fn find_obstacle(&self, target: &Target<'_>) -> Result<Error> {
        let Target { stream, subject, unroutable } = target;
        let Ok(session) = self.connection.get().await else { return Ok(no_leader(stream)) };
        let takes = |pattern: &String| matches(pattern, &String::from_utf8_lossy(subject));
        match api(&session).stream(stream).await {
            Ok(Some(found)) if found.subjects.iter().any(takes) => Ok(no_leader(stream)),
            Ok(found) => Err(unroutable(found)),
            // The user may only publish.
            Err(error) if error.kind() == ErrorKind::Refused && !error.is_transient() => {
                match session.has_peers() {
                    true => Ok(Error::new(ErrorKind::Refused, "publish").with_message(format!(
                        "stream \"{stream}\" did not receive the message, possibly because it has no leader; \
                         try again, and if this persists, check the stream's name and subjects"
                    ))),
                    false => Err(unroutable(None)),
                }
            }
            Err(error) if error.kind() == ErrorKind::Refused && is_unready(&error) => Ok(error),
            Err(error) if error.kind() == ErrorKind::Refused => Err(error),
            Err(_) => Ok(no_leader(stream)),
        }
    }

    /// Returns the stream of a queue, or `Unroutable`.
    async fn stream(&self, queue: &str) -> Result<Stream> {
        let session = self.connection.get().await?;
        let stream = Box::pin(api(&session).stream(&names::stream(queue))).await?;
        match stream {
            Some(stream) if !claims::is_expired(api(&session), &stream).await? => Ok(stream),
            _ => Err(no_queue(None)),
        }
    }
}

async fn no_check() -> Result<()> {
    Ok(())
}

/// Returns the error for a queue whose stream is missing, or does not take the queue's subject.
fn no_queue(found: Option<Stream>) -> Error {
    // A claim is missing until it has its subjects.
    let Some(Stream { name, .. }) = found.filter(|found| !found.is_claim()) else {
        return Error::new(ErrorKind::Unroutable, "publish");
    };
    Error::new(ErrorKind::Invalid, "publish").with_message(format!(
        "stream \"{name}\" has its own subjects, so its name alone is not enough to publish; choose one of \
         its subjects with `publish_to`"
    ))
}

fn no_leader(stream: &str) -> Error {
    unready(
        "publish",
        format!("stream \"{stream}\" has no leader; try again, and check that its servers are running"),
    )
}

fn api(session: &Session) -> Api<'_> {
    Api { session, operation: "publish" }
}

/// Returns the number of slots that a message takes in the window.
fn weight(message: &Message) -> u32 {
    u32::try_from(message.body().len() / SLOT_BYTES + 1).unwrap_or(WINDOW_SLOTS)
}

/// Returns true if the subject of a message belongs to no stream, or to another one than expected.
fn found_no_stream(error: &Error) -> bool {
    error.kind() == ErrorKind::NotFound || Refusal::is(error, &[Refusal::OTHER_STREAM])
}

/// The subjects of each stream that `publish_to` has used, to find out whether the stream takes a subject.
#[derive(Default)]
struct SubjectCache(Mutex<HashMap<String, Vec<String>>>);

impl SubjectCache {
    fn known(&self) -> MutexGuard<'_, HashMap<String, Vec<String>>> {
        self.0.lock()
    }

    /// Asks the server before it returns false. Returns true for a user who may not ask.
    async fn takes(&self, api: Api<'_>, stream: &str, subject: &str) -> Result<bool> {
        let any = |patterns: &Vec<String>| patterns.iter().any(|pattern| matches(pattern, subject));
        if self.known().get(stream).is_some_and(any) {
            return Ok(true);
        }
        let patterns = match api.stream(stream).await {
            Ok(Some(found)) => found.subjects,
            Ok(None) => return Ok(false),
            Err(error) if error.kind() == ErrorKind::Refused && !error.is_transient() => vec![">".into()],
            Err(error) => return Err(error),
        };
        let takes = any(&patterns);
        self.known().insert(stream.into(), patterns);
        Ok(takes)
    }
}

/// Returns true if a subject matches a pattern with the wildcards `*` and `>`.
fn matches(pattern: &str, subject: &str) -> bool {
    let mut words = subject.split('.');
    for wanted in pattern.split('.') {
        match words.next() {
            Some(_) if wanted == ">" => return true,
            Some(word) if wanted == "*" || wanted == word => {}
            _ => return false,
        }
    }
    words.next().is_none()
}

/// Finds out if a claimed queue has dropped a message that it has confirmed.
///
/// The stream of a crashed owner confirms each message, and drops it. A check can still see that afterwards: a new
/// owner records where its messages begin, and a sweep keeps the stream for [`OWNER_CHECK_TIMEOUT`] after its last
/// confirmation.
#[derive(Default)]
struct DropDetector(tokio::sync::Mutex<OwnerChecks>);

#[derive(Default)]
struct OwnerChecks {
    /// For each stream, the start of its last check, and the sequences that it has dropped. `0..0` if that check failed.
    checks: HashMap<String, (Instant, Range<u64>)>,
    has_warned: bool,
}

impl DropDetector {
    /// Returns true if a stream has dropped the message that it has just confirmed. Returns false if that is unknown.
    async fn has_dropped(&self, api: Api<'_>, stream: &str, sequence: u64) -> bool {
        let confirmed_at = SystemClock.now();
        let check = async {
            // Concurrent publishes share one check.
            let mut state = self.0.lock().await;
            let now = SystemClock.now();
            // A check that began after the confirmation is conclusive. A recent earlier one is trusted only to say that the
            // message was kept, because a new owner may have come since.
            match state.checks.get(stream) {
                Some((at, dropped)) if confirmed_at <= *at => return dropped.contains(&sequence),
                Some((at, dropped)) if now < after(*at, OWNER_CHECK_TTL) && !dropped.contains(&sequence) => {
                    return false;
                }
                _ => state.checks.retain(|_, (at, _)| now < after(*at, ENTRY_TTL)),
            }
            // This result stays if the check fails, so that not each message waits for another one.
            state.checks.insert(stream.to_owned(), (now, 0..0));
            let found = find_dropped(api, stream).await;
            let Ok(dropped) = found.inspect_err(|error| state.report(stream, error)) else { return false };
            state.checks.insert(stream.to_owned(), (now, dropped.clone()));
            dropped.contains(&sequence)
        };
        within(&SystemClock, OWNER_CHECK_TIMEOUT, check).await.unwrap_or(false)
    }
}

impl OwnerChecks {
    fn report(&mut self, stream: &str, error: &Error) {
        let (warns, error) = (error.is_for_missing_permission() && !self.has_warned, Chain(error));
        if warns {
            self.has_warned = true;
            tracing::warn!(
                target: LOG,
                stream,
                error = %Escaped(&error),
                "messages published to this exclusive queue may be lost if its consumer crashes, because the \
                 publisher lacks the permission to check on that consumer; grant the permission that the error \
                 names"
            );
        } else {
            tracing::debug!(target: LOG, stream, error = %Escaped(&error), "cannot check the owner of a claimed queue");
        }
    }
}

/// Returns the sequences that reach no owner. Those of a deleted stream are not among them, because its owner can have
/// handled the messages before it closed.
async fn find_dropped(api: Api<'_>, stream: &str) -> Result<Range<u64>> {
    // `first_owned_sequence` needs the reader to be read before the stream.
    let reader = live_reader(api, stream, CLAIM_CONSUMER).await?;
    Ok(match api.stream(stream).await? {
        Some(found) if found.is_claim() => {
            found.first_seq..reader.map_or(u64::MAX, |reader| first_owned_sequence(&reader, &found))
        }
        // The stream of another program needs no owner.
        _ => 0..0,
    })
}

#[test]
fn the_manual_has_the_defaults() {
    use crate::testing::defaults_page::{assert_row, time};

    assert_row(&["NATS", &time(DEFAULT_TIMEOUT), &time(super::queues::DEFAULT_LEASE)]);
}

#[test]
fn wildcards_stand_for_one_word_or_for_the_rest() {
    for pattern in ["a.b.c", "a.*.c", "a.>", ">"] {
        assert!(matches(pattern, "a.b.c"), "{pattern}");
    }
    for pattern in ["a.b", "a.*", "a.b.c.>", "b.>", "a.b.c.d"] {
        assert!(!matches(pattern, "a.b.c"), "{pattern}");
    }
}
