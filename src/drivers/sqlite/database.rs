//! The async handle to the worker thread, which owns the file: sends it work, and waits for the result within a
//! timeout.
//!
//! Work is a closure that gets a [`Transaction`]. It can run more than once, because a shared transaction is rolled
//! back if another job fails. If it returns [`Failure::Rejected`], the transaction goes on, so it must not have changed
//! anything.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::errors::{Failure, Outcome};
use super::options::{LOCK_TIMEOUT, Options};
use super::thread::WorkerThread;
use super::transaction::{Access, Transaction};
use super::worker::{JobId, Jobs, Work};
use crate::clock::{Clock, SystemClock, after, within};
use crate::drivers::shared::exclusive::revival::{LiveOwners, warn_of_revival};
use crate::error::{Error, Result};

/// The timeout for the calls of a source. The engine gives up after 10 s, and would not know the cause.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(8);

/// Selects the owners of the exclusive queues that have expired by the time `?1`. Leaves out an `expires_at` of 0, which
/// marks a queue whose deletion has begun.
const EXPIRED_OWNERS: &str =
    "SELECT owner FROM windlass_queues WHERE expires_at BETWEEN 1 AND ?1 AND owner IS NOT NULL";

/// Gives the expired queue `?1` a new lease from the time `?2`.
const REVIVE: &str = "UPDATE windlass_queues SET expires_at = ?2 + lease WHERE name = ?1";

/// The description of a call: its name for errors, the transaction that it needs, and its timeout.
#[derive(Clone, Copy)]
pub(super) struct Call {
    pub(super) operation: &'static str,
    pub(super) access: Access,
    /// The time for which it waits while nothing is committed.
    pub(super) timeout: Duration,
}

impl Call {
    pub(super) const fn new(operation: &'static str, access: Access) -> Self {
        Self { operation, access, timeout: LOCK_TIMEOUT }
    }

    pub(super) const fn for_source(operation: &'static str, access: Access) -> Self {
        Self { operation, access, timeout: SOURCE_TIMEOUT }
    }
}

/// The owner of the worker, which ends when this is closed or dropped.
pub(super) struct Database {
    pub(super) jobs: Arc<Jobs>,
    /// The exclusive queues that the sources of this broker own.
    pub(super) owners: Arc<LiveOwners>,
    path: PathBuf,
    worker: Arc<WorkerThread>,
}

impl Database {
    pub(super) fn start(options: &Options) -> Result<Self> {
        let jobs = Arc::<Jobs>::default();
        let worker = WorkerThread::start(options, Arc::clone(&jobs))?;
        Ok(Self { jobs, owners: Arc::default(), path: options.path.clone(), worker })
    }

    /// Runs `work` in a transaction, which other work may share. The first poll decides its place in the order. Dropping
    /// the future withdraws the work, unless it has started.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        call: Call,
        work: impl FnMut(&mut Transaction<'_>) -> Outcome<T> + Send + 'static,
    ) -> Result<T> {
        self.try_run(call, work).await.map_err(|failure| self.explain(call, failure))
    }

    /// Like [`run`](Self::run), but returns `None` if the file or its tables do not exist yet.
    pub(super) async fn run_if_created<T: Send + 'static>(
        &self,
        call: Call,
        work: impl FnMut(&mut Transaction<'_>) -> Outcome<T> + Send + 'static,
    ) -> Result<Option<T>> {
        match self.try_run(call, work).await {
            Err(failure) if failure.has_no_queues() => Ok(None),
            done => done.map(Some).map_err(|failure| self.explain(call, failure)),
        }
    }

    pub(super) fn explain(&self, call: Call, failure: Failure) -> Error {
        failure.explain(call.operation, &self.path)
    }

