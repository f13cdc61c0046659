//! Runs work on the thread that owns the file, and waits for its result within a time limit.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::errors::{Failure, Outcome};
use super::worker::{Access, Jobs, Ticket, Work};
use super::options::{LOCK_LIMIT, Options};
use super::queues;
use super::thread::WorkerThread;
use super::transaction::Transaction;
use crate::clock::{Clock, SystemClock, after, within};
use crate::drivers::shared::exclusive::revival::LiveOwners;
use crate::error::{Error, Result};



/// The time limit for the calls of a source. The engine gives up after 10 s, and would not know the cause.
const SOURCE_LIMIT: Duration = Duration::from_secs(8);

/// A call, without its work.
#[derive(Clone, Copy)]
pub(super) struct Call {
    pub(super) operation: &'static str,
    pub(super) access: Access,
    /// The time for which it waits while nothing is committed.
    pub(super) limit: Duration,
}

impl Call {
    pub(super) const fn new(operation: &'static str, access: Access) -> Self {
        Self { operation, access, limit: LOCK_LIMIT }
    }

    pub(super) const fn of_source(operation: &'static str, access: Access) -> Self {
        Self { operation, access, limit: SOURCE_LIMIT }
    }
}

/// The owner of the worker, which ends when this is closed or dropped.
pub(super) struct Database {
    pub(super) jobs: Arc<Jobs>,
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

    pub(super) async fn try_run<T: Send + 'static>(
        &self,
        Call { access, limit, .. }: Call,
        mut work: impl FnMut(&mut Transaction<'_>) -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        let may_revive = matches!(access, Access::Write | Access::Durable) && !self.owners.is_empty();
        let owners = may_revive.then(|| Arc::clone(&self.owners));
        let work = move |transaction: &mut Transaction<'_>| {
            // No publish, fetch, renewal or sweep may take a queue of this broker's own sources for expired.
            if let Some(owners) = &owners {
                queues::revive(transaction, owners)?;
            }
            work(transaction)
        };
        let (reply, mut result) = oneshot::channel();
        let work = Box::new(Replying { work, output: None, reply });
        let ticket = self.jobs.push(access, work).ok_or(Failure::Closed)?;
        let mut waiting = Waiting { jobs: &self.jobs, ticket: Some(ticket) };
        let (mut left, mut has_started) = (limit, false);
        loop {
            if let Some(result) = within(&SystemClock, left, &mut result).await {
                waiting.ticket = None;
                return result.map_or(Err(Failure::Closed), |(outcome, _)| outcome);
            }
            // The limit counts from the last commit, so a burst does not exceed it.
            let end = self.jobs.committed_at().map(|at| after(at, limit));
            left = end.map_or(Duration::ZERO, |end| end.saturating_duration_since(SystemClock.now()));
            if !left.is_zero() {
                continue;
            }
            if self.jobs.withdraw(ticket) {
                return Err(Failure::Locked(limit));
            }
            if std::mem::replace(&mut has_started, true) {
                return Err(Failure::Hanging(limit));
            }
            left = limit;
        }
    }

    /// Waits until the worker has done its jobs, and has closed the file.
    pub(super) async fn close(&self) {
        self.worker.stop().await;
    }
}

/// A caller whose job may not have started.
struct Waiting<'a> {
    jobs: &'a Jobs,
    ticket: Option<Ticket>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.jobs.withdraw(ticket);
        }
    }
}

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
