//! Plans a change of the messages that a filter selects.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::SystemTime;

use super::content::Content;
use super::plan::{Plan, Work};
use super::{WaitingMessage, WaitingMessages};
use crate::broker::backend::{Change, Part, RetryPlace, StorageKey};
use crate::error::Result;
use crate::error::text::age;
use crate::precompiled::Precompiled;
use crate::tools::conditions::Conditions;
use crate::tools::scope::{Scope, require_choice};

const GAP: &str = "this queue is ordered by key: if you delete these messages, later messages with the same keys \
     will still be handled, even if they depend on the deleted ones";

const IN_FLIGHT: &str = "a message that is in flight cannot be changed; stop its consumer first";

/// The keys that a scan has found, and the messages that cannot be changed.
#[derive(Default)]
pub(super) struct Found {
    keys: Vec<StorageKey>,
    /// The number of such messages for each reason.
    skipped: BTreeMap<&'static str, usize>,
    scope: Scope,
}

impl<F> WaitingMessages<F> {
    /// Finds the selected messages, to delete them. Those that a consumer receives before the run are skipped.
    ///
    /// # Errors
    ///
    /// `Invalid` without a filter or [`all`](Self::all). `NotFound` if the queue does not exist. `Unsupported` on RabbitMQ,
    /// SQS and Kafka, and for a stream on Redis or NATS that other groups may read.
    pub async fn plan_delete(&self) -> Result<Plan> {
        require_choice(self.takes_all || self.conditions.narrows(), "delete messages", &self.queue)?;
        self.plain().plan("delete messages", Change::Delete).await
    }

    /// Finds the selected messages that are delayed, to make them ready. Each keeps its attempt.
    ///
    /// On RabbitMQ over `amqp://`, this takes no filter except a limit.
    ///
    /// # Errors
    ///
    /// `NotFound` and `Unsupported`, as for [`plan_delete`](Self::plan_delete).
    pub async fn plan_run_now(&self) -> Result<Plan> {
        let parts: &[_] = if self.parts.contains(&Part::Delayed) { &[Part::Delayed] } else { &[] };
        WaitingMessages { parts, ..*self.plain() }.plan("run messages now", Change::RunNow).await
    }
}

impl WaitingMessages {
    #[inline(never)]
    fn plan(&self, operation: &'static str, change: Change) -> Precompiled<'_, Result<Plan>> {
        Box::pin(async move {
            if change == Change::RunNow
                && let Some(plan) = self.plan_wait_queues(operation).await?
            {
                return Ok(plan);
            }
            self.refuse(operation, self.broker.live_facts().no_changes)?;
            let mut found = Found::default();
            self.find(&mut found).await?;
            let unacked = if change == Change::Delete && self.conditions.ids.is_some() {
                None
            } else {
                self.hidden_retries_caveat().await?
            };
            self.plan_found(operation, change, found, unacked).await
        })
    }

    /// Plans to end the delays in wait queues, which can only be read from their heads.
    async fn plan_wait_queues(&self, operation: &'static str) -> Result<Option<Plan>> {
        const UNLISTED: &str = "the user may not see the wait queues, in which RabbitMQ keeps delayed messages; \
            grant it the read permission on `<queue>.wait.*`";
        let selects_all = self.conditions == Conditions::default() && !self.parts.is_empty();
        if self.broker.live_facts().retries != RetryPlace::WaitQueues || !selects_all {
            return Ok(None);
        }
        let content = Content::of(self).await?;
        self.refuse(operation, content.lacks_wait_queues.then_some(UNLISTED))?;
        // The key of each message is the name of its wait queue.
        let keys = content
            .wait_queues
            .iter()
            .flat_map(|queue| (0..queue.messages).map(|_| StorageKey::from(queue.name.clone())));
        let keys = Vec::from_iter(keys.take(self.limit));
        let caveat = (content.delayed_in_place > 0).then(|| {
            format!(
                "about {} messages will remain delayed until they are due, because windlass cannot shorten \
                 a delay that RabbitMQ applies itself (`x-delayed-retry-type`)",
                content.delayed_in_place
            )
        });
        Ok(Some(Plan::new(self.clone(), keys.len() as u64, Work::Change(Change::RunNow, keys), caveat)))
    }

    /// Adds the selected messages to `found`.
    pub(super) async fn find(&self, found: &mut Found) -> Result<()> {
        let now = self.broker.clock().wall();
        let mut keep = |waiting: WaitingMessage, key| {
            match key {
                StorageKey::Fixed(reason) => *found.skipped.entry(reason).or_default() += 1,
                StorageKey::InFlight(_) => *found.skipped.entry(IN_FLIGHT).or_default() += 1,
                key => {
                    found.keys.push(key);
                    found.scope.note(&waiting.message, || Some(state(&waiting, now)));
                }
            }
            ControlFlow::Continue(())
        };
        self.search(&mut keep).await
    }

    /// Returns `Unsupported` if there are matches, and none of them can be changed.
    pub(super) async fn plan_found(
        &self,
        operation: &'static str,
        change: Change,
        Found { keys, skipped, scope }: Found,
        caveat: Option<String>,
    ) -> Result<Plan> {
        if keys.is_empty() && !skipped.is_empty() {
            let reasons = Vec::from_iter(skipped.keys().copied());
            self.refuse(operation, Some(&reasons.join("; also, ")))?;
        }
        let skipped = skipped
            .into_iter()
            .map(|(reason, count)| format!("{count} of the messages will be skipped: {reason}"));
        let leaves_gap =
            change == Change::Delete && !keys.is_empty() && self.broker.keeps_order(&self.queue).await;
        let caveats = skipped.chain(caveat).chain(leaves_gap.then(|| GAP.to_owned()));
        let plan = Plan::new(self.clone(), keys.len() as u64, Work::Change(change, keys), caveats);
        let part = match self.parts {
            [Part::Ready] => Some("ready".to_owned()),
            [Part::Delayed] => Some("delayed".to_owned()),
            _ => None,
        };
        let filters = part.into_iter().chain(self.conditions.describe()).collect();
        Ok(Plan { scope: Scope { filters, ..scope }, ..plan })
    }
}

fn state(WaitingMessage { is_delayed, due_at, .. }: &WaitingMessage, now: SystemTime) -> String {
    match (is_delayed, due_at) {
        (true, Some(time)) => format!("due in {}", age(time.duration_since(now).unwrap_or_default())),
        (true, None) => "delayed".to_owned(),
        (false, _) => "ready".to_owned(),
    }
}
