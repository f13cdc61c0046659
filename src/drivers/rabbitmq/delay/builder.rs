//! Declares the wait queues, exchanges and bindings of a [`DelayPath`] before a message takes it, and caches the
//! results. A driver adds only its [`Commands`].
//!
//! A *delay path* is the chain of *wait queues* whose TTLs delay a message on the way to its queue. `delay.rs` has the
//! layout. It is declared in *parts*: `Back` is the last exchange with its binding to the queue, `Queue` is a wait
//! queue with its exchanges, and `Link` binds one wait queue behind another. A *temporary* path is one classic wait
//! queue that expires. In place of `Back`, it has `Destination`, which only checks that the queue exists.
//!
//! Whatever lasts is declared under the [lock](lock) of the queue, which all processes share. RabbitMQ confirms
//! messages for a quorum queue that it is still starting, and may then delete it, so nobody may use a wait queue until
//! its creator has succeeded. `delete_queue` takes the same lock, so a look-up under it ensures that nothing is created
//! for a deleted queue. Do not confuse it with the *mutex* of each queue's cache, which is local, and is taken first.
//!
//! A wait queue that the broker has failed to start must be created again, even if no message needs it any more. The
//! failure leaves a dead-letter worker behind. Unless that finds its queue within five minutes, it crashes the
//! supervisor of all such workers on its node: <https://github.com/rabbitmq/rabbitmq-server/issues/16652>. So a wait
//! queue is *unfinished* from the first attempt until the broker has created or refused it, and a task keeps trying.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::delays::Delay;
use super::{DelayPath, Group, Part};
use crate::clock::{Clock, SystemClock, after, within};
use crate::drivers::rabbitmq::restore::lock::{self, Locking};
use crate::drivers::rabbitmq::restore::{Object, Via};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

const LOG: &str = "windlass::rabbitmq";

pub(crate) const DECLARE_WAIT_QUEUE: &str = "declare wait queue";

/// The time for which a refused declaration is not sent again, because the broker logs each one.
const REFUSAL_TIME: Duration = Duration::from_secs(20);

/// The time for which a source that starts or ends waits for the binding of its queue.
const BINDING_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for which a retry waits for its declarations. It must stay below the 10 s after which the engine gives up
/// on a settlement and requeues the message, which would skip its delay.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for which the task tries to create an unfinished wait queue: the five minutes of the dead-letter worker.
const FINISH_TIMEOUT: Duration = Duration::from_secs(300);

/// The pause between two attempts to reach the broker.
const PAUSE: Duration = Duration::from_millis(100);

/// The I/O that a driver gives to the [`DelayPathBuilder`], for the delay paths of one queue.
pub(crate) trait Commands: Locking {
    /// Waits until the queue is restored after a lost connection, which may need its lock.
    fn catch_up(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Returns `NotFound` if the queue is missing, and `AlreadyClaimed` if it is exclusive to another connection.
    fn look_up(&mut self) -> impl Future<Output = Result<()>> + Send;

    fn has_exchange(&mut self, exchange: &str) -> impl Future<Output = Result<bool>> + Send;

    /// Declares objects in their order.
    fn declare(&mut self, via: Via, objects: &[Object]) -> impl Future<Output = Result<()>> + Send;

    fn delete_exchange(&mut self, exchange: &str) -> impl Future<Output = Result<()>> + Send;

    /// Releases the lock and its connection. A connection limit may leave no room for publishing until then.
    fn end(&mut self) -> impl Future<Output = ()> + Send;
}

/// The origin of a message, which decides what happens if the broker cannot declare its delay path just now.
#[derive(Clone, Copy)]
pub(crate) enum Sender {
    /// A call that publishes, which waits for a lost connection for up to this time.
    Publisher(Duration),
    /// A consumer's retry. After at most `RETRY_TIMEOUT`, it gets a transient `Refused`, and then waits in the process
    /// instead of the broker.
    Source,
}

impl Sender {
    /// Returns `None` if a retry that began at `start` cannot wait for `work` any longer.
    async fn wait<T>(self, start: Instant, work: impl Future<Output = T>) -> Option<T> {
        match self {
            Self::Publisher(_) => Some(work.await),
            Self::Source => {
                let left = after(start, RETRY_TIMEOUT).saturating_duration_since(SystemClock.now());
                within(&SystemClock, left, work).await
            }
        }
    }
}

/// Remembers what this process has declared for the delay paths of each queue.
#[derive(Default)]
pub(crate) struct DelayPathBuilder {
    queues: Mutex<HashMap<String, Arc<tokio::sync::Mutex<Declared>>>>,
    /// The wait queues that the broker has neither created nor refused, each with the time at which a message first
    /// needed it.
    unfinished: Mutex<HashMap<Unfinished, Instant>>,
    has_unfinished: Notify,
}

/// A wait queue whose creation has begun.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Unfinished {
    pub(crate) queue: String,
    group: Group,
    delay: Delay,
}

