//! Fetches the messages of one group, and waits for them.
//!
//! Each fetch is a script. A source with its [own connections](super::connections) has two shortcuts:
//!
//! - From a near server, a backlog of large entries is read [directly](direct), which takes several round trips.
//! - On a far one, a fetch waits behind a blocked `XREAD` while the queue has traffic. This long poll saves the round trip
//!   between noticing an entry and taking it. An idle source does without, because it would run a script each second.
//!
//! While messages wait for their keys, a fetch also [carries the acks](keyed::handover) that free them.

use std::pin::pin;
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{Either, join, select};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::connections::{Connections, Dedicated};
use super::dropped::{self, Dropped};
use super::group::Group;
use super::idle::{Forecast, ForecastReply, POLL_INTERVAL, wake_sources};
use super::keyed::handover::{AckPiggyback, Acks};
use super::message::{self, Entry};
use super::queue::Queue;
use super::shared_listener::SharedReads;
use super::token::Token;
use super::{LOG, direct, keyed, scripts};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::shared::escaping;
use crate::engine::Fetch;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{KeyFacts, LastKeyFacts};

/// The round trip from which a server counts as far.
const FAR_ROUND_TRIP: Duration = Duration::from_millis(5);

/// The time for which only scripts read, after a direct read has failed.
const DIRECT_PAUSE: Duration = Duration::from_secs(60);

type Deliveries = Vec<(Message, Arc<Token>)>;

/// The reply of `fetch.lua`.
type Fetched = (bool, bool, Vec<Bytes>, Vec<Bytes>, Option<ForecastReply>, Option<Dropped>);

pub(super) struct Receiver {
    queue: Queue,
    pub(super) connections: Connections,
    piggyback: AckPiggyback,
    pub(super) group: Group,
    pub(super) keys: LastKeyFacts,
    state: Mutex<State>,
    /// Ends a long poll.
    interrupt: Notify,
    missing_body: Once,
}

/// The facts that one fetch leaves for the next.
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
    /// True if the last fetch has found messages.
    is_busy: bool,
    /// True if the next fetch is likely to find entries, and unlikely to need a sweep.
    is_quiet: bool,
    /// Changes with each fetch, so that neither retries nor new entries hold up the others.
    starts_with_retries: bool,
    is_ordered: bool,
    direct_paused_until: Option<Instant>,
}

impl State {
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
        // Without an outlook, the fetch has only created the group.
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

    /// Returns `None` if the queue is plain.
    async fn read_keyed(
        &self,
        queue: &Queue,
        limits: Fetch,
        acks: Option<Acks>,
    ) -> Result<Option<Deliveries>> {
        let mut script = queue.script(&scripts::KEYED_FETCH);
        script.arg(limits.max).arg(limits.bytes).arg(false).arg(queue.is_owner);
        for lease in acks.iter().flat_map(|acks| &acks.leases) {
            script.arg(&lease[..]);
        }
        let fetched = match queue.run::<Option<keyed::KeyedFetched>>("receive", &script).await {
            Ok(fetched) => fetched,
            Err(error) => {
                // A refusal comes before the acks, which may still succeed alone.
                if let Some(acks) =
                    acks.filter(|_| matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout))
                {
                    acks.finish(Err(error.clone()));
                }
                return Err(keyed::explain_keyed(error));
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

    /// Returns `None` if the queue is keyed.
    async fn read_plain(&self, queue: &Queue, mut limits: Fetch) -> Result<Option<Deliveries>> {
        let direct = self.for_direct_reads();
        let direct_size = direct.as_ref().map(|_| direct::DIRECT_MIN_SIZE);
        let fetched = self.run_fetch_script(queue, limits, direct_size).await?;
        let Some((is_exclusive, is_quiet, new, retries, forecast, dropped)) = fetched else {
            return Ok(None);
        };
        self.state().is_quiet = is_quiet;
        if let Some(dropped) = dropped {
            dropped::report_dropped(queue, dropped);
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
        if !new.is_empty()
            && limits.max > 0
            && limits.bytes > 0
            && last_size >= direct::DIRECT_MIN_SIZE
            && let Some(dedicated) = direct
        {
            let entries = self.read_directly(&dedicated.queue, limits, last_size).await;
            messages.extend(entries.into_iter().map(|entry| self.deliver(entry, false, None)));
        }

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
        match direct::read_without_script(queue, limits, size, &mut entries).await {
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
