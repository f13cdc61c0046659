//! Empties or deletes a whole queue.

use super::WaitingMessages;
use super::content::Content;
use super::plan::{Plan, Work};
use super::selected::Found;
use crate::broker::Broker;
use crate::broker::backend::{Change, Emptying, WaitQueue};
use crate::error::{Error, ErrorKind, Result};
use crate::precompiled::Precompiled;
use crate::source::SourceOptions;

/// The facts that show whether a queue still has only the messages that were counted.
#[derive(Clone, Copy)]
pub(super) struct Census {
    messages: u64,
    settled: Option<u64>,
}

impl Census {
    fn of(content: &Content) -> Self {
        Self { messages: content.current(), settled: content.settled() }
    }

    /// Returns the reason to think that the queue has messages that it did not have at an earlier census.
    fn news_since(self, earlier: Self) -> Option<String> {
        let (before, now) = (earlier.messages, self.messages);
        if now > before {
            return Some(format!("its number of messages has grown from {before} to {now} since the count"));
        }
        (now > 0 && self.settled != earlier.settled)
            .then(|| "it has been consumed since the count, so its messages may be new ones".to_owned())
    }
}

impl Plan {
    /// Finds the ready and the delayed messages of a queue, to delete them. The queue and its dead letters stay.
    ///
    /// Messages that arrive later stay, too. For that, this reads the whole queue, and keeps a few dozen bytes for each
    /// message. RabbitMQ and SQS can only delete all messages at once, so there the run also takes the later ones.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist. `Unsupported` on Kafka, and for a stream on Redis or NATS that other groups
    /// may read.
    #[doc(alias("purge", "purge_queue", "queue_purge"))]
    pub async fn empty_queue(broker: &Broker, queue: &str, options: &SourceOptions) -> Result<Self> {
        WaitingMessages::new(broker, queue).options(options.clone()).plan_emptying().await
    }

    /// Counts all messages of a queue, to [delete the queue](Broker::delete_queue) with them. Its dead letters stay.
    ///
    /// The run counts again, and returns `Refused` if it finds that further messages may have arrived. On RabbitMQ, it
    /// also deletes the wait queues.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist.
    pub async fn delete_queue(broker: &Broker, queue: &str, options: &SourceOptions) -> Result<Self> {
        WaitingMessages::new(broker, queue).options(options.clone()).plan_deletion().await
    }

    /// Lets the deletion of a queue take any messages that have arrived, because nobody has confirmed a count.
    #[doc(hidden)]
    pub fn whatever_it_holds(mut self) -> Self {
        if let Work::DeleteQueue(confirmed) = &mut self.work {
            *confirmed = None;
        }
        self
    }
}

impl WaitingMessages {
    #[inline(never)]
    fn plan_emptying(self) -> Precompiled<'static, Result<Plan>> {
        Box::pin(async move {
            match self.broker.live_facts().emptying {
                Emptying::Never(reason) => Err(self.unsupported("empty queue", reason)),
                Emptying::AtOnce { takes_all, caveat } => self.plan_at_once(takes_all, caveat).await,
                Emptying::ByKeys => {
                    let content = Content::of(&self).await?;
                    // With a limit, publishers cannot keep the search going.
                    let counted = self.clone().limit(content.known().try_into().unwrap_or(usize::MAX));
                    let mut found = Found::default();
                    // Deleting a retry first would free its key, and the messages behind it would run.
                    counted.clone().ready().find(&mut found).await?;
                    counted.delayed().find(&mut found).await?;
                    let caveat = self.hidden_retries_caveat().await?.or(content.in_flight_caveat());
                    self.plan_found("empty queue", Change::Delete, found, caveat).await
                }
            }
        })
    }

    async fn plan_at_once(self, takes_all: bool, caveat: &str) -> Result<Plan> {
        let content = Content::of(&self).await?;
        let total = if takes_all { content.all() } else { content.purgeable() };
        let count = total.value().unwrap_or(content.survey.stats.ready);
        let caveats = [
            Some(caveat.to_owned()),
            content.wait_queue_caveat(),
            content.in_flight_caveat().filter(|_| !takes_all),
        ];
        let reports_estimate = content.survey.estimates.ready;
        let plan = Plan::new(self, count, Work::Purge(content.wait_queues), caveats.into_iter().flatten());
        Ok(Plan { total: total.with_value(count), reports_estimate, ..plan })
    }

    #[inline(never)]
    fn plan_deletion(self) -> Precompiled<'static, Result<Plan>> {
        Box::pin(async move {
            let content = Content::of(&self).await?;
            if let Some(refusal) = content.survey.no_deletion {
                return Err(refusal);
            }
            let caveats = [
                content.breakdown(),
                content.has_consumer().then(|| {
                    "a consumer is still using this queue; stop the consumer before you delete the queue"
                        .to_owned()
                }),
                content.wait_queue_caveat(),
                self.broker.live_facts().deletion_caveat.map(Into::into),
            ];
            let (count, work) = (content.known(), Work::DeleteQueue(Some(Census::of(&content))));
            let total = content.all().with_value(count);
            let plan = Plan::new(self, count, work, caveats.into_iter().flatten());
            Ok(Plan { total, reports_estimate: !total.is_exact(), ..plan })
        })
    }

    /// Empties the queue with the broker's command, and adds the deleted messages to `done`.
    pub(super) async fn purge(&self, wait_queues: &[WaitQueue], done: &mut u64) -> Result<()> {
        let (broker, plain) = (&self.broker, SourceOptions::default());
        let empty = |view| broker.call("empty queue", move |backend| backend.tools().empty(view));
        // In this order, a message whose delay ends meanwhile is not missed.
        for wait in wait_queues {
            *done += empty(broker.view(&wait.name, &plain)?).await?;
        }
        *done += empty(broker.view(&self.queue, &self.options)?).await?;
        Ok(())
    }

    /// Deletes the queue, unless it has other messages than the confirmed ones. Returns their number.
    pub(super) async fn delete_queue(&self, confirmed: Option<Census>) -> Result<u64> {
        let Self { broker, queue, .. } = self;
        let content = Content::of(self).await?;
        if let Some(news) = confirmed.and_then(|confirmed| Census::of(&content).news_since(confirmed)) {
            let text = format!(
                "the queue was not deleted, because {news}; stop its publishers and consumers, and try again"
            );
            let error = Error::new(ErrorKind::Refused, "delete queue").with_transient(false);
            return Err(error.with_message(text).with_context("queue", queue));
        }
        broker.delete_queue(queue).await?;
        // The driver finds only the wait queues of the current stored format.
        for wait in content.reported_wait_queues() {
            broker.delete_queue(&wait.name).await.map_err(|error| {
                Error::new(ErrorKind::Other, "delete queue")
                    .with_message(
                        "the queue was deleted, but not all of its wait queues; delete them by name",
                    )
                    .with_context("wait queue", &wait.name)
                    .with_source(error)
            })?;
        }
        Ok(content.known())
    }
}