/// The declarations for one queue. Its mutex is held during them, so that concurrent messages share them, and keep
/// their order.
#[derive(Default)]
struct Declared {
    /// The time of each part's last successful declaration.
    at: HashMap<Part, Instant>,
    /// The last error of a part, which is also the result for each call that has begun by the time stored with it. That
    /// is the time of the failure, plus `REFUSAL_TIME` for a refusal.
    failures: HashMap<Part, (Instant, Error)>,
    /// The time until which retries declare nothing, because the broker was too slow for the last one.
    slow_until: Option<Instant>,
}

impl DelayPathBuilder {
    /// Declares the missing parts of a delay path, and calls `publish`. If that finds something missing, someone has
    /// deleted a cached part, so this clears the cache and repeats both once.
    ///
    /// Returns `AlreadyClaimed` for the exclusive queue of another connection, because only its owner can bind it,
    /// unless that has done so with [`claim`](Self::claim).
    pub(crate) async fn send<F: Future<Output = Result<()>>>(
        &self,
        path: &DelayPath<'_>,
        sender: Sender,
        mut commands: impl Commands,
        publish: impl Fn() -> F,
    ) -> Result<()> {
        let mut is_first = true;
        loop {
            let start = SystemClock.now();
            let sent = match self.build_for(sender, path, &mut commands).await {
                Ok(()) => publish().await,
                failed => failed,
            };
            match sent {
                Err(error) if is_missing(&error) && std::mem::take(&mut is_first) => {
                    self.of(path.queue).lock().await.forget_before(start);
                }
                sent => return sent,
            }
        }
    }

    /// Calls `build`, and handles an unreachable or slow broker as the `sender` needs it.
    async fn build_for(
        &self,
        sender: Sender,
        path: &DelayPath<'_>,
        commands: &mut impl Commands,
    ) -> Result<()> {
        let start = SystemClock.now();
        loop {
            let Err(error) = self.build(sender, path, commands).await else { return Ok(()) };
            match (sender, error.kind()) {
                (Sender::Publisher(max_wait), ErrorKind::Disconnected)
                    if SystemClock.now() < after(start, max_wait) =>
                {
                    SystemClock.sleep(PAUSE).await;
                }
                (Sender::Source, _) if is_undecided(&error) => return Err(not_ready(error)),
                _ => return Err(error),
            }
        }
    }

