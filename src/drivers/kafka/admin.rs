//! Creates and deletes topics, and reads their settings.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, ResourceSpecifier, TopicReplication, TopicResult};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use tokio_util::sync::CancellationToken;

use super::LOG;
use super::capacity::Capacity;
use super::connection::{Cluster, Context};
use super::copies::CLASSES;
use super::errors::Request;
use super::names::Role;
use super::options::{REQUEST_LIMIT, Sasl};
use super::replicas::{MIN_IN_SYNC, Replication};
use super::threads::{TICK, Thread, end_here};
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Chain, Escaped, Result};

pub(super) const MAX_BYTES: &str = "max.message.bytes";

/// Stands for the default of the cluster.
const DEFAULT: i32 = -1;

/// The time between two renewals of the token. Most of them find it in the cache.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// The time limit for reading settings that a caller can do without. Some compatible brokers never send them.
pub(super) const SETTINGS_LIMIT: Duration = Duration::from_secs(5);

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
pub(super) struct Shape<'a> {
    pub(super) name: &'a str,
    pub(super) role: Role,
    partitions: i32,
}

impl<'a> Shape<'a> {
    pub(super) fn new(name: &'a str, role: Role) -> Self {
        let partitions = match role {
            Role::Main => DEFAULT,
            Role::Retries => CLASSES,
            Role::DeadLetters => 1,
        };
        Self { name, role, partitions }
    }

    /// Returns a topic that stays empty.
    pub(super) fn marker(name: &'a str) -> Self {
        Self { name, role: Role::Main, partitions: 1 }
    }
}

/// A client, and a thread that renews its token and ends it. The fields are dropped in this order.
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
                end_here(client);
            }
        });
        started.await.map(|(client, _thread)| Self { client, _thread })
    }

    /// Returns the client, unless it lacks a token.
    fn client(&self) -> Result<&Client> {
        self.client.inner().context().outage().map_or(Ok(&self.client), Err)
    }

    /// Creates a topic with the first of the `replications` that the cluster accepts. One for copies gets room for the
    /// records of a topic with the settings `main`.
    ///
    /// If the cluster's policy refuses that room, the topic gets lower limits, with a warning.
    pub(super) async fn create(
        &self,
        topic: Shape<'_>,
        main: &Settings,
        replications: &[Replication],
    ) -> Result<()> {
        let Shape { name, role, .. } = topic;
        let failed = |error| Request::new("create queue", "Create", name, role).failed(error);
        let mut refusal = Code::InvalidConfig;
        for replication in replications {
            for capacity in Capacity::candidates(role, main) {
                match request_topic(self.client()?, topic, capacity, *replication).await {
                    Ok(()) => {
                        for cost in capacity.costs(role, main) {
                            tracing::warn!(target: LOG, topic = name, settings = ?capacity.settings(), "{}", Escaped(cost));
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
        match outcome(self.client()?.delete_topics(&[name], &limits()).await) {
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

    async fn describe(&self, resource: ResourceSpecifier<'_>, name: &str) -> Settings {
        let described = async {
            let all = self.client()?.describe_configs([&resource], &limits()).await;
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
    Shape { name, role, partitions }: Shape<'_>,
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
    outcome(client.create_topics([&topic], &limits()).await)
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

fn limits() -> AdminOptions {
    AdminOptions::new().request_timeout(Some(REQUEST_LIMIT)).operation_timeout(Some(REQUEST_LIMIT))
}

/// Returns the first error.
fn outcome(results: KafkaResult<Vec<TopicResult>>) -> KafkaResult<()> {
    let failed = results?.into_iter().find_map(Result::err);
    failed.map_or(Ok(()), |(_, code)| Err(KafkaError::AdminOp(code)))
}
