//! Fetches the messages of one consumer group, and waits for them.
//!
//! Each fetch is a script. If it leaves no ready message, it also returns a [`Forecast`], which says what to wait for.
//! A source with [dedicated connections](super::connections) has two shortcuts:
//!
//! - From a near server, a backlog of large entries is read [directly](read_without_script), which takes several round
//!   trips.
//! - On a far one, a fetch waits behind a blocked `XREAD` while the queue has traffic. This long poll saves the round
//!   trip between noticing an entry and taking it. An idle source does without, because it would run a script each
//!   second.
//!
//! While messages wait for their keys, a fetch also [carries the acks](AckPiggyback) that free them.
//!
//! A *keyed* queue limits the messages in flight for each key (see `scripts/keyed/state.lua`), and any other is *plain*. An
//! operator can convert a queue at any time. The *retries* are the group's own stream, for the messages that only it
//! receives again. The *signal* is a stream that announces new delayed messages. A *sweep* is the step of a fetch that
//! requeues the messages whose delay or lease is over.

use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{Either, join, select, try_join, try_join_all};
use parking_lot::{Mutex, MutexGuard};
use redis::streams::StreamInfoGroup;
use redis::{Pipeline, cmd, pipe};
use tokio::sync::{Notify, oneshot};

use super::connections::{Connections, Dedicated};
use super::group::Group;
use super::message::{self, Entry};
use super::queue::{Queue, explain_keyed};
use super::shared_listener::SharedReads;
use super::token::Token;
use super::{LOG, scripts};
use crate::clock::{Clock, SystemClock, after, earliest, within};
use crate::drivers::redis::client::errors::Reply;
use crate::drivers::redis::client::listener::Listener;
use crate::drivers::shared::escaping;
use crate::engine::Fetch;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{KeyFacts, LastKeyFacts};

/// The round trip from which a server counts as far.
const FAR_ROUND_TRIP: Duration = Duration::from_millis(5);

/// The time for which only scripts read, after a direct read has failed.
const DIRECT_PAUSE: Duration = Duration::from_secs(60);

/// The time between two fetches while listening fails.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The longest time for which a fetch waits on the server.
const LONG_POLL: Duration = Duration::from_secs(1);

/// The time by which the server can exceed the timeout of a blocked command, with its default `hz`.
const TIMER_RESOLUTION: Duration = Duration::from_millis(100);

/// The time for which a forecast can stand in for a fetch.
const FRESHNESS: Duration = Duration::from_millis(2);

/// The size from which an entry is cheaper to read without a script.
const DIRECT_MIN_SIZE: usize = 2_048;

/// The most entries in one reply, as in `read.lua`. `XREADGROUP` has no limit in bytes, and the next ones may be larger.
const DIRECT_MAX_COUNT: usize = 32;

/// The time for which acks wait for a fetch. None comes if the source has no room for messages, or is stopping.
const PIGGYBACK_TIMEOUT: Duration = Duration::from_millis(2);

type Deliveries = Vec<(Message, Arc<Token>)>;

/// The reply of `fetch.lua`: `is_exclusive`, true if `quick_fetch.lua` is worth trying next, the new entries and the
/// retries as parts of MessagePack, the forecast if there are none, and the dropped entries.
type Fetched = (bool, bool, Vec<Bytes>, Vec<Bytes>, Option<ForecastReply>, Option<Dropped>);

/// The limit, true if messages wait for their keys, the entries as MessagePack, the lease of each, the forecast if no
/// ready message is left, and the results of the acks.
type KeyedFetched = (u32, bool, Bytes, Vec<Bytes>, Option<ForecastReply>, Vec<bool>);

/// The fetching half of a source.
///
/// The engine settles while it fetches or waits, and can start another fetch beside a slow one. So `state` is locked
/// only briefly, and never across an await.
pub(super) struct Receiver {
    queue: Queue,
    pub(super) connections: Connections,
    piggyback: AckPiggyback,
    pub(super) group: Group,
    pub(super) keys: LastKeyFacts,
    state: Mutex<State>,
    /// Ends a long poll.
    interrupt: Notify,
    /// Logs the warning about an entry without a body.
    missing_body: Once,
}

