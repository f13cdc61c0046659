//! The methods of [`Broker`] that serve the tools for operators: counts, reports, and the caveats of a copy.
//!
//! A *copy* is a stored message that a redrive, an import or a move publishes again. A *report* has the facts about a queue
//! that only RabbitMQ's management API knows, and the *catalog* lists the queues with their reports. A *wait queue* is a
//! RabbitMQ queue in which windlass keeps the delayed messages of another one.

use futures::TryFutureExt;

use super::backend::{Backend, LiveFacts, Report, Survey, WaitQueue};
use super::{Broker, Copying, ListedQueue};
use crate::error::{Chain, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::SourceOptions;

/// # Caveats for tools
impl Broker {
    /// Returns a sentence for each thing that this broker does not let a command keep, such as a property or an order.
    /// Empty if other programs see each copy as its producer sent it.
    ///
    /// Show them before you ask for a confirmation. A redrive, an import and a transfer also log each one as a warning
    /// before they act, once per connection, with the target `windlass::caveats`. If the broker has no priorities, they log
    /// another one when they meet a message that has one.
    ///
    /// ```
    /// # async fn ask(broker: &windlass::Broker) {
    /// for caveat in broker.caveats(windlass::broker::Copying::Redrive, "orders") {
    ///     eprintln!("note: {caveat}");
    /// }
    /// # }
    /// ```
    pub fn caveats(&self, command: Copying, queue: &str) -> Vec<String> {
        (self.0.facts.caveats)(command, queue).into_iter().map(Into::into).collect()
    }

    /// Like [`caveats`](Self::caveats) for a redrive, but asks the broker which of them apply to this queue.
    pub(crate) async fn redrive_caveats(&self, queue: &str, options: &SourceOptions) -> Vec<String> {
        // If the broker cannot tell, all of them may apply.
        if let Ok(view) = self.view(queue, options)
            && let Ok(Some(found)) =
                self.call("find queue", |backend| backend.tools().redrive_caveats(view)).await
        {
            return found.into_iter().map(Into::into).collect();
        }
        self.caveats(Copying::Redrive, queue)
    }

    /// Returns a caveat for each setting of a queue that can remove a copy before a consumer takes it.
    pub(crate) async fn find_limits(&self, queue: &str, options: &SourceOptions) -> Vec<String> {
        let caveat = |setting| {
            format!(
                "redriven or moved messages may be discarded unless they are consumed in time, because \
                 queue \"{queue}\" has `{setting}`; start its consumers first"
            )
        };
        match self.removing_settings(queue, options).await {
            Ok(settings) => settings.into_iter().map(caveat).collect(),
            // The command itself reports these.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Closed) => Vec::new(),
            Err(error) => {
                vec![format!(
                    "failed to check whether queue \"{queue}\" has a TTL; if it has one, start its consumers \
                     before you redrive or move messages, or they may expire (cause: {})",
                    Chain(&error)
                )]
            }
        }
    }

    /// Returns the settings of a queue because of which the broker removes waiting messages, such as a TTL.
    async fn removing_settings(&self, queue: &str, options: &SourceOptions) -> Result<Vec<&'static str>> {
        let view = self.view(queue, options)?;
        self.call("find queue", |backend| backend.tools().find_limits(view)).await
    }

    /// Returns the caveat for the copy of a message, if that has a priority which this broker ignores.
    pub(crate) fn priority_caveat(&self, message: &Message) -> Option<String> {
        (!self.0.facts.has_priorities && message.priority_in_queue() > 0).then(|| {
            "urgent messages will not be delivered first, because this broker does not support priorities; they \
             keep their priority in the header `windlass-priority`"
                .into()
        })
    }

    /// Returns a copy whose priority this broker can store, and logs its [caveat](Self::priority_caveat).
    pub(crate) fn carry_priority(&self, copy: Message, queue: &str) -> Message {
        let Some(priority) = copy.priority().filter(|priority| *priority > 0) else { return copy };
        self.warn_of(Vec::from_iter(self.priority_caveat(&copy)), queue);
        let is_stored = self.0.facts.has_priority_property || copy.headers().get(Message::PRIORITY).is_some();
        if is_stored { copy } else { copy.with_priority(priority) }
    }

    /// Logs the caveats that this connection has not logged yet.
    pub(crate) fn warn_of(&self, mut caveats: Vec<String>, queue: &str) {
        caveats.retain(|caveat| self.0.logged_caveats.lock().insert(caveat.clone()));
        for caveat in caveats {
            tracing::warn!(target: "windlass::caveats", queue, "{}", Escaped(&caveat));
        }
    }

    /// Counts a queue through the connection. On RabbitMQ, [add](Survey::with_report) the management API's report to the
    /// result.
    pub(crate) async fn survey<'a>(&'a self, queue: &'a str, options: &'a SourceOptions) -> Result<Survey> {
        let view = self.view(queue, options)?;
        let count = |backend: &'a dyn Backend| Box::pin(backend.stats(view).map_ok(Survey::from));
        self.call("stats", |backend| backend.tools().survey(view).unwrap_or_else(|| count(backend))).await
    }

    pub(crate) fn live_facts(&self) -> LiveFacts {
        self.0.facts.live
    }

    /// Returns the queues that the management API lists, with their reports. Empty without that API, or if it fails.
    pub(crate) async fn catalog(&self) -> Vec<ListedQueue> {
        let Some(list) = self.0.catalog.get() else { return Vec::new() };
        list().await.unwrap_or_else(|error| {
            tracing::warn!(
                target: "windlass::overview", error = %Escaped(Chain(&error)),
                "failed to query the management API, so the counts of delayed and in-flight messages are \
                 unknown; check the API's URL and credentials"
            );
            Vec::new()
        })
    }

    pub(crate) fn has_catalog(&self) -> bool {
        self.0.catalog.get().is_some()
    }

    /// Returns the report about one queue. Counts its wait queues again, because a repair acts on these numbers.
    pub(crate) async fn report(&self, queue: &str) -> Result<Option<Report>> {
        let listed = self.catalog().await.into_iter().find(|listed| listed.name == queue);
        let Some(mut report) = listed.and_then(|listed| listed.report) else { return Ok(None) };
        report.wait_queues = self.count_again(report.wait_queues).await?;
        Ok(Some(*report))
    }

    /// Returns the wait queues of a queue, longest delay first, or `None` if the user may not see them.
    ///
    /// Only a report has those of stored formats 1 to 6, and the temporary ones.
    pub(crate) async fn wait_queues(
        &self,
        queue: &str,
        report: Option<&Report>,
    ) -> Result<Option<Vec<WaitQueue>>> {
        if let Some(report) = report {
            return Ok(Some(report.wait_queues.clone()));
        }
        let names = match self.call("find queue", |backend| backend.tools().wait_queues(queue)).await {
            Err(error) if error.kind() == ErrorKind::Refused => return Ok(None),
            names => names?,
        };
        let waits = names.into_iter().map(|name| WaitQueue { name, messages: 0 });
        self.count_again(waits.collect()).await.map(Some)
    }

    /// Replaces the counts of wait queues with current ones, and leaves out those that do not exist.
    async fn count_again(&self, waits: Vec<WaitQueue>) -> Result<Vec<WaitQueue>> {
        let mut counted = Vec::new();
        for wait in waits {
            match self.stats(&wait.name).await {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) if error.kind() == ErrorKind::Refused => counted.push(wait),
                stats => counted.push(WaitQueue { messages: stats?.ready, ..wait }),
            }
        }
        Ok(counted)
    }
}
