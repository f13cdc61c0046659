//! Deletes the dead letters that exceed the limits of age and number.
//!
//! A driver supplies one bounded deletion. [`Trimmer`] decides when it runs, and reports the results.

#[cfg(test)]
mod tests;

use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, Either, select};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::Retention;
use crate::clock::{Clock, SystemClock, after, within};
use crate::codec::queue::is_dead_letter_queue;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

const LOG: &str = "windlass::dead_letters";

/// The number of dead letters that one call deletes at most.
const BATCH: u32 = 1_000;

/// The shortest pause between two trims, so that one trim serves many dead letters of a flood.
const GAP: Duration = Duration::from_millis(100);

/// The pause after a failed trim.
const RETRY_GAP: Duration = Duration::from_secs(5);

/// The timeout for one batch.
const BATCH_LIMIT: Duration = Duration::from_secs(30);

/// The time for which a closing source waits for its last trim.
const CLOSE_LIMIT: Duration = Duration::from_secs(1);

/// The shortest time between two warnings of one kind.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A request to delete at most `batch` dead letters, the oldest first. Those in flight must stay.
#[derive(Clone, Copy)]
pub(crate) struct Trim {
    pub(crate) limits: Retention,
    pub(crate) batch: u32,
}

/// The numbers of deleted dead letters. One that exceeds both limits counts as too old.
#[derive(Clone, Copy, Default)]
pub(crate) struct Trimmed {
    pub(crate) too_old: u64,
    pub(crate) too_many: u64,
}

impl Trimmed {
    fn total(self) -> u64 {
        self.too_old.saturating_add(self.too_many)
    }
}

type Delete = Box<dyn Fn(Trim) -> BoxFuture<'static, Result<Trimmed>> + Send + Sync>;

/// Trims the dead-letter queue of one source, in a task that ends with this value. The default does nothing.
#[derive(Default)]
pub(crate) struct Trimmer {
    signals: Arc<Signals>,
    task: Mutex<Option<AbortOnDropHandle<()>>>,
}

#[derive(Default)]
struct Signals {
    wanted: Notify,
    closing: CancellationToken,
}

impl Trimmer {
    /// Prepares to trim `dead_letters` for a source of `queue`. A full batch makes it call `delete` again at once.
    ///
    /// A source that reads dead letters never trims, because a redrive must not delete what it is about to save.
    pub(crate) fn new<F: Future<Output = Result<Trimmed>> + Send + 'static>(
        limits: Retention,
        queue: &str,
        dead_letters: &str,
        delete: impl Fn(Trim) -> F + Send + Sync + 'static,
    ) -> Self {
        if limits.is_unlimited() || queue == dead_letters || is_dead_letter_queue(queue) {
            return Self::default();
        }
        // On Redis, the name of a group can follow.
        if !is_dead_letter_queue(dead_letters) && !dead_letters.contains(".dlq@") {
            tracing::warn!(
                target: LOG, queue = dead_letters,
                "`dead_letter_max_age_days` and `dead_letter_max_messages` are ignored, because they apply only \
                 to queues whose names end with `.dlq`; this dead-letter queue can grow without limit",
            );
            return Self::default();
        }
        let signals = Arc::<Signals>::default();
        let task = Task {
            limits,
            delete: Box::new(move |request| Box::pin(delete(request))),
            report: Report::new(dead_letters),
        };
        let task = AbortOnDropHandle::new(tokio::spawn(task.run(Arc::clone(&signals))));
        Self { signals, task: Mutex::new(Some(task)) }
    }

    /// Asks for a trim, and returns at once. Call it after each successful check, and after storing dead letters.
    pub(crate) fn wake(&self) {
        self.signals.wanted.notify_one();
    }

    /// Completes the trim that was asked for, within a second. Call it before the connection closes.
    pub(crate) async fn close(&self) {
        self.signals.closing.cancel();
        let Some(task) = self.task.lock().take() else { return };
        // After the timeout, the next source of the queue deletes the rest.
        if let Some(Err(error)) = within(&SystemClock, CLOSE_LIMIT, task).await {
            tracing::warn!(
                target: LOG, error = %Escaped(&error),
                "failed to finish deleting old dead letters at shutdown; no action is needed, because the \
                 next consumer of the queue will delete the rest"
            );
        }
    }
}

