//! Checks the topics and the permissions of a source before it joins its group.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::producer::Producer as _;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::LOG;
use super::admin::{Admin, MAX_BYTES, Settings};
use super::browse::with_reader;
use super::connection::{Cluster, partitions, persist};
use super::copies::LONGEST_DELAY;
use super::errors::Request;
use super::message::Outgoing;
use super::names::{Role, Topic, Topics};
use super::options::{REQUEST_LIMIT, Sasl};
use super::publisher::{Client, catch_up, enqueue};
use super::threads::TICK;
use crate::clock::{SystemClock, within};
use crate::error::{Error, ErrorKind, Escaped, Result};

/// The time limit for reading settings. They only cause warnings, and some compatible brokers never send them.
const SETTINGS_LIMIT: Duration = Duration::from_secs(5);

/// Returns one error for everything that is missing, so that the user can fix it in one step.
pub(super) async fn inspect(cluster: &Arc<Cluster>, topics: &Topics) -> Result<()> {
    let reads = topics.consumed().into_iter();
    let reads = reads.map(|topic| with_reader(cluster, "open", topic, |reader| reader.check_permission()));
    let writes = topics.all().into_iter().filter(|topic| topic.role != Role::Main).map(|topic| {
        let (shared, topic) = (Arc::clone(cluster), topic.clone());
        cluster.threads.call(move |stop| check_writing(&shared, &topic, stop))
    });
    let (reads, writes) = tokio::join!(join_all(reads), join_all(writes));
    let errors: Vec<_> = reads.into_iter().chain(writes).filter_map(Result::err).collect();
    let mut texts: Vec<_> = errors.iter().filter_map(Error::message).collect();
    texts.sort_unstable();
    texts.dedup();
    match errors.first() {
        Some(first) if texts.len() > 1 => Err(first.clone().with_message(texts.join("; also, "))),
        Some(first) => Err(first.clone()),
        None => warn_of_settings(cluster, topics).await,
    }
}

/// Sends a record with an invalid value of `acks`. Kafka checks the permission first, and stores nothing.
fn check_writing(cluster: &Arc<Cluster>, topic: &Topic, stop: &CancellationToken) -> Result<()> {
    let mut config = cluster.options.copier();
    config.set("message.timeout.ms", REQUEST_LIMIT.as_millis().to_string());
    config.set("acks", "2").set("enable.idempotence", "false").remove("enable.gapless.guarantee");
    let client: Client = cluster.client(config, ())?;
    let request = Request::new("open", "Write", &topic.name, topic.role);
    persist(stop, |limit| {
        catch_up(&client);
        partitions(client.client(), request, limit)
            .map_err(|error| client.context().refusal().unwrap_or(error))
    })?;
    // If a compatible broker stores this record after all, it deletes nothing.
    let sent = enqueue(&client, &topic.name, Some(0), &Outgoing::deletion(Uuid::max()), None);
    let mut outcome = sent.map_err(|error| request.failed(error))?;
    while !stop.is_cancelled() {
        match outcome.try_recv() {
            Ok(Ok(()) | Err(KafkaError::MessageProduction(Code::InvalidRequiredAcks))) => return Ok(()),
            Ok(Err(error)) => return Err(request.failed(error)),
            Err(_) => client.poll(TICK / 20),
        }
    }
    Err(Error::new(ErrorKind::Closed, "open"))
}

async fn warn_of_settings(cluster: &Arc<Cluster>, topics: &Topics) -> Result<()> {
    let (Topics::Queue { main, retries, dead_letters }, Sasl::None | Sasl::Password) =
        (topics, cluster.options.sasl)
    else {
        return Ok(());
    };
    let admin = Admin::open(cluster).await?;
    let all = join_all([main, retries, dead_letters].map(|topic| admin.settings(&topic.name)));
    let all = within(&SystemClock, SETTINGS_LIMIT, all).await.unwrap_or_default();
    let Some((main, others)) = all.split_first() else { return Ok(()) };
    for (topic, settings) in [retries, dead_letters].into_iter().zip(others) {
        for risk in risks(topic.role, settings, main) {
            tracing::warn!(target: LOG, topic = topic.name, "{}", Escaped(&risk));
        }
    }
    Ok(())
}

fn risks(role: Role, settings: &Settings, main: &Settings) -> impl Iterator<Item = &'static str> + use<> {
    let deletes = settings.0.get("cleanup.policy").is_some_and(|policy| policy.contains("delete"));
    let limit = |name| settings.number(name).filter(|limit| deletes && *limit >= 0);
    let (age, size) = (limit("retention.ms"), limit("retention.bytes"));
    let risks = [
        (
            settings.number(MAX_BYTES).zip(main.number(MAX_BYTES)).is_some_and(|(own, main)| own <= main),
            "the copy of a large record may not fit; raise `max.message.bytes` above that of the queue's topic",
        ),
        (
            role == Role::DeadLetters && age.or(size).is_some(),
            "Kafka deletes old dead letters; set `retention.ms` and `retention.bytes` to -1",
        ),
        (
            role == Role::Retries
                && (size.is_some() || age.is_some_and(|age| age <= LONGEST_DELAY.as_millis() as i64)),
            "Kafka may delete retries that wait; set `retention.ms` to 30 days, and `retention.bytes` to -1",
        ),
    ];
    risks.into_iter().filter_map(|(applies, risk)| applies.then_some(risk))
}
