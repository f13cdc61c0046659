//! Checks the priority of a message against its queue before it is published, and caches what it knows about each
//! queue.
//!
//! RabbitMQ silently ignores a priority for which a queue has no level (see `facts/priorities.rs`). And a priority
//! would reorder a *keyed* queue, which keeps the order of each message key (see `facts/keyed.rs`). So the guard needs
//! an *inspection*, in which a driver asks the broker for the type and the arguments of the queue. That takes several
//! round trips, so the result is cached.
//!
//! A cached inspection may let a message pass, but only a fresh one may refuse it. So a publish works as soon as
//! someone has repaired the queue.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::published_priority;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::rabbitmq::facts::keyed::{check_priority, without_overtaking};
use crate::drivers::rabbitmq::facts::priorities::{Levels, demanded_priority};
use crate::drivers::shared::connecting::dialer::Dialer;
use crate::drivers::shared::publishing::gate::{Gate, OnOutage, Route};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{Message, is_reply_address};

/// The time after which a queue is inspected again. Nothing tells a publisher that another program has replaced it.
const TRUSTED_FOR: Duration = Duration::from_mins(1);

/// That time for a queue that [is hidden](PriorityFacts::is_hidden). It is longer, because each inspection of such a
/// queue puts errors into the broker's log.
const HIDDEN_TRUSTED_FOR: Duration = Duration::from_hours(1);

/// What a driver has found out about the order of a queue.
pub(crate) trait PriorityFacts: Send + Sync {
    /// Returns `None` if the broker does not reveal them to this user. Any priority then passes, unless the queue is
    /// keyed.
    fn levels(&self) -> Option<Levels>;

    fn is_keyed(&self) -> bool;

    /// Returns true if the broker refuses a part of each inspection, and logs that.
    fn is_hidden(&self) -> bool;
}

/// Remembers the queues to which this process has published a priority.
pub(crate) struct PriorityGuard<S> {
    /// Counts the lost connections.
    dialer: Arc<Dialer>,
    /// Makes the messages for one queue wait in line while the first one inspects it. So they share that inspection,
    /// and keep their order.
    gate: Gate,
    inspections: Mutex<HashMap<String, Arc<Inspection<S>>>>,
}

struct Inspection<S> {
    found: Arc<S>,
    ended_at: Instant,
    /// The number of connections that had been lost at its start. The broker may have been upgraded or wiped since.
    losses: u64,
}

impl<S: PriorityFacts> Inspection<S> {
    fn is_current(&self, losses: u64) -> bool {
        let time = if self.found.is_hidden() { HIDDEN_TRUSTED_FOR } else { TRUSTED_FOR };
        self.losses == losses && SystemClock.now() < after(self.ended_at, time)
    }

    fn check(&self, queue: &str, message: &Message) -> Result<()> {
        check_priority(queue, message, || self.found.is_keyed())?;
        self.found.levels().map_or(Ok(()), |levels| levels.check(queue, message))
    }
}

/// Returns true if the queue decides whether or how this message is published. That needs a priority, and one of two
/// reasons: the queue may have to refuse it (`demanded_priority`), or the message has a key, so that a keyed queue must
/// get it without the priority. A reply address is no queue, and cannot be inspected.
pub(crate) fn needs_guard(queue: &str, message: &Message) -> bool {
    published_priority(message).is_some()
        && (demanded_priority(message).is_some() || message.key().is_some())
        && !is_reply_address(queue)
}

impl<S: PriorityFacts> PriorityGuard<S> {
    pub(crate) fn new(dialer: Arc<Dialer>) -> Self {
        Self { dialer, gate: Gate::default(), inspections: Mutex::default() }
    }

    /// Calls `send`, unless the queue would not honour the priority of the message.
    ///
    /// `inspect` gets its last result for the queue. It is repeated during an outage, for up to `limit`. The next
    /// message in line follows right after the first poll of the future from `send`.
    pub(crate) async fn publish<T, L: Future<Output = Result<S>>, F: Future<Output = Result<T>>>(
        &self,
        queue: &str,
        message: Message,
        limit: Duration,
        inspect: impl Fn(Option<Arc<S>>) -> L,
        send: impl FnOnce(Message) -> F,
    ) -> Result<T> {
        let arrival = self.gate.arrive();
        // Returns the cached inspection if it may decide: it has ended since this message arrived, or it accepts the
        // message. An older one must not refuse, because the user may just have repaired the queue.
        let usable = || {
            self.last_inspection(queue).filter(|last| {
                last.is_current(self.dialer.lost_connections())
                    && (arrival.time <= last.ended_at || last.check(queue, &message).is_ok())
            })
        };
        let prepare = || async {
            match usable() {
                Some(last) => Ok(last),
                None => self.refresh(queue, &inspect).await,
            }
        };
        // The gate was made for reconnects. Here, "connected" means that no inspection is needed, and `prepare`
        // inspects.
        let route = Route { line: queue, is_connected: &|| usable().is_some(), on_outage: OnOutage::Wait };
        let (last, turn) = self.gate.pass(arrival, after(arrival.time, limit), route, prepare).await?;
        last.check(queue, &message)?;
        let message =
            if last.found.is_keyed() { without_overtaking(message.clone()) } else { message.clone() };
        turn.send(pin!(send(message))).await
    }

    /// Makes the next message inspect a queue that this process has changed.
    pub(crate) fn forget(&self, queue: &str) {
        self.inspections.lock().remove(queue);
    }

    fn last_inspection(&self, queue: &str) -> Option<Arc<Inspection<S>>> {
        self.inspections.lock().get(queue).cloned()
    }

    async fn refresh<L: Future<Output = Result<S>>>(
        &self,
        queue: &str,
        inspect: impl Fn(Option<Arc<S>>) -> L,
    ) -> Result<Arc<Inspection<S>>> {
        let losses = self.dialer.lost_connections();
        let previous = self.last_inspection(queue).map(|last| Arc::clone(&last.found));
        let found = inspect(previous).await.map_err(|error| match error.kind() {
            // A missing queue gives the same error as in a publish without a priority. `NotFound` from a connect is
            // about the virtual host, and stays as it is.
            ErrorKind::NotFound if error.operation() != "connect" => {
                Error::new(ErrorKind::Unroutable, "publish").with_context("queue", queue)
            }
            _ => error,
        })?;
        let new = Arc::new(Inspection { found: Arc::new(found), ended_at: SystemClock.now(), losses });
        let mut inspections = self.inspections.lock();
        // Drop outdated entries only when the map is about to grow. That bounds its size, and costs no more than
        // growing does.
        if inspections.len() == inspections.capacity() {
            inspections.retain(|_, last| last.is_current(losses));
        }
        inspections.insert(queue.to_owned(), Arc::clone(&new));
        Ok(new)
    }
}
