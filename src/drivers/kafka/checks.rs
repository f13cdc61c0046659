//! Checks the topics and the permissions of a source before it joins its group.
//!
//! Kafka has no request that asks for a permission, so the checks send requests that the broker authorizes and then
//! rejects. Missing access to the main topic or the dead-letter topic fails the open. Without access to the retry
//! topic, the source opens, its retries wait in the process, and the driver repeats [`check_retries`] from time to
//! time.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::producer::Producer as _;
use uuid::Uuid;

use super::LOG;
use super::admin::{MAX_BYTES, Replicas, SETTINGS_TIMEOUT, Settings};
use super::browse::Reader;
use super::clients::{Clients, Inspector};
use super::connection::{partitions, retry_request};
use super::consumers::Consumers;
use super::copies::LONGEST_DELAY;
use super::destinations::Destinations;
use super::errors::{CREATION_FIX, Request};
use super::message::Outgoing;
use super::names::{Role, Topic, Topics};
use super::publisher::{Client, enqueue};
use super::threads::TICK;
use crate::clock::{SystemClock, within};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

const CHOICES: &str = "to store dead letters elsewhere, set `dead_letter_queue` or use \
    `SourceOptions::with_dead_letter_broker`";

/// The errors from checking read and write access to a retry topic. Without any, the source can use that topic.
#[derive(Default)]
pub(super) struct RetryPermissions {
    pub(super) reading: Vec<Error>,
    writing: Option<Error>,
}

impl RetryPermissions {
    fn errors(&self) -> impl Iterator<Item = &Error> {
        self.reading.iter().chain(&self.writing)
    }

    /// Returns an error that leaves the permissions unknown, such as a timeout.
    pub(super) fn unknown(&self) -> Option<Error> {
        self.errors().find(|error| !is_missing(error)).cloned()
    }

    /// Returns the reason why retries must wait in the process.
    pub(super) fn refusal(&self) -> Option<Error> {
        let text = Some(describe(self.errors())).filter(|text| !text.is_empty())?;
        Some(Error::new(ErrorKind::Refused, "retry").with_message(text).with_transient(false))
    }
}

/// Returns true if a topic or a permission is missing.
pub(super) fn is_missing(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Refused)
}

/// Returns `None` if the retry topic or a permission for it is missing. Its source does without them.
pub(super) fn unless_missing<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if is_missing(&error) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns one error for everything that is missing, so that the user can fix it in one step.
///
/// A source can do without the retry topic, so the result has its errors.
pub(super) async fn inspect(
    consumers: &Consumers,
    destinations: &Destinations,
) -> Result<Option<RetryPermissions>> {
    let clients = &consumers.clients;
    let Destinations { topics, external, .. } = destinations;
    let retries = async {
        let Topics::Queue { retries, .. } = topics else { return None };
        Some(check_retries(clients, retries).await)
    };
    let dead_letters = async {
        match external {
            Some(external) => external.check().await,
            None if destinations.needs_dead_letter_topic() => check_dead_letters(clients, topics).await,
            None => Ok(()),
        }
    };
    let (mut needed, permissions, dead_letters) =
        tokio::join!(check_reading(clients, topics.first()), retries, dead_letters);
    // Only a source of a main topic has `permissions`, and only it can choose another place for its dead letters.
    let has_no_place =
        dead_letters.as_ref().is_err_and(is_missing) && permissions.is_some() && external.is_none();
    needed.extend(
        dead_letters.err().into_iter().chain(permissions.as_ref().and_then(RetryPermissions::unknown)),
    );
    // `needed` now has all errors that fail the open. One that leaves the result unknown, such as a timeout, comes first
    // and is returned alone. Without any error, the remaining steps only warn or read settings.
    let Some(first) = needed.iter().find(|error| !is_missing(error)).or(needed.first()) else {
        check_settings(clients, destinations, permissions.as_ref()).await?;
        warn_of_stranded_retries(clients, topics).await;
        find_session_timeouts(consumers, topics).await?;
        return Ok(permissions);
    };
    if !is_missing(first) {
        return Err(first.clone());
    }
    let mut text = describe(&needed);
    if has_no_place {
        text = format!("{text}; {CHOICES}");
    }
    if let Some(optional) = permissions.as_ref().and_then(RetryPermissions::refusal) {
        let cause = describe([&optional]);
        let without_fix = cause.strip_suffix(CREATION_FIX).filter(|_| text.contains(CREATION_FIX));
        text = format!("{text}; also, retries would wait in memory: {}", without_fix.unwrap_or(&cause));
    }
    Err(first.clone().with_message(text))
}

/// Joins the distinct messages of the errors.
fn describe<'a>(errors: impl IntoIterator<Item = &'a Error>) -> String {
    let mut texts: Vec<_> = errors.into_iter().filter_map(Error::message).collect();
    texts.sort_unstable();
    texts.dedup();
    texts.join("; also, ")
}

