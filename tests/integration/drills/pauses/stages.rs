//! The stages in which windlass creates or deletes something on the broker.

use std::ops::Range;
use std::time::Duration;

use windlass::clock::{Clock, SystemClock};

use crate::drill::{Drill, Trouble};
use crate::service::{Fate, Job, Order};
use crate::support::until_at_most;

/// The milliseconds after the start of a stage in which its pause begins.
const MOMENT: Range<u64> = 50..800;

/// What the other replicas do to a queue while the first one deletes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rivals {
    Consumers,
    Publishers,
    /// Publishers whose first call, in which they declare what a delay needs, meets the deletion.
    NewPublishers,
    Both,
}

fn queues() -> Vec<String> {
    (0..40).map(|number| format!("orders-{number:02}")).collect()
}

impl Drill {
    /// Creates the queues one by one on a healthy broker, and starts their consumers in all replicas.
    pub(crate) async fn start_service(&mut self, retry_delay: Option<Duration>) {
        for queue in queues() {
            self.ask(0, Order::Create(vec![queue], Vec::new())).await;
        }
        self.ask_all(Order::Create(queues(), Vec::new())).await;
        self.ask_all(Order::Consume(queues(), retry_delay)).await;
        self.note("the service runs".into());
    }

    /// Sends a delayed message to one queue after the other, so that each gets what this delay needs without any rush.
    pub(crate) async fn warm_up(&mut self, delay: Duration) {
        let (batch, jobs) = self.add_batch("warm-up", Fate::Fails(0), &queues(), 1);
        for job in jobs {
            self.ask(0, Order::PublishAfter(job, delay)).await;
        }
        self.account_for(batch).await;
    }

    /// Each replica creates all queues, and publishes to each as soon as it exists. Then all start their consumers.
    pub(crate) async fn create_queues_at_once(&mut self, trouble: Trouble) {
        let replicas = self.replicas().len();
        let (batch, jobs) = self.add_batch("new queues", Fate::Fails(0), &queues(), 3 * replicas);
        // A replica answers once it is connected.
        self.ask_all(Order::Proceed).await;
        let shares = self.replicas().zip(jobs.chunks(jobs.len() / replicas));
        let orders = Vec::from_iter(
            shares.map(|(replica, jobs)| self.order(replica, Order::Create(queues(), jobs.to_vec()))),
        );
        self.until("a replica creates a queue", |ledger| ledger.creations > 0).await;
        self.strike("new queues", trouble, MOMENT).await;
        self.until_done(&orders).await;
        self.ask_all(Order::Consume(queues(), None)).await;
        self.account_for(batch).await;
    }

    /// Ten messages in each queue fail twice. One trouble follows the first failures, and another the second ones.
    pub(crate) async fn retry(&mut self, troubles: &[Trouble]) {
        self.ask_all(Order::Hold).await;
        let name = if troubles.is_empty() { "later retries" } else { "first retries" };
        let batch = self.publish(name, Fate::Fails(2), 10).await;
        self.order_all(&Order::Proceed);
        for (attempt, trouble) in (1..).zip(troubles) {
            self.until("an attempt fails", |ledger| ledger.failed(batch, attempt) > 0).await;
            self.strike(&format!("retry {attempt}"), *trouble, MOMENT).await;
        }
        self.account_for(batch).await;
    }

    /// Ten messages in each queue become dead letters, after an operator has deleted every other dead-letter queue.
    pub(crate) async fn dead_letter(&mut self, trouble: Trouble) {
        for queue in queues().iter().step_by(2) {
            self.site.delete_queue(&format!("{queue}.dlq")).await;
        }
        self.ask_all(Order::Hold).await;
        let batch = self.publish("first dead letters", Fate::DeadLetter, 10).await;
        self.order_all(&Order::Proceed);
        self.until("a message is rejected", |ledger| ledger.failed(batch, 1) > 0).await;
        self.strike("first dead letters", trouble, MOMENT).await;
        self.account_for(batch).await;
    }

    /// The first replica creates further queues, and deletes them while the others use them.
    pub(crate) async fn delete(&mut self, count: usize, rivals: Rivals, trouble: Option<Trouble>) {
        let numbers = self.deleted.len()..self.deleted.len() + count;
        let queues = Vec::from_iter(numbers.map(|number| format!("exports-{number:03}")));
        self.ask(0, Order::Create(queues.clone(), Vec::new())).await;
        let mut uses = Vec::new();
        for replica in self.replicas().skip(1) {
            if matches!(rivals, Rivals::Consumers | Rivals::Both) {
                uses.push(self.order(replica, Order::KeepStarting(queues.clone())));
            }
            if rivals != Rivals::Consumers {
                uses.push(self.order(replica, Order::KeepPublishing(queues.clone())));
            }
        }
        if rivals != Rivals::NewPublishers {
            self.until("the queues are in use", |ledger| {
                uses.iter().all(|order| ledger.busy.contains(order))
            })
            .await;
        }

        SystemClock.sleep(Duration::from_millis(self.random.u64(..50))).await;
        let deletion = self.order(0, Order::Delete(queues.clone()));
        if let Some(trouble) = trouble {
            self.strike("deletion", trouble, MOMENT).await;
        }
        self.until_done(&[deletion]).await;
        self.order_all(&Order::Leave);
        self.until_done(&uses).await;
        // `delete_queue` keeps the dead letters.
        self.ask(0, Order::Delete(queues.iter().map(|queue| format!("{queue}.dlq")).collect())).await;
        self.deleted.extend(queues);
    }

    /// Restarts the broker gracefully, while 100 messages wait in another queue. Returns false if the virtual host is down.
    pub(crate) async fn restart(&mut self) -> bool {
        let queues = vec!["invoices".to_owned()];
        let (batch, jobs) = self.add_batch("stored across a restart", Fate::Fails(0), &queues, 100);
        self.ask(0, Order::Create(queues.clone(), jobs)).await;
        self.site.restart_not_before(SystemClock.now()).await;
        self.note("the broker has restarted".into());
        // A node starts its virtual hosts before its listeners, but the others can take a moment to see that.
        let is_running = async || self.site.is_running().await.then_some(());
        if until_at_most(Duration::from_secs(20), is_running).await.is_none() {
            return false;
        }
        self.ask(0, Order::Consume(queues, None)).await;
        self.account_for(batch).await;
        true
    }

    /// Publishes a number of messages to each queue, and returns their batch when all are confirmed.
    pub(crate) async fn publish(&mut self, name: &'static str, fate: Fate, each: usize) -> usize {
        let (batch, jobs) = self.add_batch(name, fate, &queues(), each);
        self.ask(0, Order::Publish(jobs)).await;
        batch
    }

    /// Returns a new batch and its jobs, which go round the queues.
    fn add_batch(
        &mut self,
        name: &'static str,
        fate: Fate,
        queues: &[String],
        each: usize,
    ) -> (usize, Vec<Job>) {
        let batch = self.batches.len();
        self.batches.push(name);
        let queues = queues.iter().cycle().take(each * queues.len()).cloned();
        (batch, queues.enumerate().map(|(number, queue)| Job { batch, number, queue, fate }).collect())
    }
}
