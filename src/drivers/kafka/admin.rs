//! Creates and deletes single topics through Kafka's admin API, and reads their settings.
//!
//! A cluster's policy can cap the size limit, the retention and the replication of a new topic. No request reveals the
//! caps, so [`Admin::create`] tries the candidates of [`Replication`] and [`Capacity`], safest first. `lifecycle`
//! decides which topics a queue needs. A "copy" is a retry or a dead letter.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, ResourceSpecifier, TopicReplication, TopicResult};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use tokio_util::sync::CancellationToken;

use super::LOG;
use super::connection::{Cluster, Context};
use super::copies::{CLASSES, LONGEST_DELAY};
use super::errors::Request;
use super::names::Role;
use super::options::{REQUEST_TIMEOUT, Sasl};
use super::threads::{TICK, Thread, drop_here};
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Chain, Escaped, Result};

pub(super) const MAX_BYTES: &str = "max.message.bytes";

/// The partition count or replication factor with which Kafka uses the cluster's default.
const DEFAULT: i32 = -1;

/// The time between two renewals of the OAuth token. Most renewals find it in the cache.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout for reading settings that a caller can do without. Some compatible brokers never send them.
pub(super) const SETTINGS_TIMEOUT: Duration = Duration::from_secs(5);

/// The preferred size limit, unless the main topic needs more.
const PREFERRED_MAX_BYTES: i64 = 8 << 20;

const WEEK_MS: i64 = LONGEST_DELAY.as_millis() as i64;
const MONTH_MS: i64 = 30 * 86_400_000;
const UNLIMITED: i64 = -1;

const RETENTION_MS: &str = "retention.ms";
const RETENTION_BYTES: &str = "retention.bytes";

const NO_ROOM: &str = "records near the size limit cannot be dead-lettered or stored for a retry, because \
     windlass's headers would take them over the cluster's size limit; lower the main topic's \
     `max.message.bytes` by 20%";
const SHORT_RETENTION: &str = "Kafka may delete pending retries, because the cluster does not allow a \
     `retention.ms` of 30 days for the retry topic; keep retry delays and consumer downtime well below the \
     topic's actual retention";
const LIMITED_BYTES: &str = "Kafka will delete pending retries if the retry topic fills up, because the \
    cluster does not allow an unlimited `retention.bytes`; add a circuit breaker to limit retries during an \
    outage";

const MIN_IN_SYNC: &str = "min.insync.replicas";

/// The fewest replicas that can do without one broker, and still store each record twice before it is confirmed.
const SAFE_REPLICAS: i64 = 3;

type Client = AdminClient<Context<()>>;

/// The settings of a topic, a group or a broker. Empty if the user may not read them.
#[derive(Default)]
pub(super) struct Settings(pub(super) HashMap<String, String>);

impl Settings {
    pub(super) fn number(&self, name: &str) -> Option<i64> {
        self.0.get(name)?.parse().ok()
    }
}

/// A topic to create.
#[derive(Clone, Copy)]
pub(super) struct TopicSpec<'a> {
    name: &'a str,
    role: Role,
    partitions: i32,
}

impl<'a> TopicSpec<'a> {
    pub(super) fn new(name: &'a str, role: Role) -> Self {
        let partitions = match role {
            Role::Main => DEFAULT,
            Role::Retries => CLASSES,
            Role::DeadLetters => 1,
        };
        Self { name, role, partitions }
    }

    /// Returns the spec of the empty topic that marks a keyed queue.
    pub(super) fn marker(name: &'a str) -> Self {
        Self { name, role: Role::Main, partitions: 1 }
    }
}

/// An admin client, and the thread that renews its OAuth token and finally drops it, because that blocks.
///
/// Keep the order of the fields: `client` must be dropped first, so that the thread has the last reference.
pub(super) struct Admin {
    client: Arc<Client>,
    _thread: Thread,
}

impl Admin {
    pub(super) async fn open(cluster: &Arc<Cluster>) -> Result<Self> {
        let shared = Arc::clone(cluster);
        let started = cluster.threads.start(move |stop, reply| {
            let client = shared.client(shared.options.admin(), ());
            reply.send(client.clone());
            if let Ok(client) = client {
                if shared.options.sasl == Sasl::Token {
                    renew_tokens(&client, stop);
                }
                drop_here(client);
            }
        });
        started.await.map(|(client, _thread)| Self { client, _thread })
    }