/// The facts that one fetch leaves for the next.
///
/// A fetch that leaves no ready message sets `forecast`. The wait that follows takes it, and either waits with it, or moves
/// it to `long_poll` and returns at once. The next fetch takes `long_poll`, and then waits on the server.
#[derive(Default)]
struct State {
    /// The state of the queue, if the last fetch has left no ready message.
    forecast: Option<Forecast>,
    /// True if no fetch runs, and the last one has left only messages that wait for their keys.
    awaits_acks: bool,
    /// The last entry that the group had received at the previous wait.
    last_delivered: Option<String>,
    /// Set by a wait that leaves its work to the next fetch.
    long_poll: Option<Forecast>,
    /// True if the last fetch has found messages. Only then does the next one read directly.
    is_busy: bool,
    /// True if the next fetch tries `quick_fetch.lua` first, because it is likely to find a backlog and to need no sweep.
    is_quiet: bool,
    /// Changes with each fetch, so that neither retries nor new entries hold up the others.
    starts_with_retries: bool,
    /// True if the caller depends on the order of the messages.
    is_ordered: bool,
    /// Forbids direct reads until then. Set when one starts, and cleared only if it succeeds.
    direct_paused_until: Option<Instant>,
}

impl State {
    /// Returns true if a fetch without acks can be skipped, because the one just before found all keys busy.
    fn would_find_nothing(&self) -> bool {
        self.awaits_acks && self.forecast.as_ref().is_some_and(Forecast::is_fresh)
    }
}

