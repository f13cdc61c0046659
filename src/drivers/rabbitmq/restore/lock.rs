//! The lock under which a process creates or deletes a queue, its dead-letter queue and its wait queues (see
//! `delay.rs`). It is shared by all processes that use the broker.
//!
//! RabbitMQ makes a new quorum queue visible before it has started it, and deletes it again if the start takes 5 s. In
//! between, the queue accepts further declarations and confirms messages, which are then lost. Only its creator learns
//! the outcome, so all others must wait for the creator. See `start_cluster` in
//! <https://github.com/rabbitmq/rabbitmq-server/blob/v4.3.6/deps/rabbit/src/rabbit_quorum_queue.erl>.
//!
//! A process holds the lock while it is the only consumer of the empty queue `<queue>.wait.lock`. It consumes on the
//! channel that sends its declarations, and the broker ends a channel only after its current command. So the lock
//! outlasts a creation even if its holder is killed or stops waiting. An exclusive queue would end earlier, with its
//! connection.

use std::time::{Duration, Instant};

use super::Via;
use crate::broker::topology::QueueSpec;
use crate::clock::backoff::{Backoff, random_share};
use crate::clock::{Clock, SystemClock, after};
use crate::codec::queue::{LOCK_MARKER, origin_of};
use crate::drivers::rabbitmq::facts::LONGEST_NAME;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

const LOG: &str = "windlass::rabbitmq";

/// The longest wait for another holder.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The pauses between two attempts.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(10)).with_max(Duration::from_millis(500));

/// The time after which the broker deletes a lock queue that has never had a consumer. Auto-delete acts only when a
/// consumer leaves. All processes must agree on this argument, or the broker refuses their declaration.
const EXPIRY: Duration = Duration::from_secs(60);

/// The time for which a dead-letter queue is trusted. An operator may delete it, and another replica then creates it again.
const TRUST_TIME: Duration = Duration::from_secs(60);

/// The result of one attempt to take a lock.
pub(crate) enum Attempt {
    Acquired,
    /// Another process holds it, or has released it just now.
    Taken,
    /// The broker has opened a channel, but the lock has not answered.
    Silent(Error),
    /// The user lacks a permission, the broker is at a limit, or the node of the lock is down.
    Unavailable(Error),
}

/// The I/O that a driver gives to [`acquire`].
pub(crate) trait Locking: Send {
    /// Declares the lock, and consumes it unless another process does. Later commands for `via` use the same channel.
    fn try_lock(&mut self, via: Via, lock: &QueueSpec) -> impl Future<Output = Result<Attempt>> + Send;

    /// Stops consuming the lock, if this process does. So does a failed command, or dropping `self`.
    fn release_lock(&mut self) -> impl Future<Output = ()> + Send;
}

/// Returns the name of the lock that guards a queue. A dead-letter queue shares that of its origin.
pub(crate) fn lock_of(queue: &str) -> String {
    format!("{}{LOCK_MARKER}", origin_of(queue).unwrap_or(queue))
}

/// Returns true if a queue with these settings can be a quorum queue. One without a type can, because its virtual host
/// may have that default. A classic queue needs no lock, because the broker starts it before it makes it visible.
#[cfg(feature = "rabbitmq")]
pub(crate) fn needs_lock(queue: &QueueSpec) -> bool {
    queue.durable && !queue.exclusive && !queue.auto_delete && queue.kind() != Some("classic")
}

