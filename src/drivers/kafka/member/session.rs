//! Polls the consumer of a member, and replaces it if it fails.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rdkafka::Offset;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use tokio_util::sync::CancellationToken;

use super::partition::Polled;
use super::rebalance::{Consumer, Group};
use super::{Shared, Status, committer};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::kafka::LOG;
use crate::drivers::kafka::browse::Reader;
use crate::drivers::kafka::connection::{Cluster, partitions};
use crate::drivers::kafka::errors::Request;
use crate::drivers::kafka::message::read;
use crate::drivers::kafka::names::Role;
use crate::drivers::kafka::offsets::list;
use crate::drivers::kafka::packed::{Block, Packed};
use crate::drivers::kafka::threads::{TICK, cannot_spawn, lock, with_logs};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

/// The strategies to propose in turn. A client cannot propose both, and a group refuses one that a member lacks.
const STRATEGIES: [&str; 2] = ["cooperative-sticky", "range,roundrobin"];

/// The size of the records that are passed to the driver at once.
const BATCH: usize = 256 << 10;

/// The time between two reviews, and that before a consumer is replaced.
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// The time between two checks of a missing permission. Each one needs a new client.
const PERMISSION_INTERVAL: Duration = Duration::from_secs(2);

/// The longest wait for a rebalance before a member ends. Java consumers notice one within 3 s.
const LEAVE_LIMIT: Duration = Duration::from_secs(5);

/// The reason why a consumer cannot go on.
enum End {
    Failed(Error),
    WrongStrategy(Error),
    /// Another process has the same static id. Joining again would throw that one out.
    Replaced(Error),
}

impl From<Error> for End {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// Keeps a consumer in the group until `stop`.
pub(super) fn run(cluster: &Arc<Cluster>, shared: &Arc<Shared>, stop: &CancellationToken) {
    let mut refusals = 0;
    while !stop.is_cancelled() {
        let ended = consume(cluster, shared, STRATEGIES[refusals % STRATEGIES.len()], stop);
        shared.assignment().partitions.clear();
        refusals += usize::from(matches!(ended, Err(End::WrongStrategy(_))));
        match ended {
            Ok(()) => {}
            Err(End::WrongStrategy(_)) if refusals < STRATEGIES.len() => {}
            Err(End::Replaced(error)) => return drop(shared.status.send_replace(Status::Failing(error))),
            Err(End::Failed(error) | End::WrongStrategy(error)) => {
                shared.status.send_replace(Status::Failing(error));
                let end = after(SystemClock.now(), RESTART_PAUSE);
                while SystemClock.now() < end && !stop.is_cancelled() {
                    std::thread::park_timeout(TICK);
                }
            }
        }
    }
}

/// Runs one consumer. Dropping it revokes its partitions, and leaves the group.
fn consume(
    cluster: &Arc<Cluster>,
    shared: &Arc<Shared>,
    strategy: &str,
    stop: &CancellationToken,
) -> Result<(), End> {
    let consumer: Consumer =
        cluster.client(cluster.options.member(&shared.topic, strategy), Group::new(shared, stop))?;
    let (group, ended) = (&consumer.context().inner, CancellationToken::new());
    group.check(consumer.subscribe(&[&shared.topic.name]))?;
    let result = std::thread::scope(|scope| {
        let commit = with_logs(|| committer::run(&consumer, || ended.is_cancelled()));
        std::thread::Builder::new()
            .name("windlass-commit".into())
            .spawn_scoped(scope, commit)
            .map_err(cannot_spawn)?;
        let polling = ended.clone().drop_guard();
        let (block, review_at) = (Block::default(), SystemClock.now());
        let result =
            Session { consumer: &consumer, group, shared, block, review_at, permission_at: None }.run();
        drop(polling);
        drop(shared.commits.commit()); // wakes the committer
        result
    });
    leave_without_partitions(&consumer);
    result
}

/// Leaves the group if dropping the consumer would not. The next rebalance would then wait for the end of its session.
///
/// With a cooperative strategy, librdkafka leaves only while it gives up a partition, or when it is unsubscribed.
fn leave_without_partitions(consumer: &Consumer) {
    let context = consumer.context();
    let (options, topic) = (&context.cluster.options, &context.inner.shared.topic);
    let has_partitions = consumer.assignment().is_ok_and(|partitions| partitions.count() > 0);
    if has_partitions || options.is_static(topic) || !options.has_classic_protocol() {
        return;
    }
    consumer.unsubscribe();
    let end = after(SystemClock.now(), LEAVE_LIMIT);
    loop {
        // The callbacks run in a poll. A record stays uncommitted, and an error no longer matters.
        drop(consumer.poll(TICK / 10));
        if !context.signals.waits_to_leave() || end <= SystemClock.now() {
            return;
        }
    }
}

struct Session<'a> {
    consumer: &'a Consumer,
    group: &'a Group,
    shared: &'a Shared,
    block: Block,
    review_at: Instant,
    /// The time for the next check of a missing permission on the topic.
    permission_at: Option<Instant>,
}