impl Receiver {
    pub(super) fn new(queue: Queue, group: Group, reads: Arc<SharedReads>) -> Self {
        Self {
            connections: Connections::new(queue.clone(), reads),
            queue,
            piggyback: AckPiggyback::default(),
            group,
            keys: LastKeyFacts::default(),
            state: Mutex::default(),
            interrupt: Notify::new(),
            missing_body: Once::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn set_ordered(&self, is_ordered: bool) {
        self.state().is_ordered = is_ordered;
    }

    pub(super) async fn fetch(&self, limits: Fetch) -> Result<Deliveries> {
        let (acks, long_poll) = (self.piggyback.take(), self.state().long_poll.take());
        if acks.is_none() && self.state().would_find_nothing() {
            return Ok(Vec::new());
        }
        self.state().awaits_acks = false;
        // A long poll carries no acks, because they would wait behind its blocked read.
        let fetched = if let Some(forecast) = long_poll.filter(|_| acks.is_none())
            && let Some(time) = forecast.long_poll_time(&self.queue)
            && let Some(dedicated) = self.connections.dedicated()
        {
            self.long_poll(&dedicated, &forecast, time, limits).await
        } else {
            self.read(&self.connections.queue(), limits, acks).await
        };
        let has_messages = fetched.as_ref().is_ok_and(|messages| !messages.is_empty());
        self.state().is_busy = has_messages;
        self.connections.note_fetch(has_messages);
        match fetched {
            // The group or its stream is gone. Joining creates the group again, or reports the missing queue.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.state().forecast = None;
                self.group.join("receive", &self.queue).await.map(|_| Vec::new())
            }
            fetched => fetched,
        }
    }

    /// Lets the next fetch ack these deliveries of a keyed queue, if it would find nothing without that. Returns true for
    /// each that had not ended before, or `None` if the caller must ack them itself.
    pub(super) async fn ack_with_fetch(&self, leases: Vec<Bytes>) -> Option<Result<Vec<bool>>> {
        let awaits_acks = self.state().awaits_acks;
        if awaits_acks { self.piggyback.offer(leases).await } else { None }
    }

    /// Sends a blocking `XREAD` and a fetch on the same connection, in that order. The server runs the fetch as soon as the
    /// read ends. An interrupt ends the read early, and still returns the messages of the fetch.
    async fn long_poll(
        &self,
        dedicated: &Dedicated,
        forecast: &Forecast,
        time: Duration,
        limits: Fetch,
    ) -> Result<Deliveries> {
        let interrupted = pin!(self.interrupt.notified());
        let blocked = forecast.block(&self.queue, &dedicated.listener, time);
        let polling =
            pin!(async { join(blocked, self.read(&dedicated.blocking_queue, limits, None)).await.1 });
        match select(polling, interrupted).await {
            Either::Left((fetched, _)) => fetched,
            // The server runs the script in any case, and its messages must be requeued.
            Either::Right(((), polling)) => join(polling, wake_sources(&self.queue)).await.0,
        }
    }

    pub(super) fn interrupt(&self) {
        self.interrupt.notify_waiters();
    }

    /// Waits until the next fetch is due. Cancel safe.
    pub(super) async fn wait(&self) {
        let forecast = self.state().forecast.take();
        // Without a forecast, the fetch has only created the group.
        let Some(forecast) = forecast else { return SystemClock.sleep(POLL_INTERVAL).await };
        let before = self.state().last_delivered.replace(forecast.last_delivered().to_owned());
        let has_traffic = before.is_some_and(|entry| entry != forecast.last_delivered());
        if has_traffic && self.may_long_poll(&forecast) {
            self.state().long_poll = Some(forecast);
        } else {
            tokio::select! {
                biased;
                () = self.piggyback.offered() => {}
                () = forecast.wait(&self.queue, &self.connections) => {}
            }
        }
    }

    fn may_long_poll(&self, forecast: &Forecast) -> bool {
        // A source that stops must requeue what its long poll takes, and only a keyed queue keeps their places.
        let could_reorder = self.state().is_ordered && self.keys.get().max_per_key.is_none();
        !could_reorder
            && self
                .connections
                .dedicated()
                .is_some_and(|dedicated| is_far(&dedicated.queue) && !dedicated.listener.is_blocked())
            && forecast.long_poll_time(&self.queue).is_some()
    }

    pub(super) fn close(&self) {
        self.connections.close();
    }

    /// Tries the kind of queue that the last fetch has found, and then the other one.
    async fn read(&self, queue: &Queue, limits: Fetch, mut acks: Option<Acks>) -> Result<Deliveries> {
        let was_keyed = self.keys.get().max_per_key.is_some();
        for is_keyed in [was_keyed, !was_keyed] {
            let fetched = if is_keyed {
                self.read_keyed(queue, limits, acks.take()).await
            } else {
                self.read_plain(queue, limits).await
            };
            if let Some(messages) = fetched? {
                return Ok(messages);
            }
        }
        Ok(Vec::new())
    }

    /// Fetches from a keyed queue, and sends `acks` with that. Returns `None` if the queue is plain.
    async fn read_keyed(
        &self,
        queue: &Queue,
        limits: Fetch,
        acks: Option<Acks>,
    ) -> Result<Option<Deliveries>> {
        let mut script = queue.script(&scripts::KEYED_FETCH);
        // `false` fills the place of `starts_with_retries`, so that `sweep.lua` finds `is_owner` where a plain fetch has it.
        script.arg(limits.max).arg(limits.bytes).arg(false).arg(queue.is_owner);
        for lease in acks.iter().flat_map(|acks| &acks.leases) {
            script.arg(&lease[..]);
        }
        let fetched = match queue.run::<Option<KeyedFetched>>("receive", &script).await {
            Ok(fetched) => fetched,
            Err(error) => {
                // Without a reply, the acks may have run, so their owner gets the error. A refusal comes before the acks,
                // so they are dropped here, and their owner sends them alone.
                if let Some(acks) =
                    acks.filter(|_| matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout))
                {
                    acks.finish(Err(error.clone()));
                }
                return Err(explain_keyed(error));
            }
        };
        self.group.note_limit(fetched.as_ref().map(|(limit, ..)| *limit));
        let Some((limit, has_waiting, entries, leases, forecast, acked)) = fetched else {
            self.keys.set(KeyFacts::default());
            return Ok(None);
        };
        self.keys.set(KeyFacts::of_broker(Some(limit), has_waiting));
        self.state().awaits_acks = has_waiting && forecast.is_some();
        self.state().forecast = forecast.map(|reported| Forecast::new(reported, queue));
        if let Some(acks) = acks {
            acks.finish(Ok(acked));
        }
        let entries = self.unpack(&entries)?.into_iter().zip(leases);
        Ok(Some(entries.map(|(entry, lease)| self.deliver(entry, false, Some(lease))).collect()))
    }