/// Waits until no other process creates or deletes `queue`, and takes its lock. Fails after `WAIT_TIMEOUT`.
///
/// `Ok` does not prove that the lock is held. The caller goes on without it if its name is too long, if it is
/// unavailable, or if it is silent twice in a row, because the queue itself may work.
pub(crate) async fn acquire(
    commands: &mut impl Locking,
    via: Via,
    operation: &'static str,
    queue: &str,
) -> Result<()> {
    let name = lock_of(queue);
    if name.len() > LONGEST_NAME {
        return Ok(());
    }
    let lock = QueueSpec::classic(name).auto_delete(true).expires(EXPIRY);
    let seed = uuid::Uuid::new_v4().as_u64_pair().0;
    let (mut attempts, mut was_silent, mut end) = (0, false, None);
    loop {
        let attempt = commands.try_lock(via, &lock).await?;
        let is_silent = matches!(attempt, Attempt::Silent(_));
        match attempt {
            Attempt::Acquired => return Ok(()),
            Attempt::Taken => {}
            // Try once more, because the whole broker may have paused. If it opens another channel, and the lock is
            // silent again, only the node of the lock is gone.
            Attempt::Silent(_) if !was_silent => {}
            Attempt::Silent(error) | Attempt::Unavailable(error) => {
                tracing::debug!(target: LOG, queue, error = %Escaped(Chain(&error)), "cannot lock the queue");
                return Ok(());
            }
        }
        let now = SystemClock.now();
        // The time counts from the end of the first attempt.
        if *end.get_or_insert(after(now, WAIT_TIMEOUT)) <= now {
            return Err(still_locked(operation, queue, &lock));
        }
        (attempts, was_silent) = (attempts + 1, is_silent);
        // Processes that have arrived together must not keep trying together.
        SystemClock.sleep(PAUSES.delay(attempts, seed).mul_f64(0.5 + random_share(attempts, seed))).await;
    }
}

fn still_locked(operation: &'static str, queue: &str, lock: &QueueSpec) -> Error {
    let text = format!(
        "another process has been creating or deleting queue {queue:?} or its wait queues for {WAIT_TIMEOUT:?}; check the \
         load of the broker, and the consumer of queue {:?}",
        lock.name
    );
    Error::new(ErrorKind::Timeout, operation).with_message(text)
}

/// The last time at which a source has seen its dead-letter queue under the lock.
///
/// The default exchange routes to a queue that another replica is still creating, and which may yet vanish. So the
/// confirm of a dead letter does not prove that it is safe, and the source checks the queue before it publishes.
#[derive(Default)]
pub(crate) struct LastSeen(tokio::sync::Mutex<Option<Instant>>);

impl LastSeen {
    /// Runs `check`, unless one has succeeded recently. Concurrent dead letters share a successful check.
    pub(crate) async fn check_if_due(&self, check: impl Future<Output = Result<()>>) -> Result<()> {
        let mut seen = self.0.lock().await;
        if seen.is_none_or(|seen| after(seen, TRUST_TIME) <= SystemClock.now()) {
            check.await?;
            *seen = Some(SystemClock.now());
        }
        Ok(())
    }

    /// Forgets a check from before the time at which the queue was missing. A later one stays: a concurrent dead letter
    /// has created the queue again.
    pub(crate) async fn forget_before(&self, missing_at: Instant) {
        self.0.lock().await.take_if(|seen| *seen <= missing_at);
    }
}

#[cfg(test)]
mod tests {
    use super::{Attempt, Error, ErrorKind, Locking, QueueSpec, Result, Via, acquire};

    /// Answers with its attempts, the last one first, and then with `Taken`.
    struct Script(Vec<Attempt>);

    impl Locking for Script {
        async fn try_lock(&mut self, _: Via, lock: &QueueSpec) -> Result<Attempt> {
            assert_eq!(lock.name, "q.wait.lock");
            Ok(self.0.pop().unwrap_or(Attempt::Taken))
        }

        async fn release_lock(&mut self) {}
    }

    fn silent() -> Attempt {
        Attempt::Silent(Error::new(ErrorKind::Timeout, "test"))
    }

    #[tokio::test(start_paused = true)]
    async fn a_process_waits_for_the_holder_through_pauses_of_the_broker() {
        let mut script = Script(vec![Attempt::Acquired, silent(), Attempt::Taken, silent(), Attempt::Taken]);
        acquire(&mut script, Via::Separate, "test", "q.dlq").await.unwrap();
        assert!(script.0.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_lock_that_stays_taken_is_an_error_and_one_that_stays_silent_is_none() {
        let mut script = Script(vec![silent(), silent()]);
        acquire(&mut script, Via::Separate, "test", "q").await.unwrap();

        let error = acquire(&mut script, Via::Separate, "test", "q").await.unwrap_err();
        assert!(error.is_transient() && error.to_string().contains("q.wait.lock"), "{error}");
    }
}