struct Task {
    limits: Retention,
    delete: Delete,
    report: Report,
}

impl Task {
    async fn run(mut self, signals: Arc<Signals>) {
        let Signals { wanted, closing } = &*signals;
        // `select` prefers its first future, so a trim that is wanted still runs while the source closes.
        while let Either::Left(_) = select(pin!(wanted.notified()), pin!(closing.cancelled())).await {
            let pause = match self.trim().await {
                Ok(pause) => pause,
                Err(error) => {
                    self.report.failed(&error);
                    if closing.is_cancelled() {
                        return;
                    }
                    wanted.notify_one();
                    RETRY_GAP
                }
            };
            closing.run_until_cancelled(SystemClock.sleep(pause)).await;
        }
    }

    /// Deletes batches until one is not full. Returns the pause before the next trim.
    async fn trim(&mut self) -> Result<Duration> {
        loop {
            let start = SystemClock.now();
            let deleting = (self.delete)(Trim { limits: self.limits, batch: BATCH });
            let trimmed = within(&SystemClock, BATCH_LIMIT, deleting).await;
            let trimmed = trimmed.ok_or_else(|| Error::new(ErrorKind::Timeout, "trim dead letters"))??;
            self.report.deleted(trimmed);
            if trimmed.total() < u64::from(BATCH) {
                // Counting a long queue is slow in SQL. This pause keeps it to a tenth of the time.
                let took = SystemClock.now().saturating_duration_since(start);
                return Ok((took * 9).clamp(GAP, RETRY_GAP));
            }
            tokio::task::yield_now().await;
        }
    }
}

/// The warnings of one source. Each deleted dead letter is counted in exactly one of them.
struct Report {
    queue: String,
    unreported: Trimmed,
    next_deletion: Instant,
    next_failure: Instant,
}

impl Report {
    fn new(queue: &str) -> Self {
        let now = SystemClock.now();
        Self {
            queue: queue.to_owned(),
            unreported: Trimmed::default(),
            next_deletion: now,
            next_failure: now,
        }
    }

    fn deleted(&mut self, trimmed: Trimmed) {
        self.unreported.too_old += trimmed.too_old;
        self.unreported.too_many += trimmed.too_many;
        if self.unreported.total() > 0 && is_due(&mut self.next_deletion) {
            self.flush();
        }
    }

    fn flush(&mut self) {
        let causes = match take(&mut self.unreported) {
            Trimmed { too_old: 0, too_many: 0 } => return,
            Trimmed { too_old, too_many: 0 } => format!("{too_old} exceeded `dead_letter_max_age_days`"),
            Trimmed { too_old: 0, too_many } => {
                format!("the oldest {too_many} exceeded `dead_letter_max_messages`")
            }
            Trimmed { too_old, too_many } => format!(
                "{too_old} exceeded `dead_letter_max_age_days`, and {too_many} exceeded `dead_letter_max_messages`"
            ),
        };
        tracing::warn!(
            target: LOG, queue = self.queue,
            "permanently deleted dead letters ({causes}); to avoid losing more, redrive dead letters sooner, or \
             raise the limit",
            causes = Escaped(&causes),
        );
    }

    fn failed(&mut self, error: &Error) {
        if is_due(&mut self.next_failure) {
            tracing::warn!(
                target: LOG, queue = self.queue, error = %Escaped(Chain(error)),
                "failed to delete the dead letters that exceed the retention limits, so the dead-letter \
                 queue may keep growing; retrying"
            );
        }
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        self.flush();
    }
}

/// Returns true if a warning may be logged now, and then sets the time of the next one.
fn is_due(next: &mut Instant) -> bool {
    let now = SystemClock.now();
    let is_due = now >= *next;
    if is_due {
        *next = after(now, WARNING_INTERVAL);
    }
    is_due
}