    /// Fetches from a plain queue. Returns `None` if the queue is keyed.
    async fn read_plain(&self, queue: &Queue, mut limits: Fetch) -> Result<Option<Deliveries>> {
        let direct = self.for_direct_reads();
        let direct_size = direct.as_ref().map(|_| DIRECT_MIN_SIZE);
        let fetched = self.run_fetch_script(queue, limits, direct_size).await?;
        let Some((is_exclusive, is_quiet, new, retries, forecast, dropped)) = fetched else {
            return Ok(None);
        };
        self.state().is_quiet = is_quiet;
        if let Some(dropped) = dropped {
            report_dropped(queue, dropped);
        }

        let mut messages = Vec::new();
        let mut last_size = 0;
        for (index, part) in retries.iter().chain(&new).enumerate() {
            let entries = self.unpack(part)?;
            limits = limits.minus(entries.len(), part.len());
            last_size = part.len() / entries.len().max(1);
            messages
                .extend(entries.into_iter().map(|entry| self.deliver(entry, index < retries.len(), None)));
        }
        // The script stops reading the stream at its first large entries, and leaves the rest to a direct read.
        if !new.is_empty()
            && limits.max > 0
            && limits.bytes > 0
            && last_size >= DIRECT_MIN_SIZE
            && let Some(dedicated) = direct
        {
            let entries = self.read_directly(&dedicated.queue, limits, last_size).await;
            messages.extend(entries.into_iter().map(|entry| self.deliver(entry, false, None)));
        }

        // The group remembers its position in the stream, in case it must be created again. The retries have other ids.
        let last =
            messages.last().filter(|(_, token)| !token.is_retry).map(|(_, token)| token.entry.as_str());
        let forecast = forecast.map(|reported| Forecast::new(reported, queue));
        self.group.advance(is_exclusive, last.or(forecast.as_ref().map(Forecast::last_delivered)));
        self.state().forecast = forecast;
        Ok(Some(messages))
    }

    async fn run_fetch_script(
        &self,
        queue: &Queue,
        limits: Fetch,
        direct_size: Option<usize>,
    ) -> Result<Option<Fetched>> {
        let State { is_quiet, starts_with_retries, .. } = *self.state();
        self.state().starts_with_retries = !starts_with_retries;
        let arguments = (limits.max, limits.bytes, starts_with_retries, queue.is_owner, direct_size);
        if is_quiet
            && let Some(fetched) =
                queue.run("receive", queue.script(&scripts::QUICK_FETCH).arg(arguments)).await?
        {
            return Ok(Some(fetched));
        }
        queue.run("receive", queue.script(&scripts::FETCH).arg(arguments)).await
    }

    /// Returns the connections for direct reads. On a shared one, another source would end the `WATCH`.
    ///
    /// Returns `None` after an empty fetch, so that a lone message waits for no further round trip.
    fn for_direct_reads(&self) -> Option<Arc<Dedicated>> {
        let State { is_busy, direct_paused_until, .. } = *self.state();
        let is_allowed = is_busy && direct_paused_until.is_none_or(|end| end <= SystemClock.now());
        self.connections.dedicated().filter(|dedicated| is_allowed && !is_far(&dedicated.queue))
    }

