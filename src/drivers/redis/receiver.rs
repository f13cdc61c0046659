//! Fetches the messages of one group, and waits for them.
//!
//! Each fetch is a script. Two shortcuts depend on the distance of the server:
//!
//! - From a near one, a backlog of large entries is read [directly](direct), which takes several round trips.
//! - On a far one, a fetch waits behind a blocked `XREAD` while the queue has traffic. This long poll saves the round trip
//!   between noticing an entry and taking it. An idle source does without, because it would run a script each second.

use std::pin::pin;
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{Either, join, select};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::dropped::{self, Dropped};
use super::group::Group;
use super::idle::{Outlook, POLL_INTERVAL, Reported, wake_sources};
use super::message::{self, Entry};
use super::queue::Queue;
use super::token::Token;
use super::{LOG, direct, keyed, scripts};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::escaping;
use crate::drivers::redis_client::connection::Connection;
use crate::drivers::redis_client::listener::Listener;
use crate::engine::Fetch;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{KeyFacts, LastKeyFacts};

/// The round trip from which a server counts as far.
const FAR: Duration = Duration::from_millis(5);

/// The time for which only scripts read, after a direct read has failed.
const DIRECT_PAUSE: Duration = Duration::from_secs(60);

type Deliveries = Vec<(Message, Arc<Token>)>;

/// The reply of `fetch.lua`.
type Fetched = (bool, bool, Vec<Bytes>, Vec<Bytes>, Option<Reported>, Option<Dropped>);

pub(super) struct Receiver {
    queue: Queue,
    /// The same queue on the connection of `listener`.
    blocking_queue: Queue,
    listener: Listener,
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
    /// The state of the queue, if the last fetch was empty.
    outlook: Option<Outlook>,
    /// The last entry that the group had received at the previous wait.
    last_delivered: Option<String>,
    /// Set by a wait that leaves its work to the next fetch.
    long_poll: Option<Outlook>,
    /// True if the last fetch has found messages.
    is_busy: bool,
    /// True if the next fetch is likely to find entries, and unlikely to need a sweep.
    is_quiet: bool,
    /// Changes with each fetch, so that neither retries nor new entries hold up the others.
    starts_with_retries: bool,
    is_ordered: bool,
    direct_paused_until: Option<Instant>,
}