    /// Declares the parts of a path that are not cached, under the mutex of its queue. Returns a cached failure instead
    /// if that is a recent refusal, or has happened while this call waited for the mutex.
    async fn build(&self, sender: Sender, path: &DelayPath<'_>, commands: &mut impl Commands) -> Result<()> {
        let start = SystemClock.now();
        let declared = self.of(path.queue);
        let mut declared = sender.wait(start, declared.lock()).await.ok_or_else(timeout)?;
        let now = SystemClock.now();
        let missing = Vec::from_iter(path.parts().filter(|part| !declared.trusts(*part, now)));
        if missing.is_empty() {
            return Ok(());
        }
        let mut failures = missing.iter().filter_map(|part| declared.failures.get(part));
        if let Some((_, error)) = failures.find(|(end, _)| start <= *end) {
            return Err(error.clone());
        }
        // This comes before the next return, so that the task creates the wait queue even if this retry does not try.
        let begun = self.begin(path, &missing, now);
        if matches!(sender, Sender::Source) && declared.slow_until > Some(now) {
            return Err(timeout());
        }
        // If the time runs out, this future is dropped. The broker may still be creating the queue, which stays
        // unfinished.
        let add = Box::pin(async {
            let added = declared.add(path, &missing, commands).await;
            commands.end().await;
            added
        });
        let Some(added) = sender.wait(start, add).await else {
            declared.slow_until = Some(after(SystemClock.now(), RETRY_TIMEOUT));
            return Err(timeout());
        };
        if !added.as_ref().is_err_and(is_undecided) {
            self.unfinished.lock().retain(|unfinished, _| !begun.contains(unfinished));
        }
        added
    }

    /// Notes the quorum queues among the `missing` parts as unfinished, and returns them.
    fn begin(&self, path: &DelayPath<'_>, missing: &[Part], now: Instant) -> Vec<Unfinished> {
        let mut begun = Vec::new();
        for &part in missing.iter().filter(|_| !path.is_temporary()) {
            if let Part::Queue(group, delay) = part {
                let unfinished = begun.push_mut(Unfinished { queue: path.queue.to_owned(), group, delay });
                self.unfinished.lock().entry(unfinished.clone()).or_insert(now);
                self.has_unfinished.notify_one();
            }
        }
        begun
    }

    /// Waits for wait queues that their messages have not managed to create. A task of the driver
    /// [finishes](Self::finish) them.
    pub(crate) async fn next_unfinished(&self) -> Vec<Unfinished> {
        while self.unfinished.lock().is_empty() {
            self.has_unfinished.notified().await;
        }
        // Each wait queue is unfinished while its message is still declaring it, so give that time to end. This is also
        // the pause between two rounds of the task.
        SystemClock.sleep(RETRY_TIMEOUT).await;
        let (mut unfinished, now) = (self.unfinished.lock(), SystemClock.now());
        unfinished.retain(|_, since| now < after(*since, FINISH_TIMEOUT));
        unfinished.keys().cloned().collect()
    }

    /// Tries to create a wait queue. It stays unfinished unless the broker creates or refuses it.
    pub(crate) async fn finish(&self, unfinished: &Unfinished, mut commands: impl Commands) {
        let &Unfinished { ref queue, group, delay } = unfinished;
        let path =
            DelayPath { queue, group, delay: Duration::from_millis(delay.millis), delays: vec![delay] };
        let built = self.build(Sender::Publisher(Duration::ZERO), &path, &mut commands).await;
        if !built.as_ref().is_err_and(is_undecided) {
            self.unfinished.lock().remove(unfinished);
        }
        if let Err(error) = built {
            tracing::debug!(target: LOG, queue, error = %Escaped(Chain(&error)), "cannot create a wait queue");
        }
    }

    /// Binds a queue to its `back` exchange again. Someone may have deleted and created the queue, which removes the
    /// binding. The wait queues keep their due messages until it is back.
    pub(crate) async fn rebind(queue: &str, mut commands: impl Commands) -> Result<()> {
        let binding = [DelayPath::back_to(queue).back_binding()];
        match with_timeout(commands.declare(Via::Consuming, &binding)).await {
            // The exchange is missing, because no message has waited yet.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            bound => bound,
        }
    }