    async fn read_directly(&self, queue: &Queue, limits: Fetch, size: usize) -> Vec<Entry> {
        let mut entries = Vec::new();
        // If this fetch is slow, the engine starts another. That one must use scripts, or it would reset our `WATCH`.
        self.state().direct_paused_until = Some(after(SystemClock.now(), DIRECT_PAUSE));
        match read_without_script(queue, limits, size, &mut entries).await {
            Ok(()) => self.state().direct_paused_until = None,
            // The permissions for this are optional, and the next script reports any other fault that lasts.
            Err(error) => tracing::debug!(
                target: LOG, queue = self.queue.name, error = %Escaped(Chain(&error)),
                "cannot read large entries directly; using scripts instead"
            ),
        }
        entries
    }

    fn unpack(&self, part: &[u8]) -> Result<Vec<Entry>> {
        message::unpack(part).ok_or_else(|| {
            let text = "the server's `cmsgpack` library returned invalid data; use Redis 6.2 or later";
            self.queue.explain(Error::new(ErrorKind::Other, "receive").with_message(text))
        })
    }

    fn deliver(&self, (entry, fields): Entry, is_retry: bool, lease: Option<Bytes>) -> (Message, Arc<Token>) {
        let Queue { name, body, .. } = &self.queue;
        if message::lacks_body(&fields, body) {
            self.missing_body.call_once(|| {
                let fields: Vec<_> = fields.iter().take(20).map(|(name, _)| escaping::text(name)).collect();
                tracing::warn!(
                    target: LOG, queue = name, ?fields,
                    "a message's body is empty, because its stream entry has no body field; set \
                     `SourceOptions::body` to `Body::Field` to read another field, or to `Body::AllFields`"
                );
            });
        }
        let message = message::read(&entry, fields, body, name).with_returns(0);
        (message.clone(), Arc::new(Token::new(entry, is_retry, lease, message)))
    }
}

fn is_far(queue: &Queue) -> bool {
    queue.connection.round_trip(&queue.stream.key).is_some_and(|time| time >= FAR_ROUND_TRIP)
}

/// The name of a group, its number of pending entries, and its last delivered entry.
type Progress = (Bytes, usize, String);

/// The reply of `forecast.lua`: `ids`, `scores`, `readers`, `due`, `lease_end` and `consumers` of a [`Forecast`]. The
/// two times are in milliseconds from now.
type ForecastReply = ([String; 3], [Option<String>; 2], Vec<Progress>, Option<u64>, Option<u64>, usize);

/// The state of a queue at a fetch that has left no ready message. With it, the source waits with few commands until
/// the next fetch may find something.
///
/// While its group has messages in flight, a source also fetches when a lease may have expired, or once a second with
/// more than 32 of them.
struct Forecast {
    /// The last known entries of the stream, the retries and the signal.
    ids: [String; 3],
    /// The lowest scores of the delayed messages for all groups, and for this group.
    scores: [Option<String>; 2],
    /// The groups whose acks allow trimming.
    readers: Vec<Progress>,
    taken_at: Instant,
    /// The first end of a delay, or of a lease among the retries.
    due: Option<Instant>,
    /// The first end of a lease in the stream.
    lease_end: Option<Instant>,
    /// The number of consumers in the group.
    consumers: usize,
    /// The number of lost connections at the fetch. A further one ends the wait, because the engine learns of it only
    /// at a fetch.
    lost_connections: u64,
}

impl Forecast {
    pub(super) fn new(
        (ids, scores, readers, due, lease_end, consumers): ForecastReply,
        queue: &Queue,
    ) -> Self {
        let (now, lost_connections) = (SystemClock.now(), queue.connection.lost_connections());
        let time = |left: Option<u64>| left.map(|left| after(now, Duration::from_millis(left)));
        let (due, lease_end) = (time(due), time(lease_end));
        Self { ids, scores, readers, taken_at: now, due, lease_end, consumers, lost_connections }
    }

