//! A planned change of a live queue, and its run.

use std::fmt;
use std::future::pending;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};

use super::WaitingMessages;
use super::whole_queue::Census;
use crate::broker::backend::{Change, Count, StorageKey, WaitQueue};
use crate::codec::queue::origin_of;
use crate::error::Result;
use crate::precompiled::Precompiled;
use crate::tools::failure::Attempt;
use crate::tools::scope::Scope;

/// The number of messages that one request changes.
const BATCH: usize = 1_000;

/// A change of a live queue that has counted its messages, and has changed nothing yet.
///
/// ```
/// # async fn empty(broker: &windlass::Broker, ask: impl Fn(String) -> bool) -> windlass::Result<()> {
/// use windlass::live::Plan;
///
/// let repair = Plan::empty_queue(broker, "orders", &Default::default()).await?;
/// if ask(format!("Delete {} messages? {}", repair.total(), repair.caveats().join("; "))) {
///     repair.run().await?;
/// }
/// # Ok(())
/// # }
/// ```
#[must_use = "a repair changes nothing until it runs"]
pub struct Plan {
    pub(super) messages: WaitingMessages,
    pub(super) work: Work,
    pub(super) count: u64,
    pub(super) caveats: Vec<String>,
    /// `count` with its accuracy.
    pub(super) total: Count,
    pub(super) reports_estimate: bool,
    pub(super) scope: Scope,
    pub(super) stop: Shared<BoxFuture<'static, ()>>,
    pub(super) on_progress: Box<dyn Fn(u64) + Send + Sync>,
}

pub(super) enum Work {
    Change(Change, Vec<StorageKey>),
    /// Empties these wait queues and the queue with a command of the broker.
    Purge(Vec<WaitQueue>),
    /// Has the content that was confirmed, if any.
    DeleteQueue(Option<Census>),
}

impl Plan {
    pub(super) fn new(
        messages: WaitingMessages,
        count: u64,
        work: Work,
        caveats: impl IntoIterator<Item = String>,
    ) -> Self {
        let of_letters = origin_of(&messages.queue).map(|origin| {
            format!(
                "this queue holds the dead letters of \"{origin}\"; the command does not \
                affect \"{origin}\" itself"
            )
        });
        let deletes_some = count > 0 && matches!(work, Work::Change(Change::Delete, _));
        let of_removal = messages.broker.live_facts().removal_caveat.filter(|_| deletes_some).map(Into::into);
        let caveats = of_letters.into_iter().chain(caveats).chain(of_removal).collect();
        Self {
            messages,
            work,
            count,
            caveats,
            total: Count::Exact(count),
            reports_estimate: false,
            scope: Scope::default(),
            stop: pending().boxed().shared(),
            on_progress: Box::new(|_| {}),
        }
    }

    /// Returns the number of messages that the repair has found. Only [emptying](Self::empty_queue) a queue on RabbitMQ or SQS,
    /// and [deleting](Self::delete_queue) one whose [total](Self::total) is not exact, can affect more.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the number of messages that the repair affects, with its accuracy. Show this one in a question.
    pub fn total(&self) -> Count {
        self.total
    }

    /// Returns a sentence for each thing that may surprise, such as messages that stay. Show them before a confirmation.
    pub fn caveats(&self) -> Vec<String> {
        self.caveats.clone()
    }

    /// Returns the filters and the first messages, for a confirmation.
    #[doc(hidden)]
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// Returns true if the broker can only estimate the number that [`run`](Self::run) returns.
    #[doc(hidden)]
    pub fn reports_estimate(&self) -> bool {
        self.reports_estimate
    }

    /// Ends the run early when `stop` completes. Dropping the future of the run is safe, too.
    pub fn until(self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { stop: stop.boxed().shared(), ..self }
    }

    /// Sets a function that receives the number of changed messages, after each batch.
    pub fn on_progress(self, observe: impl Fn(u64) + Send + Sync + 'static) -> Self {
        Self { on_progress: Box::new(observe), ..self }
    }

    /// Carries out the repair, and returns the number of changed messages.
    ///
    /// The number is below the [count](Self::count) if consumers have taken messages meanwhile, or the run was stopped.
    /// It is an estimate on SQS, and for a deleted queue whose [total](Self::total) is not exact.
    ///
    /// # Errors
    ///
    /// The first error of the broker, which says if the outcome is unknown. Earlier changes stay, so plan the repair again
    /// to continue.
    pub async fn run(self) -> Result<u64> {
        self.run_boxed().await
    }

    #[inline(never)]
    fn run_boxed(self) -> Precompiled<'static, Result<u64>> {
        Box::pin(async move {
            let mut done = 0;
            let result = match &self.work {
                Work::Change(change, keys) => self.change(*change, keys, &mut done).await,
                Work::Purge(wait_queues) => self.messages.purge(wait_queues, &mut done).await,
                Work::DeleteQueue(confirmed) => return self.messages.delete_queue(*confirmed).await,
            };
            (self.on_progress)(done);
            result.map(|()| done).map_err(|error| self.attempt().explain(error, done))
        })
    }

    async fn change(&self, change: Change, keys: &[StorageKey], done: &mut u64) -> Result<()> {
        let WaitingMessages { broker, queue, options, .. } = &self.messages;
        let view = broker.view(queue, options)?;
        for batch in keys.chunks(BATCH) {
            if self.stop.clone().now_or_never().is_some() {
                break;
            }
            *done +=
                broker.call("change messages", |backend| backend.tools().change(view, change, batch)).await?;
            (self.on_progress)(*done);
        }
        Ok(())
    }

    fn attempt(&self) -> Attempt {
        let (operation, participle) = match self.work {
            Work::Change(Change::RunNow, _) => ("run messages now", "made ready"),
            _ => ("delete messages", "deleted"),
        };
        Attempt { operation, things: "messages", participle, copies: false }
    }
}

impl fmt::Debug for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Plan")
            .field("queue", &self.messages.queue)
            .field("count", &self.count)
            .finish_non_exhaustive()
    }
}