    /// Lets delayed messages reach the exclusive queue that `Broker::claim` has just created. RabbitMQ lets only the
    /// owning connection bind it, so the owner must do that in advance for all publishers.
    pub(crate) async fn claim(queue: &str, mut commands: impl Commands) -> Result<()> {
        let path = DelayPath::back_to(queue);
        let bind = async {
            commands.declare(Via::Consuming, &path.objects(Part::Back)).await?;
            // Wait queues and publishers of the previous stored format need their own `back` exchange, which is
            // auto-delete. Binding one while the broker deletes it can corrupt the virtual host (see `Part`). So it is
            // bound only if it is new, because nothing deletes it before its first binding.
            if commands.has_exchange(&path.format_7_back()).await? {
                return Ok(());
            }
            commands.declare(Via::Consuming, &path.format_7_back_objects()).await
        };
        with_timeout(bind).await
    }

    /// Undoes [`claim`](Self::claim), before the queue is deleted. Due messages wait for its next owner.
    pub(crate) async fn release_claim(queue: &str, mut commands: impl Commands) -> Result<()> {
        with_timeout(commands.delete_exchange(&DelayPath::back_to(queue).back())).await
    }

    /// Returns the cache of a queue.
    fn of(&self, queue: &str) -> Arc<tokio::sync::Mutex<Declared>> {
        let mut queues = self.queues.lock();
        if let Some(declared) = queues.get(queue) {
            return Arc::clone(declared);
        }
        // Drop idle caches only when the map is about to grow, which costs no more than growing does. Each message
        // renews `Back` or `Destination`, so a cache that trusts neither is idle. One that a call still holds must
        // stay, or two calls would have different mutexes.
        if queues.len() == queues.capacity() {
            let now = SystemClock.now();
            let is_in_use = |found: &Declared| {
                [Part::Back, Part::Destination].iter().any(|part| found.trusts(*part, now))
            };
            queues.retain(|_, declared| {
                Arc::strong_count(declared) > 1 || declared.try_lock().is_ok_and(|found| is_in_use(&found))
            });
        }
        Arc::clone(queues.entry(queue.to_owned()).or_default())
    }
}

impl Declared {
    fn trusts(&self, part: Part, now: Instant) -> bool {
        self.at.get(&part).is_some_and(|at| now < after(*at, part.trusted_for()))
    }

    /// Declares the `missing` parts of a delay path, and notes the result of each. They are in the order of
    /// `DelayPath::parts`. The first step depends on them:
    ///
    /// | path | missing | first step | under the lock |
    /// |---|---|---|---|
    /// | temporary | `Destination`, and perhaps more | look up the queue | no |
    /// | temporary | only its wait queue | none | no |
    /// | lasting | only `Back` | bind the queue again | only if that finds something missing |
    /// | lasting | anything else | look up the queue, and declare `Back` | yes, until the caller calls `end` |
    async fn add(
        &mut self,
        path: &DelayPath<'_>,
        missing: &[Part],
        commands: &mut impl Commands,
    ) -> Result<()> {
        // This must come before the lock, because restoring the queue may need it, too.
        commands.catch_up().await?;
        let creates_quorum_queue =
            !path.is_temporary() && missing.iter().any(|part| matches!(part, Part::Queue(..)));
        // RabbitMQ closes the whole connection if it fails to start a quorum queue, which must not hit the consumers.
        let via = if creates_quorum_queue { Via::Separate } else { Via::Consuming };
        match missing {
            [Part::Destination, ..] => {
                self.note(Part::Destination, find_destination(path, commands).await.map(drop))?
            }
            _ if path.is_temporary() => {}
            [Part::Back] => return self.note(Part::Back, renew_back(path, commands).await),
            // `Back` is declared even if it is cached, because `delete_queue` may have removed it with an earlier queue
            // of this name.
            _ => self.note(Part::Back, lock_and_declare_back(path, via, commands).await)?,
        }
        for &part in missing.iter().filter(|part| !matches!(part, Part::Destination | Part::Back)) {
            self.note(part, commands.declare(via, &path.objects(part)).await)?;
        }
        Ok(())
    }