pub(super) async fn check_retries(clients: &Arc<Clients>, topic: &Topic) -> RetryPermissions {
    let (reading, writing) = tokio::join!(check_reading(clients, topic), check_writing(clients, topic));
    RetryPermissions { reading, writing: writing.err() }
}

async fn check_dead_letters(clients: &Arc<Clients>, topics: &Topics) -> Result<()> {
    let Topic { name, owner, .. } = topics.dead_letters();
    check_writing(clients, topics.dead_letters()).await.map_err(|error| match error.kind() {
        ErrorKind::NotFound if !topics.has_default_dead_letters(&clients.cluster.options.names) => {
            let call = format!("create_queue({:?})", format!("{name}@{owner}"));
            error.with_message(format!(
                "the dead-letter topic {name:?} does not exist; create it with `{call}`"
            ))
        }
        _ => error,
    })
}

/// Returns the errors for the topic and for the group.
async fn check_reading(clients: &Arc<Clients>, topic: &Topic) -> Vec<Error> {
    let topic = topic.clone();
    let checked = clients.inspect("open", move |inspector| {
        let found = inspector.partitions(&topic).map(drop);
        if found.as_ref().is_err_and(|error| !is_missing(error)) {
            return Ok(Vec::from_iter(found.err()));
        }
        let allowed = inspector.check_reading(&topic);
        // If the group is refused, the reply says nothing about the topic, so that needs its own check.
        let found = match (found, &allowed) {
            (Ok(()), Err(error)) if is_missing(error) => {
                Reader { inspector, topic: &topic }.check_permission()
            }
            (found, _) => found,
        };
        Ok(found.err().into_iter().chain(allowed.err()).collect())
    });
    checked.await.unwrap_or_else(|error| vec![error])
}

async fn check_writing(clients: &Arc<Clients>, topic: &Topic) -> Result<()> {
    let topic = topic.clone();
    clients.inspect("open", move |inspector| probe_write_permission(inspector, &topic)).await
}

/// Sends a record with an invalid value of `acks`. Kafka checks the permission first, and stores nothing.
fn probe_write_permission(inspector: Inspector<'_>, topic: &Topic) -> Result<()> {
    let Inspector { clients: Clients { cluster, prober, .. }, stop, .. } = inspector;
    let request = Request::new("open", "Write", &topic.name, topic.role);
    // Without the topic, no producer is needed.
    inspector.ask(topic, |client, timeout| partitions(client.client(), request, timeout))?;
    let create = || cluster.client(cluster.options.prober(), ());
    let client = prober.get(&cluster.threads, create, |client: &Client| client.poll(TICK))?;
    let send = || {
        retry_request(stop, |timeout| {
            partitions(client.client(), request, timeout)
                .map_err(|error| client.context().refusal().unwrap_or(error))
        })?;
        // If a compatible broker stores this record after all, it deletes nothing.
        let sent = enqueue(&client, &topic.name, Some(0), &Outgoing::deletion(Uuid::max()), None);
        let mut outcome = sent.map_err(|error| request.failed(error))?;
        while !stop.is_cancelled() {
            match outcome.try_recv() {
                Ok(Ok(()) | Err(KafkaError::MessageProduction(Code::InvalidRequiredAcks))) => return Ok(()),
                Ok(Err(error)) => return Err(request.failed(error)),
                Err(_) => client.poll(TICK / 50),
            }
        }
        Err(Error::new(ErrorKind::Closed, "open"))
    };
    send().inspect_err(|error| {
        if error.kind() != ErrorKind::Refused {
            client.discard();
        }
    })
}

/// Asks for the session timeouts of the new protocol, which a heartbeat does not report. Without a reply, the default
/// applies.
async fn find_session_timeouts(
    Consumers { clients, members, .. }: &Consumers,
    topics: &Topics,
) -> Result<()> {
    if clients.cluster.options.has_classic_protocol() {
        return Ok(());
    }
    let admin = clients.admin().await?;
    for Topic { group, .. } in topics.consumed() {
        if let Some(timeout) =
            within(&SystemClock, SETTINGS_TIMEOUT, admin.session_timeout(group)).await.flatten()
        {
            members.set_session_timeout(group, timeout);
        }
    }
    Ok(())
}

