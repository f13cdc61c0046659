//! Joins the members of a source into one driver.

use std::iter::{once, repeat_n};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use tokio::sync::Notify;

use super::connection::Cluster;
use super::copies::Copies;
use super::member::{Member, Room, Token, stale};
use super::names::{Role, Topics};
use crate::clock::{Clock, LONGEST_WAIT, SystemClock, within};
use crate::drivers::common::driver::{BuiltinDriver, Fetch, SourceFacts};
use crate::engine::Action;
use crate::error::Result;
use crate::message::Message;
use crate::source::Capabilities;

pub(super) struct KafkaDriver {
    queue: String,
    topics: Topics,
    /// One member for each consumed topic.
    members: Vec<Member>,
    copies: Arc<Copies>,
    arrived: Arc<Notify>,
    /// Decides which member is asked first, so that neither retries nor new records hold up the others.
    turn: AtomicUsize,
}

impl KafkaDriver {
    pub(super) async fn join(
        cluster: &Arc<Cluster>,
        queue: &str,
        topics: Topics,
        copies: Arc<Copies>,
    ) -> Result<Self> {
        let arrived = Arc::new(Notify::new());
        let members = topics.consumed().into_iter().map(|topic| Member::join(cluster, topic, &arrived));
        let members = try_join_all(members).await?;
        Ok(Self { queue: queue.into(), topics, members, copies, arrived, turn: AtomicUsize::new(0) })
    }

    /// Writes the records that must be stored before a delivery is finished.
    async fn store(&self, token: &Token, action: &Action) -> Result<()> {
        let Self { copies, topics, .. } = self;
        match action {
            _ if token.is_lost() => return Err(stale()),
            Action::Requeue | Action::Extend => return Ok(()),
            Action::Remove => {}
            Action::Retry { message, delay } => copies.write(topics.retries(), message, *delay).await?,
            Action::DeadLetter(letter) => {
                copies.write(topics.dead_letters(), &letter.clone().with_attempt(1), Duration::ZERO).await?;
            }
        }
        match token.role() {
            Role::DeadLetters => {
                copies.delete(topics.dead_letters(), token.partition(), token.identity()).await
            }
            Role::Main | Role::Retries => Ok(()),
        }
    }

    fn member_of(&self, token: &Token) -> Result<&Member> {
        self.members.iter().find(|member| member.role() == token.role()).ok_or_else(stale)
    }

    /// Records an action in the progress of its partition.
    fn apply(&self, token: &Token, action: &Action) -> Result<()> {
        let member = self.member_of(token)?;
        match action {
            Action::Remove | Action::Retry { .. } | Action::DeadLetter(_) => member.finish(once(token)),
            Action::Requeue => member.requeue(token),
            Action::Extend => Ok(()),
        }
    }

    /// Records all actions. Consecutive acks for one partition share a lock, and mostly one change of its progress.
    fn apply_all(&self, batch: &[(Token, Action)]) -> Vec<Result<()>> {
        let mut results = Vec::with_capacity(batch.len());
        let runs = batch.chunk_by(|a, b| {
            matches!((&a.1, &b.1), (Action::Remove, Action::Remove)) && a.0.has_same_owner(&b.0)
        });
        for run in runs {
            let result = match run {
                [(token, action)] => self.apply(token, action),
                _ => self
                    .member_of(&run[0].0)
                    .and_then(|member| member.finish(run.iter().map(|(token, _)| token))),
            };
            results.extend(repeat_n(result, run.len()));
        }
        results
    }
}

impl BuiltinDriver for KafkaDriver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        &self.queue
    }

    fn facts(&self) -> SourceFacts {
        SourceFacts::new("kafka", Capabilities::new().with_retries_overtake(true).with_partitioned(true))
    }

    async fn fetch(&self, Fetch { max, bytes }: Fetch) -> Result<Vec<(Message, Token)>> {
        let (mut room, mut fetched) = (Room { records: max, bytes }, Vec::new());
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % self.members.len();
        for member in self.members[first..].iter().chain(&self.members[..first]) {
            member.take(&mut room, &mut fetched).await;
        }
        if fetched.is_empty() {
            self.members.iter().try_for_each(Member::health)?;
        }
        Ok(fetched)
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        let is_local = |(token, action): &(Token, Action)| {
            matches!(action, Action::Remove | Action::Requeue) && token.role() != Role::DeadLetters
        };
        if batch.iter().all(is_local) {
            return Ok(self.apply_all(batch));
        }
        let settled = batch.iter().map(|(token, action)| async move {
            self.store(token, action).await?;
            self.apply(token, action)
        });
        Ok(join_all(settled).await)
    }

    async fn wait(&self) {
        let due = self.members.iter().filter_map(Member::next_due).min();
        let limit =
            due.map_or(LONGEST_WAIT, |due| due.duration_since(SystemClock.wall()).unwrap_or_default());
        within(&SystemClock, limit, self.arrived.notified()).await;
    }

    fn is_lost(&self, token: &Token) -> bool {
        token.is_lost()
    }

    fn set_in_use(&self, token: &Token, in_use: bool) -> bool {
        token.set_in_use(in_use)
    }

    async fn flush(&self) -> Result<()> {
        join_all(self.members.iter().map(Member::flush)).await.into_iter().collect()
    }

    async fn close(&self) -> Result<()> {
        join_all(self.members.iter().map(Member::leave)).await.into_iter().collect()
    }
}