    /// Returns the client, unless it lacks a token.
    fn client(&self) -> Result<&Client> {
        self.client.inner().context().outage().map_or(Ok(&self.client), Err)
    }

    /// Creates a topic with the first of the `replications` that the cluster accepts. A retry or dead-letter topic gets
    /// limits that fit the records of the main topic, whose settings are `main`.
    ///
    /// If the cluster's policy refuses those limits, the topic gets lower limits, with a warning.
    pub(super) async fn create(
        &self,
        topic: TopicSpec<'_>,
        main: &Settings,
        replications: &[Replication],
    ) -> Result<()> {
        let TopicSpec { name, role, .. } = topic;
        let failed = |error| Request::new("create queue", "Create", name, role).failed(error);
        let mut refusal = Code::InvalidConfig;
        for replication in replications {
            for capacity in Capacity::candidates(role, main) {
                match request_topic(self.client()?, topic, capacity, *replication).await {
                    Ok(()) => {
                        for warning in capacity.warnings(role, main) {
                            tracing::warn!(target: LOG, topic = name, settings = ?capacity.settings(), "{}", Escaped(warning));
                        }
                        return Ok(());
                    }
                    // Another process was faster, and has logged the warnings.
                    Err(KafkaError::AdminOp(Code::TopicAlreadyExists)) => return Ok(()),
                    Err(KafkaError::AdminOp(code @ (Code::PolicyViolation | Code::InvalidConfig))) => {
                        refusal = code;
                    }
                    // A broker that is down still counts, so this is about the size of the cluster.
                    Err(KafkaError::AdminOp(
                        code @ (Code::InvalidReplicationFactor | Code::InvalidRequest),
                    )) => {
                        refusal = code;
                        break;
                    }
                    Err(error) => return Err(failed(error)),
                }
            }
        }
        Err(failed(KafkaError::AdminOp(refusal)))
    }

    pub(super) async fn delete(&self, name: &str, role: Role) -> Result<()> {
        match outcome(self.client()?.delete_topics(&[name], &timeouts()).await) {
            Ok(()) | Err(KafkaError::AdminOp(Code::UnknownTopicOrPartition)) => Ok(()),
            Err(error) => Err(Request::new("delete queue", "Delete", name, role).failed(error)),
        }
    }

    pub(super) async fn settings(&self, topic: &str) -> Settings {
        self.describe(ResourceSpecifier::Topic(topic), topic).await
    }

    /// Returns the settings of a broker, which has the defaults for new topics.
    pub(super) async fn broker_settings(&self, id: i32) -> Settings {
        self.describe(ResourceSpecifier::Broker(id), &id.to_string()).await
    }

    /// Returns the session timeout of a group with the new protocol, if the user may read it.
    pub(super) async fn session_timeout(&self, group: &str) -> Option<Duration> {
        let settings = self.describe(ResourceSpecifier::Group(group), group).await;
        settings.number("consumer.session.timeout.ms")?.try_into().ok().map(Duration::from_millis)
    }

    /// Returns empty settings after any error, because all callers can do without them.
    async fn describe(&self, resource: ResourceSpecifier<'_>, name: &str) -> Settings {
        let described = async {
            let all = self.client()?.describe_configs([&resource], &timeouts()).await;
            all.and_then(|all| all.into_iter().next().transpose().map_err(KafkaError::AdminOp)).map_err(
                |error| Request::new("read settings", "DescribeConfigs", name, Role::Main).failed(error),
            )
        };
        match described.await {
            Ok(resource) => {
                let entries = resource.into_iter().flat_map(|resource| resource.entries);
                Settings(entries.filter_map(|entry| Some((entry.name, entry.value?))).collect())
            }
            Err(error) => {
                tracing::debug!(target: LOG, name = %Escaped(name), error = %Escaped(Chain(&error)), "cannot read settings");
                Settings::default()
            }
        }
    }
}