/// Warns if retries wait in the topic that the queue had without `topic_prefix`.
async fn warn_of_stranded_retries(clients: &Arc<Clients>, topics: &Topics) {
    let Some(topic) = clients.cluster.options.names.retries_without_prefix(topics) else { return };
    let name = topic.name.clone();
    match clients.inspect("open", move |inspector| Ok(inspector.once().count(&topic)?.unfinished)).await {
        Ok(0) => {}
        Ok(count) => tracing::warn!(
            target: LOG, topic = name, count,
            "some retries will never run, because they are still in the retry topic that was used before \
             `topic_prefix` was set; run one consumer without `topic_prefix` until that topic is drained"
        ),
        Err(error) => {
            tracing::debug!(target: LOG, topic = name, error = %Escaped(Chain(&error)), "cannot count earlier retries")
        }
    }
}

/// Fits the delays to the retention of the retry topic, and warns of the risks that remain.
async fn check_settings(
    clients: &Arc<Clients>,
    destinations: &Destinations,
    permissions: Option<&RetryPermissions>,
) -> Result<()> {
    let Topics::Queue { main, retries, dead_letters } = &destinations.topics else { return Ok(()) };
    let retries = permissions.is_some_and(|permissions| permissions.refusal().is_none()).then_some(retries);
    let copies: Vec<_> =
        retries.into_iter().chain(destinations.needs_dead_letter_topic().then_some(dead_letters)).collect();
    within(&SystemClock, SETTINGS_TIMEOUT, warn_of_replicas(clients, main, &copies)).await;
    if copies.is_empty() {
        return Ok(());
    }
    let admin = clients.admin().await?;
    let all = join_all([main].iter().chain(&copies).map(|topic| admin.settings(&topic.name)));
    let all = within(&SystemClock, SETTINGS_TIMEOUT, all).await.unwrap_or_default();
    let Some((main, others)) = all.split_first() else { return Ok(()) };
    for (topic, settings) in copies.into_iter().zip(others) {
        if topic.role == Role::Retries
            && let Some(millis) = retention_limit(settings, "retention.ms")
        {
            destinations.fit_delays_to(Duration::from_millis(millis.unsigned_abs()));
        }
        for risk in risks(topic.role, settings, main) {
            tracing::warn!(target: LOG, topic = topic.name, "{}", Escaped(&risk));
        }
    }
    Ok(())
}

/// Warns if the loss of one broker would take records of `main` along, or if a retry or dead-letter topic is less safe
/// than `main`.
async fn warn_of_replicas(clients: &Arc<Clients>, main: &Topic, copies: &[&Topic]) {
    let Some(Replicas { count, brokers: 2.. }) = clients.replicas(main).await else { return };
    if count == 1 {
        tracing::warn!(
            target: LOG, topic = main.name,
            "the topic has only one replica, so losing one broker can lose its records; add replicas with \
             `kafka-reassign-partitions`"
        );
    }
    for topic in copies {
        if clients.replicas(topic).await.is_some_and(|own| own.count < count) {
            tracing::warn!(
                target: LOG, topic = topic.name, wanted = count,
                "the retry or dead-letter topic has fewer replicas than the main topic, so a broker failure \
                 is more likely to lose its records; add replicas with `kafka-reassign-partitions`"
            );
        }
    }
}

/// Returns `retention.ms` or `retention.bytes`, if the topic deletes records at that limit.
fn retention_limit(settings: &Settings, name: &str) -> Option<i64> {
    let deletes = settings.0.get("cleanup.policy").is_some_and(|policy| policy.contains("delete"));
    settings.number(name).filter(|limit| deletes && *limit >= 0)
}

/// Returns a warning for each setting of a retry or dead-letter topic that can lose or refuse its records.
fn risks(role: Role, settings: &Settings, main: &Settings) -> impl Iterator<Item = &'static str> + use<> {
    let (age, size) =
        (retention_limit(settings, "retention.ms"), retention_limit(settings, "retention.bytes"));
    let risks = [
        (
            settings.number(MAX_BYTES).zip(main.number(MAX_BYTES)).is_some_and(|(own, main)| own <= main),
            if role == Role::Retries {
                "the largest records may not fit into the retry topic, so their retries would wait in \
                 memory; make `max.message.bytes` 25% higher on the retry topic than on the main topic"
            } else {
                "the largest records may not fit into the dead-letter topic, so dead-lettering them would \
                 fail; make `max.message.bytes` 25% higher on the dead-letter topic than on the main topic"
            },
        ),
        (
            role == Role::DeadLetters && age.or(size).is_some(),
            "Kafka will delete old dead letters, because the dead-letter topic has a retention limit; set \
             its `retention.ms` and `retention.bytes` to -1",
        ),
        (
            role == Role::Retries
                && (size.is_some() || age.is_some_and(|age| age <= LONGEST_DELAY.as_millis() as i64)),
            "Kafka may delete pending retries, because the retry topic's retention is too low; set its \
             `retention.ms` to 30 days and its `retention.bytes` to -1 (see `docs/reference/kafka.md`)",
        ),
    ];
    risks.into_iter().filter_map(|(applies, risk)| applies.then_some(risk))
}