    /// Returns true if another fetch would most likely see the same.
    fn is_fresh(&self) -> bool {
        SystemClock.now() < after(self.taken_at, FRESHNESS)
    }

    /// Returns the last entry of the stream that the group has received.
    fn last_delivered(&self) -> &str {
        &self.ids[0]
    }

    /// Returns the time for which the next fetch can wait on the server, without being late for a delay or a lease.
    fn long_poll_time(&self, queue: &Queue) -> Option<Duration> {
        let left = earliest(self.due, self.lease_end)
            .map_or(Duration::MAX, |end| end.saturating_duration_since(SystemClock.now()));
        // The engine counts a lease from the start of its fetch.
        let time = left.saturating_sub(TIMER_RESOLUTION).min(LONG_POLL).min(queue.lease / 8);
        (time >= TIMER_RESOLUTION).then_some(time)
    }

    /// Holds up the later commands on the connection of `listener` until a fetch may find something, for at most `time`.
    async fn block(&self, queue: &Queue, listener: &Listener, time: Duration) {
        if let Err(error) = listener.read(&watched_keys(queue), &self.ids, time).await {
            tracing::debug!(target: LOG, queue = queue.name, error = %Escaped(Chain(&error)), "cannot wait for entries");
        }
    }

    /// Waits until a fetch may find something, or has work to do. Cancel safe.
    async fn wait(&self, queue: &Queue, connections: &Connections) {
        // Once `has_changed` has seen that the group has acked everything, no lease can end, so `lease_end` is ignored.
        let has_pending = AtomicBool::new(true);
        let lease_ends = async {
            sleep_until(self.lease_end).await;
            if !has_pending.load(Ordering::Relaxed) {
                pending().await
            }
        };
        let has_changed = || async {
            let (groups, has_earlier) = try_join(queue.groups("wait"), self.has_earlier_delay(queue)).await?;
            let Some(own) = groups.iter().find(|state| state.name == queue.group) else { return Ok(true) };
            has_pending.store(own.pending > 0, Ordering::Relaxed);
            // A fetch is due if a delay ends sooner than known, another reader or an operator has moved the group, a
            // consumer was deleted (perhaps with pending entries), the stream can be trimmed, or a connection was lost.
            Ok(has_earlier
                || own.last_delivered_id != self.ids[0]
                || own.consumers < self.consumers
                || self.allows_trimming(&groups)
                || queue.connection.lost_connections() != self.lost_connections)
        };
        let listen = async {
            if let Err(error) = connections.wait(&watched_keys(queue), &self.ids, has_changed).await {
                tracing::debug!(target: LOG, queue = queue.name, error = %Escaped(Chain(&error)), "cannot wait for entries; polling instead");
                SystemClock.sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = sleep_until(self.due) => {}
            () = lease_ends => {}
            () = listen => {}
        }
    }

    /// Checks for a delayed message whose sender has written no signal.
    async fn has_earlier_delay(&self, queue: &Queue) -> Result<bool> {
        let keys = [queue.stream.delayed(), queue.stream.delayed_for(&queue.group)];
        if self.scores.iter().all(Option::is_none) {
            return queue.run("wait", cmd("EXISTS").arg(&keys)).await;
        }
        let searches = keys.iter().zip(&self.scores).map(|(key, score)| async move {
            let (mut search, end) =
                (cmd("ZRANGEBYSCORE"), format!("({}", score.as_deref().unwrap_or("+inf")));
            search.arg(key).arg("-inf").arg(end).arg("LIMIT").arg(0).arg(1);
            queue.run::<Vec<Bytes>>("wait", &search).await
        });
        Ok(try_join_all(searches).await?.iter().any(|found| !found.is_empty()))
    }

    /// Returns true if a group has acked entries, or is gone.
    fn allows_trimming(&self, groups: &[StreamInfoGroup]) -> bool {
        let is_unchanged = |(name, pending, last): &Progress| {
            let state = groups.iter().find(|state| state.name == *name);
            state.is_some_and(|state| state.pending == *pending && state.last_delivered_id == *last)
        };
        !self.readers.iter().all(is_unchanged)
    }
}

/// Ends the blocked reads of all sources of a queue. `CLIENT UNBLOCK` would end only one, but is an admin command.
async fn wake_sources(queue: &Queue) {
    if let Err(error) = queue.run::<()>("release", &queue.script(&scripts::WAKE)).await {
        tracing::debug!(target: LOG, queue = queue.name, error = %Escaped(Chain(&error)), "cannot end a long poll; waiting for its timeout");
    }
}

fn watched_keys(Queue { stream, group, .. }: &Queue) -> [String; 3] {
    [stream.key.clone(), stream.retries(group), stream.signal()]
}

async fn sleep_until(time: Option<Instant>) {
    match time {
        Some(time) => SystemClock.sleep_until(time).await,
        None => pending().await,
    }
}

/// The reply of `XREADGROUP` for one stream: its key, and its entries.
type GroupRead = Option<((Bytes, Vec<Entry>),)>;

/// Adds entries until the stream has no more, or `limits` are reached. `size` is that of the previous entry.
///
/// The entries that were added before an error are valid deliveries.
///
/// This continues a fetch of large entries with plain `XREADGROUP` commands. Lua copies and hashes each string that it
/// sees, so a large body costs the server several times as much in a script. But a script also ensures that the queue
/// is neither keyed nor claimed when it reads. Here, `WATCH` does that.
async fn read_without_script(
    queue: &Queue,
    mut limits: Fetch,
    mut size: usize,
    entries: &mut Vec<Entry>,
) -> Result<()> {
    // A watch belongs to its connection, so all steps must use the same one.
    let link = queue.connection.link(&queue.stream.key).await?;
    // The empty transaction ends an earlier watch. It also fails for a user whose read would run outside of one.
    let mut first = pipe();
    first.cmd("MULTI").ignore().cmd("EXEC").ignore();
    let (mut obstacles,): (usize,) = link.send_all("receive", watch_obstacles(&mut first, queue)).await?;

    while limits.max > 0 && limits.bytes > 0 && size >= DIRECT_MIN_SIZE {
        if obstacles > 0 {
            return Err(
                Error::new(ErrorKind::Refused, "receive").with_message("the queue has keys or an owner")
            );
        }
        let count = limits.bytes.div_ceil(size).min(limits.max).min(DIRECT_MAX_COUNT);
        let executed: Option<(GroupRead,)>;
        (executed, obstacles) =
            link.send_all("receive", watch_obstacles(&mut read_transaction(queue, count), queue)).await?;
        // Either a watched key has changed, which aborts the transaction, or the stream has no new entry.
        let Some((Some(((_, read),)),)) = executed else { break };

        let received = read.len();
        let bytes: usize =
            read.iter().flat_map(|(_, fields)| fields).map(|(name, value)| name.len() + value.len()).sum();
        entries.extend(read);
        if received < count {
            break;
        }
        limits = limits.minus(received, bytes);
        size = bytes / received;
    }
    Ok(())
}

fn read_transaction(queue: &Queue, count: usize) -> Pipeline {
    let mut commands = pipe();
    commands.cmd("MULTI").ignore();
    commands.cmd("XREADGROUP").arg("GROUP").arg(&queue.group).arg(queue.consumer());
    commands.arg("COUNT").arg(count).arg("STREAMS").arg(&queue.stream.key).arg(">").ignore();
    commands.cmd("EXEC");
    commands
}

/// Counts the keys that forbid a plain read, and aborts the next transaction if one appears. These are the limit of a keyed
/// queue, and the owner of an exclusive queue, unless that is this source.
fn watch_obstacles<'a>(commands: &'a mut Pipeline, queue: &Queue) -> &'a Pipeline {
    let mut keys = vec![queue.stream.limit()];
    keys.extend((!queue.is_owner).then(|| queue.stream.owner()));
    commands.cmd("WATCH").arg(&keys).ignore().cmd("EXISTS").arg(&keys)
}