impl Receiver {
    /// `waiting` is a connection that nothing else uses.
    pub(super) fn new(queue: Queue, group: Group, waiting: Arc<Connection>) -> Self {
        Self {
            blocking_queue: Queue { connection: Arc::clone(&waiting), ..queue.clone() },
            queue,
            listener: Listener::new(waiting),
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

    fn is_far(&self) -> bool {
        self.queue.connection.round_trip(&self.queue.stream.key).is_some_and(|time| time >= FAR)
    }

    pub(super) fn set_ordered(&self, is_ordered: bool) {
        self.state().is_ordered = is_ordered;
    }

    pub(super) async fn fetch(&self, room: Fetch) -> Result<Deliveries> {
        let long_poll = self.state().long_poll.take();
        let fetched = if let Some(outlook) = long_poll
            && let Some(time) = outlook.long_poll_time(&self.queue)
        {
            self.long_poll(&outlook, time, room).await
        } else {
            self.read(&self.queue, room).await
        };
        self.state().is_busy = fetched.as_ref().is_ok_and(|messages| !messages.is_empty());
        match fetched {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.state().outlook = None;
                self.group.join("receive", &self.queue).await.map(|_| Vec::new())
            }
            fetched => fetched,
        }
    }

    async fn long_poll(&self, outlook: &Outlook, time: Duration, room: Fetch) -> Result<Deliveries> {
        let interrupted = pin!(self.interrupt.notified());
        let blocked = outlook.block(&self.queue, &self.listener, time);
        let polling = pin!(async { join(blocked, self.read(&self.blocking_queue, room)).await.1 });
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
        let outlook = self.state().outlook.take();
        // Without an outlook, the fetch has only created the group.
        let Some(outlook) = outlook else { return SystemClock.sleep(POLL_INTERVAL).await };
        let before = self.state().last_delivered.replace(outlook.last_delivered().to_owned());
        let has_traffic = before.is_some_and(|entry| entry != outlook.last_delivered());
        if has_traffic && self.may_long_poll(&outlook) {
            self.state().long_poll = Some(outlook);
        } else {
            outlook.wait(&self.queue, &self.listener).await;
        }
    }

    fn may_long_poll(&self, outlook: &Outlook) -> bool {
        // A source that stops must requeue what its long poll takes, and only a keyed queue keeps their places.
        let could_reorder = self.state().is_ordered && self.keys.get().max_per_key.is_none();
        self.is_far()
            && !could_reorder
            && !self.listener.is_blocked()
            && outlook.long_poll_time(&self.queue).is_some()
    }

    pub(super) fn close(&self) {
        self.listener.close();
    }

    /// Tries the kind of queue that the last fetch has found, and then the other one.
    async fn read(&self, queue: &Queue, room: Fetch) -> Result<Deliveries> {
        let was_keyed = self.keys.get().max_per_key.is_some();
        for is_keyed in [was_keyed, !was_keyed] {
            let fetched = if is_keyed {
                self.read_keyed(queue, room).await
            } else {
                self.read_plain(queue, room).await
            };
            if let Some(messages) = fetched? {
                return Ok(messages);
            }
        }
        Ok(Vec::new())
    }

    /// Returns `None` if the queue is plain.
    async fn read_keyed(&self, queue: &Queue, room: Fetch) -> Result<Option<Deliveries>> {
        let mut script = queue.script(&scripts::KEYED_FETCH);
        script.arg(room.max).arg(room.bytes).arg(false).arg(queue.is_owner);
        let fetched: Option<keyed::Fetched> = queue.run("receive", &script).await.map_err(keyed::explain)?;
        self.group.note_limit(fetched.as_ref().map(|(limit, ..)| *limit));
        let Some((limit, has_waiting, entries, leases, outlook)) = fetched else {
            self.keys.set(KeyFacts::default());
            return Ok(None);
        };
        self.keys.set(KeyFacts::of_broker(Some(limit), has_waiting));
        self.state().outlook = outlook.map(|reported| Outlook::new(reported, queue));
        let entries = self.unpack(&entries)?.into_iter().zip(leases);
        Ok(Some(entries.map(|(entry, lease)| self.deliver(entry, false, Some(lease))).collect()))
    }

    /// Returns `None` if the queue is keyed.
    async fn read_plain(&self, queue: &Queue, mut room: Fetch) -> Result<Option<Deliveries>> {
        let direct_size = self.may_read_directly().then_some(direct::MIN_SIZE);
        let fetched = self.run_fetch_script(queue, room, direct_size).await?;
        let Some((is_exclusive, is_quiet, new, retries, outlook, dropped)) = fetched else { return Ok(None) };
        self.state().is_quiet = is_quiet;
        if let Some(dropped) = dropped {
            dropped::report(queue, dropped);
        }

        let mut messages = Vec::new();
        let mut last_size = 0;
        for (index, part) in retries.iter().chain(&new).enumerate() {
            let entries = self.unpack(part)?;
            room = room.minus(entries.len(), part.len());
            last_size = part.len() / entries.len().max(1);
            messages
                .extend(entries.into_iter().map(|entry| self.deliver(entry, index < retries.len(), None)));
        }
        if !new.is_empty()
            && room.max > 0
            && room.bytes > 0
            && direct_size.is_some_and(|size| last_size >= size)
        {
            let entries = self.read_directly(room, last_size).await;
            messages.extend(entries.into_iter().map(|entry| self.deliver(entry, false, None)));
        }

        let last =
            messages.last().filter(|(_, token)| !token.is_retry).map(|(_, token)| token.entry.as_str());
        let outlook = outlook.map(|reported| Outlook::new(reported, queue));
        self.group.advance(is_exclusive, last.or(outlook.as_ref().map(Outlook::last_delivered)));
        self.state().outlook = outlook;
        Ok(Some(messages))
    }

    async fn run_fetch_script(
        &self,
        queue: &Queue,
        room: Fetch,
        direct_size: Option<usize>,
    ) -> Result<Option<Fetched>> {
        let State { is_quiet, starts_with_retries, .. } = *self.state();
        self.state().starts_with_retries = !starts_with_retries;
        let arguments = (room.max, room.bytes, starts_with_retries, queue.is_owner, direct_size);
        if is_quiet
            && let Some(fetched) =
                queue.run("receive", queue.script(&scripts::QUICK_FETCH).arg(arguments)).await?
        {
            return Ok(Some(fetched));
        }
        queue.run("receive", queue.script(&scripts::FETCH).arg(arguments)).await
    }

    /// Returns false after an empty fetch, so that a lone message waits for no further round trip.
    fn may_read_directly(&self) -> bool {
        let State { is_busy, direct_paused_until, .. } = *self.state();
        is_busy && direct_paused_until.is_none_or(|end| end <= SystemClock.now()) && !self.is_far()
    }

    async fn read_directly(&self, room: Fetch, size: usize) -> Vec<Entry> {
        let mut entries = Vec::new();
        // If this fetch is slow, the engine starts another. That one must use scripts, or it would reset our `WATCH`.
        self.state().direct_paused_until = Some(after(SystemClock.now(), DIRECT_PAUSE));
        match direct::read(&self.queue, room, size, &mut entries).await {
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
