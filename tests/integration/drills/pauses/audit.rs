//! Compares the ledger with the broker. It knows the names of no objects but a queue and its dead-letter queue.

use std::collections::BTreeSet;
use std::time::Duration;

use windlass::ErrorKind;
use windlass::clock::{Clock, SystemClock};

use crate::drill::{Drill, PATIENCE};
use crate::service::{Fate, Job};
use crate::site::{STATISTICS_AGE, name_of};
use crate::support::bounded;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Messages count as lost if the broker is empty for this long, and no handler runs.
const SILENCE: Duration = STATISTICS_AGE.saturating_mul(3);

/// The time that windlass has to remove the last object of a deleted queue.
const CLEANUP: Duration = Duration::from_secs(60);

impl Drill {
    /// Waits until each confirmed message of a batch has met its fate, or none of the others can still arrive.
    pub(crate) async fn account_for(&mut self, batch: usize) {
        let start = SystemClock.now();
        let (mut last_sign, mut calls) = (start, 0);
        let (missing, held) = loop {
            let (missing, held) = (self.missing(batch).await.len(), self.held().await);
            let (now, earlier_calls) =
                (SystemClock.now(), std::mem::replace(&mut calls, self.ledger().calls));
            if !held.is_empty() || calls > earlier_calls {
                last_sign = now;
            }
            if missing == 0 || now > last_sign + SILENCE || now > start + PATIENCE {
                break (missing, held);
            }
            SystemClock.sleep(POLL_INTERVAL).await;
        };
        let (name, confirmed) = (self.batches[batch], self.ledger().confirmed(batch).count());
        self.note(format!("{name}: {} of {confirmed} have arrived", confirmed - missing));
        if missing > 0 && !held.is_empty() {
            let queues = Vec::from_iter(held.iter().map(|(queue, count)| format!("{queue}: {count:?}")));
            self.fail(format!(
                "{name}: after {PATIENCE:?}, messages are stuck in queues: {}",
                some_of(&queues)
            ));
        }
    }

    /// Returns the confirmed messages of a batch that were not handled, or are no dead letters, as their fate demands.
    async fn missing(&self, batch: usize) -> Vec<Job> {
        let mut missing = {
            let ledger = self.ledger();
            let unhandled = ledger.confirmed(batch).filter(|entry| entry.handled_at.is_none());
            Vec::from_iter(unhandled.map(|entry| entry.job.clone()))
        };
        let rejected = missing.iter().filter(|job| job.fate == Fate::DeadLetter);
        let queues = BTreeSet::from_iter(rejected.map(|job| format!("{}.dlq", job.queue)));
        if queues.is_empty() {
            return missing;
        }
        let broker = windlass::open(&self.site.url(0)).await.unwrap();
        for queue in queues {
            let letters = match bounded("list dead letters", broker.browse(&queue, 1_000)).await {
                Ok(letters) => letters,
                Err(error) if error.is_transient() || error.kind() == ErrorKind::NotFound => continue,
                Err(error) => panic!("{error}"),
            };
            let jobs = Vec::from_iter(letters.iter().map(|letter| letter.payload::<Job>().unwrap()));
            missing.retain(|job| !jobs.contains(job));
        }
        broker.close().await.unwrap();
        missing
    }

    /// Returns the queues that may have a message which is still on its way, with their counts if the broker knows them.
    async fn held(&self) -> Vec<(String, Option<u64>)> {
        let mut queues = self.site.queues().await;
        queues.retain(|queue| {
            let name = name_of(queue);
            queue["messages"] != 0 && !name.ends_with(".dlq") && !self.is_of_deleted_queue(name)
        });
        queues.iter().map(|queue| (name_of(queue).to_owned(), queue["messages"].as_u64())).collect()
    }

    fn is_of_deleted_queue(&self, name: &str) -> bool {
        self.deleted.iter().any(|queue| name.contains(queue))
    }

    /// Checks that no queue or exchange has the name of a deleted queue in its own.
    pub(crate) async fn expect_no_leftovers(&mut self) {
        let end = SystemClock.now() + CLEANUP;
        loop {
            let queues = self.site.queues().await.iter().map(|queue| name_of(queue).to_owned()).collect();
            let [queues, exchanges] = [queues, self.site.exchanges().await].map(|names: Vec<_>| {
                Vec::from_iter(names.into_iter().filter(|name| self.is_of_deleted_queue(name)))
            });
            let deleted = self.deleted.len();
            if queues.is_empty() && exchanges.is_empty() {
                return self.note(format!("{deleted} deletions have left nothing behind"));
            }
            if SystemClock.now() > end {
                let (queues, exchanges) = (some_of(&queues), some_of(&exchanges));
                return self
                    .fail(format!("{deleted} deletions have left queues: {queues}; exchanges: {exchanges}"));
            }
            SystemClock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks that each queue which the broker has failed to start was created again. If one stays missing for five minutes,
    /// its node can stop all at-least-once dead-lettering.
    async fn expect_creations_finished(&mut self) {
        let (mut failed, end) = (self.site.failed_creations(), SystemClock.now() + CLEANUP);
        failed.retain(|queue| !self.is_of_deleted_queue(queue));
        loop {
            let queues = self.site.queues().await;
            let missing = failed.iter().filter(|name| queues.iter().all(|queue| name_of(queue) != *name));
            let missing = Vec::from_iter(missing.cloned());
            if missing.is_empty() {
                return self.note(format!("{} queues were created again after a failure", failed.len()));
            }
            if SystemClock.now() > end {
                return self.fail(format!("failed creations were not repeated: {}", some_of(&missing)));
            }
            SystemClock.sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks the whole run, and prints its figures.
    pub(crate) async fn audit(&mut self) {
        self.print_warnings();
        let errors = Vec::from_iter(self.ledger().errors.iter().cloned());
        if !errors.is_empty() {
            self.fail(format!("permanent errors: {}", some_of(&errors)));
        }
        if !self.site.is_running().await {
            return self.fail("the virtual host does not start, so none of its messages can be read".into());
        }
        self.expect_creations_finished().await;
        let (mut confirmed, mut absent) = (0, 0);
        for (batch, name) in self.batches.clone().into_iter().enumerate() {
            let (missing, all) = (self.missing(batch).await, self.ledger().confirmed(batch).count());
            if !missing.is_empty() {
                let queues = Vec::from_iter(BTreeSet::from_iter(missing.iter().map(|job| job.queue.clone())));
                self.fail(format!(
                    "{name}: {} of {all} have not arrived, for queues: {}",
                    missing.len(),
                    some_of(&queues)
                ));
            }
            confirmed += all;
            absent += missing.len();
        }
        // The broker may also hold duplicates, so more can be lost, but not fewer.
        let stuck =
            absent.min(self.held().await.iter().filter_map(|(_, count)| *count).sum::<u64>() as usize);
        let quorum = self.site.queues().await.iter().filter(|queue| queue["type"] == "quorum").count();
        let (lost, exchanges) = (absent - stuck, self.site.exchanges().await.len());
        self.note(format!(
            "RESULT: {lost} lost and {stuck} stuck of {confirmed}; {quorum} quorum queues, {exchanges} exchanges"
        ));
    }
}

/// Returns the number of some texts, and the first few.
fn some_of(texts: &[String]) -> String {
    format!("{} {:?}", texts.len(), &texts[..texts.len().min(6)])
}