/// Acks that a fetch may send. If it drops them, their owner (the settlement that has offered them) sends them itself.
struct Acks {
    leases: Vec<Bytes>,
    results: oneshot::Sender<Result<Vec<bool>>>,
}

impl Acks {
    /// Reports true for each delivery that had not ended before, or an error if the outcome is unknown.
    fn finish(self, results: Result<Vec<bool>>) {
        // The owner may have given up.
        let _ = self.results.send(results);
    }
}

/// Passes the acks of a keyed queue to the next fetch.
///
/// The next message of a key is ready only after the ack of the last one. If one script does both, a busy key needs one
/// round trip for each message, instead of an ack, a signal and a fetch.
#[derive(Default)]
struct AckPiggyback {
    waiting: Mutex<Option<Acks>>,
    offered: Notify,
}

impl AckPiggyback {
    /// Returns the results of the acks, or `None` if the caller must send them itself.
    async fn offer(&self, leases: Vec<Bytes>) -> Option<Result<Vec<bool>>> {
        let (results, mut finished) = oneshot::channel();
        *self.waiting.lock() = Some(Acks { leases, results });
        self.offered.notify_waiters();
        if let Some(finished) = within(&SystemClock, PIGGYBACK_TIMEOUT, &mut finished).await {
            return finished.ok();
        }
        // Withdraws the offer. If a fetch has already taken it, this waits for the results of that fetch.
        drop(self.take());
        finished.await.ok()
    }