async fn request_topic(
    client: &Client,
    TopicSpec { name, role, partitions }: TopicSpec<'_>,
    capacity: Capacity,
    Replication { factor, min_in_sync }: Replication,
) -> KafkaResult<()> {
    let factor = factor.and_then(|factor| factor.try_into().ok()).unwrap_or(DEFAULT);
    let topic = NewTopic::new(name, partitions, TopicReplication::Fixed(factor));
    let topic = match role {
        Role::Main => topic,
        Role::Retries => topic.set("cleanup.policy", "delete"),
        Role::DeadLetters => topic.set("cleanup.policy", "compact"),
    };
    let mut settings = capacity.settings();
    settings.extend(min_in_sync.map(|count| (MIN_IN_SYNC, count.to_string())));
    let topic = settings.iter().fold(topic, |topic, (name, value)| topic.set(name, value));
    outcome(client.create_topics([&topic], &timeouts()).await)
}

/// Keeps the token valid until `stop`, because the admin client of rdkafka never asks for one.
fn renew_tokens(client: &Client, stop: &CancellationToken) {
    let mut due = after(SystemClock.now(), RENEWAL_INTERVAL);
    while !stop.is_cancelled() {
        if due <= SystemClock.now() {
            client.inner().context().renew_token(client.inner());
            due = after(SystemClock.now(), RENEWAL_INTERVAL);
        }
        std::thread::park_timeout(TICK);
    }
}

fn timeouts() -> AdminOptions {
    AdminOptions::new().request_timeout(Some(REQUEST_TIMEOUT)).operation_timeout(Some(REQUEST_TIMEOUT))
}

/// Returns the first error.
fn outcome(results: KafkaResult<Vec<TopicResult>>) -> KafkaResult<()> {
    let failed = results?.into_iter().find_map(Result::err);
    failed.map_or(Ok(()), |(_, code)| Err(KafkaError::AdminOp(code)))
}

/// The size limit and the retention for one attempt to create a topic. `None` stands for the cluster's default.
#[derive(Clone, Copy, PartialEq)]
struct Capacity {
    max_bytes: Option<i64>,
    retention_ms: Option<i64>,
    retention_bytes: Option<i64>,
}

impl Capacity {
    /// Returns the limits to try, from the safest down to those of the topic with the settings `main`.
    ///
    /// The retention is given up last, because only a short retention can lose a message.
    fn candidates(role: Role, main: &Settings) -> Vec<Self> {
        let retentions = match role {
            Role::Main => return vec![Self { max_bytes: None, retention_ms: None, retention_bytes: None }],
            Role::Retries => retentions(main),
            // Compaction keeps dead letters, whatever the retention says.
            Role::DeadLetters => vec![(None, None)],
        };
        let mut candidates = Vec::new();
        for (retention_ms, retention_bytes) in retentions {
            for max_bytes in sizes(main) {
                let candidate = Self { max_bytes, retention_ms, retention_bytes };
                if !candidates.contains(&candidate) {
                    candidates.push(candidate);
                }
            }
        }
        candidates
    }

    fn settings(self) -> Vec<(&'static str, String)> {
        let all = [
            (MAX_BYTES, self.max_bytes),
            (RETENTION_MS, self.retention_ms),
            (RETENTION_BYTES, self.retention_bytes),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name, value?.to_string()))).collect()
    }

    /// Returns a warning for each limit that puts messages at risk.
    fn warnings(self, role: Role, main: &Settings) -> impl Iterator<Item = &'static str> + use<> {
        let warnings = [
            (role != Role::Main && self.max_bytes == main.number(MAX_BYTES), NO_ROOM),
            (role == Role::Retries && self.retention_ms != Some(MONTH_MS), SHORT_RETENTION),
            (role == Role::Retries && self.retention_bytes != Some(UNLIMITED), LIMITED_BYTES),
        ];
        warnings.into_iter().filter_map(|(applies, warning)| applies.then_some(warning))
    }
}

/// Returns the values of `max.message.bytes`, from the highest. A copy has more headers than its record.
fn sizes(main: &Settings) -> Vec<Option<i64>> {
    let Some(own) = main.number(MAX_BYTES) else { return vec![Some(PREFERRED_MAX_BYTES), None] };
    let raised = (own + own / 4).min(i32::MAX.into());
    let sizes = [raised.max(PREFERRED_MAX_BYTES), raised.min(PREFERRED_MAX_BYTES), own];
    sizes.into_iter().filter(|size| *size >= own).map(Some).collect()
}