    /// Like [`run`](Self::run), but returns the [`Failure`], for a caller that handles some of them.
    pub(super) async fn try_run<T: Send + 'static>(
        &self,
        Call { access, timeout, .. }: Call,
        mut work: impl FnMut(&mut Transaction<'_>) -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        let may_revive = matches!(access, Access::Write | Access::Durable) && !self.owners.is_empty();
        let owners = may_revive.then(|| Arc::clone(&self.owners));
        let work = move |transaction: &mut Transaction<'_>| {
            // An exclusive queue expires if its renewal is late, even if its source is still open. Such queues of this
            // broker are renewed first, so that no publish, fetch, renewal or sweep treats them as deleted.
            if let Some(owners) = &owners {
                revive(transaction, owners)?;
            }
            work(transaction)
        };
        let (reply, mut result) = oneshot::channel();
        let work = Box::new(Replying { work, output: None, reply });
        let id = self.jobs.push(access, work).ok_or(Failure::Closed)?;
        let mut waiting = Waiting { jobs: &self.jobs, id: Some(id) };
        let (mut left, mut has_started) = (timeout, false);
        loop {
            if let Some(result) = within(&SystemClock, left, &mut result).await {
                waiting.id = None;
                return result.map_or(Err(Failure::Closed), |(outcome, _)| outcome);
            }
            // The timeout counts from the last commit, so a burst does not exceed it.
            let end = self.jobs.committed_at().map(|at| after(at, timeout));
            left = end.map_or(Duration::ZERO, |end| end.saturating_duration_since(SystemClock.now()));
            if !left.is_zero() {
                continue;
            }
            if self.jobs.withdraw(id) {
                return Err(Failure::Locked(timeout));
            }
            // The job is running, and cannot be withdrawn. It gets one more timeout.
            if std::mem::replace(&mut has_started, true) {
                return Err(Failure::Hanging(timeout));
            }
            left = timeout;
        }
    }

    /// Waits until the worker has done its jobs, and has closed the file.
    pub(super) async fn close(&self) {
        self.worker.stop().await;
    }
}

/// Withdraws a job that has not started if its caller is dropped.
struct Waiting<'a> {
    jobs: &'a Jobs,
    id: Option<JobId>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.jobs.withdraw(id);
        }
    }
}

/// A closure as a job. It keeps the output until the transaction has ended, so that no uncommitted result is reported.
struct Replying<F, T> {
    work: F,
    output: Option<Outcome<T>>,
    /// Also returns the work, so that the thread that has allocated its message frees it. That avoids a lock of the allocator.
    reply: oneshot::Sender<(Outcome<T>, F)>,
}

impl<T: Send, F: FnMut(&mut Transaction<'_>) -> Outcome<T> + Send> Work for Replying<F, T> {
    fn run(&mut self, transaction: &mut Transaction<'_>) -> Outcome<()> {
        self.output = match (self.work)(transaction) {
            output @ (Ok(_) | Err(Failure::Rejected(_))) => Some(output),
            Err(failure) => return Err(failure),
        };
        Ok(())
    }

    fn finish(self: Box<Self>, outcome: Outcome<()>) {
        let Self { work, output, reply } = *self;
        // The caller may have left.
        let _ = reply.send((outcome.and_then(|()| output.unwrap_or(Err(Failure::Closed))), work));
    }
}

/// Renews the expired queues that still belong to these owners.
fn revive(transaction: &Transaction<'_>, owners: &LiveOwners) -> Outcome<()> {
    let mut select = transaction.prepare(EXPIRED_OWNERS)?;
    let expired: Vec<String> =
        select.query_map([transaction.now], |row| row.get(0))?.collect::<rusqlite::Result<_>>()?;
    for ownership in expired.iter().filter_map(|owner| owners.get(owner)) {
        transaction.execute(REVIVE, (&ownership.queue, transaction.now))?;
        warn_of_revival(&ownership);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{Access, Call, Database, Failure};
    use crate::drivers::sqlite::{fuzz, queues};

    /// A publish can join a transaction that has begun while the file was still in its place.
    #[tokio::test]
    #[cfg_attr(windows, ignore = "an open file cannot be moved")]
    async fn no_work_is_confirmed_if_the_file_moves_during_its_transaction() {
        let folder = std::env::temp_dir().join(format!("windlass-{}", uuid::Uuid::new_v4()));
        fs::create_dir(&folder).unwrap();
        let (path, moved) = (folder.join("queue.db"), folder.join("moved.db"));
        let database =
            Database::start(&fuzz::options(&format!("sqlite://{}", path.display())).unwrap()).unwrap();
        queues::create(&database, "orders").await.unwrap();

        let target = moved.clone();
        let outcome = database.try_run(Call::new("publish", Access::Durable), move |transaction| {
            fs::rename(&path, &target).unwrap();
            transaction.execute("INSERT INTO windlass_queues (name) VALUES ('late')", [])
        });
        let outcome = outcome.await;
        assert!(matches!(outcome, Err(Failure::Moved)), "{outcome:?}");
        database.close().await;

        let count = "SELECT count(*) FROM windlass_queues";
        let found = rusqlite::Connection::open(moved).unwrap().query_row(count, [], |row| row.get(0));
        assert_eq!(found, Ok(2), "the moved file has `orders` and its dead letters, but not the failed work");
        fs::remove_dir_all(folder).unwrap();
    }
}