    fn take(&self) -> Option<Acks> {
        self.waiting.lock().take()
    }

    /// Waits until there are acks to take. Cancel safe.
    async fn offered(&self) {
        let offered = self.offered.notified();
        if self.waiting.lock().is_none() {
            offered.await;
        }
    }
}

/// The number of restored entries, the first skipped entry, a deleted consumer whose entries cannot be found, and the
/// error that has ended the search.
type Dropped = (u64, Option<String>, Option<String>, Option<String>);

/// Logs the entries that an operator's `XGROUP` command has taken from the group. `dropped.lua` finds them.
fn report_dropped(queue: &Queue, (restored, skipped, deleted, problem): Dropped) {
    let (group, name) = (&queue.group, &queue.name);
    if restored > 0 {
        report_restored(queue, restored);
    }
    if let Some(first) = skipped {
        tracing::warn!(
            target: LOG, queue = name, group, first,
            "the consumer group has skipped some stream entries, so they will not be delivered; to deliver \
             them, move the group back with `XGROUP SETID` (see `docs/reference/redis.md`)"
        );
    }
    if let Some(consumer) = deleted {
        tracing::warn!(
            target: LOG, queue = name, group, consumer,
            "messages that were pending in a crashed process may never be redelivered, because its consumer was \
             deleted from the group; do not run `XGROUP DELCONSUMER` on windlass's consumers (see \
             `docs/reference/redis.md`)"
        );
    }
    match problem.as_deref().map(Reply::new) {
        // The checks of the source name the missing rule.
        Some(reply) if reply.is_denial() => {
            tracing::debug!(target: LOG, queue = name, error = %Escaped(&reply), "cannot search for dropped entries");
        }
        Some(reply) => {
            tracing::warn!(
                target: LOG, queue = name, error = %Escaped(&reply),
                "failed to check whether `XGROUP DELCONSUMER` has removed pending messages; windlass will \
                 try again, and no action is needed unless this persists"
            );
        }
        None => {}
    }
}

pub(super) fn report_restored(queue: &Queue, count: u64) {
    tracing::warn!(
        target: LOG, queue = queue.name, count,
        "restored in-flight messages that had been removed from their consumer group, so nothing is lost; to \
         prevent this, do not run `XGROUP DELCONSUMER` on windlass's consumers"
    );
}