    /// Remembers the result of a declaration, and returns it.
    fn note(&mut self, part: Part, result: Result<()>) -> Result<()> {
        let now = SystemClock.now();
        self.at.retain(|part, at| now < after(*at, part.trusted_for()));
        self.failures.retain(|_, (end, _)| now <= after(*end, REFUSAL_TIME));
        match &result {
            Ok(()) => {
                self.at.insert(part, now);
            }
            Err(error) => {
                let stands = matches!(error.kind(), ErrorKind::Refused | ErrorKind::AlreadyClaimed);
                self.at.remove(&part);
                self.failures
                    .insert(part, (if stands { after(now, REFUSAL_TIME) } else { now }, error.clone()));
            }
        }
        result
    }

    /// Forgets what was declared before `start`, and keeps what a concurrent call has declared again since.
    fn forget_before(&mut self, start: Instant) {
        self.at.retain(|_, at| start < *at);
        self.failures.retain(|_, (_, error)| !is_missing(error));
    }
}

/// Looks up the queue at the end of the path. Returns false if it is exclusive to another connection, so that this
/// process cannot bind it, and `Unroutable` if it is missing.
async fn find_destination(path: &DelayPath<'_>, commands: &mut impl Commands) -> Result<bool> {
    match commands.look_up().await {
        Err(error) if error.kind() == ErrorKind::AlreadyClaimed => Ok(false),
        // `NotFound` from a connect is about the virtual host, and stays as it is.
        Err(error) if error.kind() == ErrorKind::NotFound && error.operation() != "connect" => {
            Err(Error::new(ErrorKind::Unroutable, "publish").with_context("queue", path.queue))
        }
        found => found.map(|()| true),
    }
}

/// Repeats the binding of the queue to `back`. That needs no lock, because a binding ends with its queue, and so cannot
/// stay behind after `delete_queue`.
async fn renew_back(path: &DelayPath<'_>, commands: &mut impl Commands) -> Result<()> {
    match commands.declare(Via::Consuming, &[path.back_binding()]).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            lock_and_declare_back(path, Via::Consuming, commands).await
        }
        // The exchange exists, so the owner of the queue has claimed it.
        Err(error) if error.kind() == ErrorKind::AlreadyClaimed => Ok(()),
        bound => bound,
    }
}

/// Takes the lock, and leaves it held for the parts that follow. For the exclusive queue of another connection, it only
/// checks that the owner has declared `back`.
async fn lock_and_declare_back(path: &DelayPath<'_>, via: Via, commands: &mut impl Commands) -> Result<()> {
    // A missing queue is not worth a lock and its connection.
    find_destination(path, commands).await?;
    lock::acquire(commands, via, DECLARE_WAIT_QUEUE, path.queue).await?;
    // Look again, because the last holder of the lock may have deleted the queue. An exclusive queue can be bound only
    // on the connection that consumes it.
    if find_destination(path, commands).await? {
        commands.declare(Via::Consuming, &path.objects(Part::Back)).await
    } else if commands.has_exchange(&path.back()).await? {
        Ok(())
    } else {
        let text = "the queue is exclusive to another connection";
        Err(Error::new(ErrorKind::AlreadyClaimed, "publish").with_message(text))
    }
}

async fn with_timeout(commands: impl Future<Output = Result<()>>) -> Result<()> {
    within(&SystemClock, BINDING_TIMEOUT, commands).await.unwrap_or_else(|| Err(timeout()))
}

fn timeout() -> Error {
    Error::new(ErrorKind::Timeout, DECLARE_WAIT_QUEUE)
}

/// Returns true if the broker has not answered, or has closed the connection, as it does if it fails to start a queue.
fn is_undecided(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout)
}

fn is_missing(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unroutable | ErrorKind::NotFound)
}

fn not_ready(cause: Error) -> Error {
    let text = "the broker is slow to create the wait queue; if this goes on, check its load and its log";
    Error::new(ErrorKind::Refused, DECLARE_WAIT_QUEUE).with_message(text).with_source(cause)
}

#[cfg(test)]
mod tests;