/// Returns the values of `retention.ms` and `retention.bytes`, from the safest.
fn retentions(main: &Settings) -> Vec<(Option<i64>, Option<i64>)> {
    // A cap of a week is common, and the main topic may use much less of it. One that exceeds the cap predates it.
    let own = main.number(RETENTION_MS).filter(|own| (0..MONTH_MS).contains(own));
    let ages = [Some(MONTH_MS), own.max(Some(WEEK_MS)), Some(WEEK_MS), own];
    let sizes = [Some(UNLIMITED), main.number(RETENTION_BYTES)];
    ages.into_iter().flat_map(|age| sizes.map(|size| (age, size))).collect()
}

/// The replication of one attempt to create a topic. `None` stands for the default of the cluster.
///
/// By default, Kafka gives a new topic one replica, and confirms a record that only the leader has. A retry or a dead
/// letter is the only record of its message that a group will still read, so its topic needs no fewer replicas than the
/// main one.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Replication {
    factor: Option<i64>,
    min_in_sync: Option<i64>,
}

impl Replication {
    /// Returns the values to try, from the safest. None is below the defaults in the settings of a `broker`.
    ///
    /// `main` and its `replicas` describe the topic whose copies the new one gets. Any of the three can be unknown.
    pub(super) fn candidates(broker: &Settings, main: &Settings, replicas: Option<Replicas>) -> Vec<Self> {
        let lowest = broker.number("default.replication.factor").unwrap_or(0).max(2);
        let highest = replicas.map_or(0, |replicas| replicas.count as i64).max(lowest).max(SAFE_REPLICAS);
        let mut candidates = Vec::new();
        for factor in (lowest..=highest).rev() {
            // If a record needs all replicas, the restart of one broker stops all publishing.
            if factor >= SAFE_REPLICAS {
                let wanted = main.number(MIN_IN_SYNC).unwrap_or(0).clamp(2, factor - 1);
                let min_in_sync = Some(wanted).max(broker.number(MIN_IN_SYNC));
                candidates.push(Self { factor: Some(factor), min_in_sync });
            }
            // A hosted cluster may forbid the setting.
            candidates.push(Self { factor: Some(factor), min_in_sync: None });
        }
        candidates.push(Self { factor: None, min_in_sync: None });
        candidates
    }
}

/// The replication of an existing topic.
#[derive(Clone, Copy)]
pub(super) struct Replicas {
    /// The number of replicas of the partition with the fewest.
    pub(super) count: usize,
    /// The number of brokers that are up.
    pub(super) brokers: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(factor: &str, min_in_sync: &str) -> Settings {
        let all = [("default.replication.factor", factor), (MIN_IN_SYNC, min_in_sync)];
        Settings(all.map(|(name, value)| (name.into(), value.into())).into())
    }

    /// Returns the factor and the minimum of each candidate, with 0 for the default.
    fn tried(broker: &Settings, main: &Settings, count: usize) -> Vec<(i64, i64)> {
        let candidates = Replication::candidates(broker, main, Some(Replicas { count, brokers: count }));
        candidates.iter().map(|each| (each.factor.unwrap_or(0), each.min_in_sync.unwrap_or(0))).collect()
    }

    #[test]
    fn a_topic_gets_three_replicas_unless_the_cluster_refuses() {
        for broker in [Settings::default(), settings("1", "1")] {
            assert_eq!(tried(&broker, &Settings::default(), 1), [(3, 2), (3, 0), (2, 0), (0, 0)]);
        }
    }

    #[test]
    fn safer_defaults_of_the_cluster_are_never_lowered() {
        assert_eq!(tried(&settings("4", "3"), &Settings::default(), 1), [(4, 3), (4, 0), (0, 0)]);
    }

    #[test]
    fn copies_are_as_safe_as_their_topic() {
        assert_eq!(tried(&settings("3", "2"), &settings("", "3"), 5)[0], (5, 3));
    }
}