impl Session<'_> {
    fn run(mut self) -> Result<(), End> {
        while !self.group.stop.is_cancelled() {
            if self.shared.assignment().has_enough() {
                std::thread::park_timeout(TICK);
            }
            self.update_pauses()?;
            let has_enough = self.shared.assignment().has_enough();
            // Without a wait, a poll would serve one log line, and a rebalance comes after all of them.
            let polled = if has_enough { self.poll(1, TICK / 10) } else { self.poll(BATCH, TICK) };
            if self.consumer.context().signals.topic_is_gone.is_cancelled() {
                self.shared.assignment().close();
                // If the topic returns, all its records are new.
                self.shared.skipped_partitions.store(0, Ordering::Relaxed);
                return Ok(self.group.check(Err(KafkaError::MessageConsumption(Code::UnknownTopic)))?);
            }
            self.group.distribute(&self.consumer.context().signals);
            if let Some(error) = lock(&self.group.failure).take() {
                return Err(error.into());
            }
            match polled {
                Ok(0) => {}
                Ok(_) => self.recover(),
                Err(error) => self.note(error)?,
            }
            if self.review_at <= SystemClock.now() {
                self.pass_markers()?;
                self.consumer.context().check_certificates()?;
                self.review_failure();
                self.review_permission();
                self.review_at = after(SystemClock.now(), REVIEW_INTERVAL);
            }
        }
        Ok(())
    }

    /// Waits for the first record, and then takes those that are there, up to `limit` bytes. Returns their size.
    fn poll(&mut self, limit: usize, mut wait: Duration) -> Result<usize, KafkaError> {
        // The other topics have records that are skipped or wait for long, so a few of them would keep many blocks.
        let (mut bytes, mut block) = (0, (self.shared.topic.role == Role::Main).then_some(&mut self.block));
        while bytes < limit
            && let Some(record) = self.consumer.poll(wait).transpose()?
        {
            let packed @ Packed { partition, offset, timestamp, .. } =
                Packed::new(&record, block.as_deref_mut());
            let polled = Polled { offset, timestamp, incoming: read(packed, &self.shared.topic) };
            (bytes, wait) = (bytes + polled.weight(), Duration::ZERO);
            lock(&self.group.polled).push((partition, polled));
        }
        Ok(bytes)
    }

    fn update_pauses(&self) -> Result<()> {
        let (pause, resume) = self.shared.assignment().update_pauses();
        let list = |ids: Vec<i32>| list(&self.shared.topic, ids.into_iter().map(|id| (id, Offset::Invalid)));
        if !pause.is_empty() {
            self.group.check(self.consumer.pause(&list(pause)))?;
        }
        if !resume.is_empty() {
            self.group.check(self.consumer.resume(&list(resume)))?;
        }
        Ok(())
    }

    /// Lets the commit reach the end of a partition whose last offsets belong to transactions.
    fn pass_markers(&self) -> Result<()> {
        let positions = self.group.check(self.consumer.position())?;
        let mut assignment = self.shared.assignment();
        for position in positions.elements() {
            if let (Some(partition), Offset::Offset(offset)) =
                (assignment.partitions.get_mut(&position.partition()), position.offset())
            {
                partition.skip_to(offset);
            }
        }
        Ok(())
    }

    fn note(&mut self, cause: KafkaError) -> Result<(), End> {
        let fatal =
            self.consumer.client().fatal_error().map(|(code, _)| KafkaError::MessageConsumptionFatal(code));
        let (is_fatal, cause) = (fatal.is_some(), fatal.unwrap_or(cause));
        let (code, error) =
            (cause.rdkafka_error_code(), Request::read("receive", &self.shared.topic).failed(cause));
        if code == Some(Code::TopicAuthorizationFailed) {
            self.permission_at.get_or_insert(after(SystemClock.now(), PERMISSION_INTERVAL));
        }
        match (code, error.kind()) {
            (Some(Code::InconsistentGroupProtocol), _) => return Err(End::WrongStrategy(error)),
            (Some(Code::FencedInstanceId), _) => return Err(End::Replaced(error)),
            _ if is_fatal => return Err(error.into()),
            (_, ErrorKind::NotFound) if !self.shared.assignment().partitions.is_empty() => {
                self.consumer.context().signals.topic_is_gone.cancel();
            }
            // The review reports it if no other broker answers.
            (_, ErrorKind::Disconnected | ErrorKind::Timeout | ErrorKind::Unauthorized) => {}
            (_, ErrorKind::Other) => {
                tracing::warn!(target: LOG, error = %Escaped(Chain(&error)), "a request failed")
            }
            _ => drop(self.shared.status.send_replace(Status::Failing(error))),
        }
        Ok(())
    }

    /// Reports an outage, and finds out if it is over, or if a missing topic is back.
    fn review_failure(&self) {
        let (context, client, topic) = (self.consumer.context(), self.consumer.client(), &self.shared.topic);
        if !context.probe(client, "consume", Some(&topic.name)) {
            if let Some(error) = context.outage() {
                self.shared.status.send_replace(Status::Failing(error));
            }
        } else if self.shared.failure().is_some_and(|error| error.kind() != ErrorKind::Refused) {
            match partitions(client, Request::read("receive", topic), RESTART_PAUSE) {
                Ok(_) => self.recover(),
                Err(error) => drop(self.shared.status.send_replace(Status::Failing(error))),
            }
        }
    }

    /// Finds out if a permission is back. The consumer shows that only with a record.
    fn review_permission(&mut self) {
        if self.permission_at.take_if(|at| *at <= SystemClock.now()).is_none() {
            return;
        }
        let (cluster, topic) = (&self.consumer.context().cluster, &self.shared.topic);
        // The first request also makes the consumer subscribe to the topic again.
        let allowed = partitions(self.consumer.client(), Request::read("receive", topic), RESTART_PAUSE)
            .and_then(|_| Reader::open(cluster, "receive", topic, &self.group.stop)?.check_permission());
        match allowed {
            Ok(()) => self.recover(),
            Err(_) => self.permission_at = Some(after(SystemClock.now(), PERMISSION_INTERVAL)),
        }
    }

    fn recover(&self) {
        if self.shared.failure().is_some() {
            self.shared.status.send_replace(Status::Joined);
        }
    }
}
