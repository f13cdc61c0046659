//! Implements [`Registry`] for exclusive queues: creates, renews and deletes the consumers of subscribers and of
//! claims.
//!
//! A topic and a claimed queue are interest streams, which keep a message only while a consumer needs it. Each owner
//! has two consumers, which the server deletes when the renewals stop. The *reader* delivers the messages, and the
//! *lease* shows that the owner is alive. One alone would not do, because newer servers keep a consumer until its last
//! retry is due.
//!
//! The lease is always created before the reader. A *sweep* deletes what crashed owners have left behind. The steps for
//! the stream of a claim are in [`claims`].

use std::collections::BTreeSet;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::api::Api;
use super::claims::{self, LEASE_RETRY_DELAY, REMOVAL_LEASE, live_reader, owned_config, owner_of};
use super::connection::{REPLY_TIMEOUT, Session};
use super::errors::unready;
use super::names::{self, Address};
use super::{LOG, domains, queues, replicas};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::shared::connecting::reconnect::Reconnecting;
use crate::drivers::shared::exclusive::{Ownership, Registry};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

const SWEEP: &str = "remove expired queues";

pub(super) struct NatsRegistry {
    connection: Arc<Reconnecting<Session>>,
    /// The streams of the topics that this connection has used since the last sweep.
    topics: Mutex<BTreeSet<String>>,
    /// True once the server has refused that part of a sweep. It would log each further attempt.
    skips_topics: AtomicBool,
    skips_claims: AtomicBool,
}

impl NatsRegistry {
    pub(super) fn new(connection: Arc<Reconnecting<Session>>) -> Self {
        Self { connection, topics: Mutex::default(), skips_topics: false.into(), skips_claims: false.into() }
    }

    /// Includes the stream of a topic in the next sweep.
    pub(super) fn note_topic(&self, stream: &str) {
        let mut topics = self.topics.lock();
        if !topics.contains(stream) {
            topics.insert(stream.to_owned());
        }
    }
}

impl Registry for NatsRegistry {
    async fn acquire(&self, ownership: &Ownership) -> Result<bool> {
        let (session, address) = (self.connection.get().await?, Address::of(ownership));
        let api = Api { session: &session, operation: ownership.operation() };
        if ownership.topic.is_some() {
            self.note_topic(&address.stream);
        }
        if !Box::pin(take_lease(api, ownership, &address)).await? {
            return Ok(false);
        }
        let finish = async {
            create_reader(api, ownership, &address).await?;
            match ownership.topic {
                None => claims::open(api, &address.stream, &ownership.owner).await,
                Some(_) => Ok(()),
            }
        };
        let Err(error) = Box::pin(finish).await else { return Ok(true) };
        // The caller may try again at once.
        if let Err(error) = Box::pin(self.release(ownership)).await {
            let (queue, error) = (ownership.name(), Chain(&error));
            tracing::debug!(target: LOG, queue, error = %Escaped(&error), "an unused lease stays until it ends");
        }
        Err(error)
    }

    async fn renew(&self, ownership: &Ownership) -> Result<bool> {
        let (session, Address { stream, consumer }) = (self.connection.get().await?, Address::of(ownership));
        let (api, lease) = (Api { session: &session, operation: "renew" }, names::lease(&consumer));
        if ownership.topic.is_some() {
            self.note_topic(&stream);
        }
        // Does not wait for the owner, because acks often work while the API of a cluster does not.
        let (lease_touched, reader_touched) =
            tokio::join!(touch(api, &stream, &lease), touch(api, &stream, &consumer));
        let reader = live_reader(api, &stream, &consumer).await?;
        if reader.is_none_or(|reader| reader.owner() != Some(&ownership.owner)) {
            return Ok(false);
        }
        lease_touched.and(reader_touched)?;
        if ownership.topic.is_none() {
            Box::pin(claims::keep_open(api, &stream)).await?;
        }
        Ok(true)
    }

    async fn is_owner(&self, ownership: &Ownership) -> Result<bool> {
        // No other source has the name of a subscriber's consumer.
        if ownership.topic.is_some() {
            return Ok(true);
        }
        let (session, Address { stream, consumer }) = (self.connection.get().await?, Address::of(ownership));
        let api = Api { session: &session, operation: "receive" };
        let found = session.await_reply(Duration::from_secs(1), owner_of(api, &stream, &consumer)).await;
        let owner = found.ok_or_else(|| Error::new(ErrorKind::Timeout, "receive"))??;
        Ok(owner.is_some_and(|owner| owner == ownership.owner))
    }

    async fn release(&self, ownership: &Ownership) -> Result<()> {
        let (session, Address { stream, consumer }) = (self.connection.get().await?, Address::of(ownership));
        let (api, lease) = (Api { session: &session, operation: "close" }, names::lease(&consumer));
        if ownership.topic.is_some() {
            api.delete_consumer(&stream, &consumer).await?;
            return api.delete_consumer(&stream, &lease).await;
        }
        match owner_of(api, &stream, &lease).await? {
            Some(owner) if owner == ownership.owner => api.delete_stream(&stream).await,
            None if api.stream(&stream).await?.is_some_and(|found| found.is_claim()) => {
                Box::pin(claims::remove_if_expired(api, &stream)).await.map(drop)
            }
            _ => Ok(()),
        }
    }

    async fn remove_expired(&self) -> Result<()> {
        let session = self.connection.get().await?;
        let topics = take(&mut *self.topics.lock());
        let api = Api { session: &session, operation: SWEEP };
        let topics_swept = unless_forbidden(&self.skips_topics, remove_subscribers(api, topics)).await;
        unless_forbidden(&self.skips_claims, remove_claims(api)).await.and(topics_swept)
    }
}

/// Creates the stream and the lease. Returns false if another queue has the name.
async fn take_lease(api: Api<'_>, ownership: &Ownership, address: &Address) -> Result<bool> {
    let (Address { stream, consumer }, is_claim) = (address, ownership.topic.is_none());
    let end = after(SystemClock.now(), REMOVAL_LEASE + Duration::from_secs(2));
    while SystemClock.now() < end {
        match api.stream(stream).await? {
            Some(found) if is_claim && !found.is_claim() => return Ok(false),
            Some(found) if found.retention != "interest" => {
                let text = format!(
                    "stream \"{stream}\" already exists, but was not created by `subscribe`; delete the \
                     stream, or use another topic"
                );
                return Err(api.error(ErrorKind::Unsupported, text));
            }
            Some(_) => {
                match claims::take_lease(api, stream, consumer, &ownership.owner, ownership.lease).await? {
                    Some(holder) if !claims::is_remover(&holder) => return Ok(holder == ownership.owner),
                    _ => SystemClock.sleep(LEASE_RETRY_DELAY).await,
                }
            }
            None => {
                if is_claim {
                    domains::check_new(api, stream).await?;
                }
                let config = stream_config(api.session, stream, is_claim);
                Box::pin(replicas::create_stream(api, stream, config, None)).await?;
            }
        }
    }
    Err(unready(api.operation, format!("another process is deleting stream \"{stream}\"; try again")))
}

fn stream_config(session: &Session, stream: &str, is_claim: bool) -> Value {
    let mut config = queues::stream_config(session, stream, is_claim);
    config["retention"] = "interest".into();
    if is_claim {
        config["subjects"] = json!([names::claim_subject(stream)]);
        config["first_seq"] = claims::first_sequence().into();
    }
    config
}

/// Creates the consumer that delivers the messages. That of an earlier owner goes first, and its messages with it.
async fn create_reader(api: Api<'_>, ownership: &Ownership, address: &Address) -> Result<()> {
    let Address { stream, consumer } = address;
    match api.consumer(stream, consumer).await? {
        Some(found) if found.owner() == Some(&ownership.owner) => return touch(api, stream, consumer).await,
        Some(_) => api.delete_consumer(stream, consumer).await?,
        None => {}
    }
    let config = owned_config(consumer, names::subject(stream), &ownership.owner, ownership.lease);
    api.create_consumer(stream, consumer, config).await
}

/// Shows a consumer that its owner is alive. The server counts each ack as activity, also one for no message.
async fn touch(api: Api<'_>, stream: &str, consumer: &str) -> Result<()> {
    let renew = || async {
        let reply = api.session.send(api.operation, domains::probe(stream, consumer), b"", "+WPI");
        let reply = api.session.await_reply(REPLY_TIMEOUT / 2, reply.get()).await;
        reply.ok_or_else(|| Error::new(ErrorKind::Timeout, api.operation))?.map(drop)
    };
    api.retry_during_election(renew).await
}

/// Runs a part of the sweep, unless the user lacks a permission for it. The server then removes the consumers later.
async fn unless_forbidden(skips: &AtomicBool, part: impl Future<Output = Result<()>>) -> Result<()> {
    if skips.load(Ordering::Relaxed) {
        return Ok(());
    }
    let result = Box::pin(part).await;
    let is_forbidden = |error: &Error| error.kind() == ErrorKind::Refused && !error.is_transient();
    skips.store(result.as_ref().is_err_and(is_forbidden), Ordering::Relaxed);
    result
}

/// Deletes the consumers whose lease has ended. The lease is created first, so a new subscriber is never among them.
async fn remove_subscribers(api: Api<'_>, topics: BTreeSet<String>) -> Result<()> {
    for stream in topics {
        let all = BTreeSet::from_iter(api.consumer_names(&stream).await?);
        let lacks_lease = |name: &&String| !names::is_lease(name) && !all.contains(&names::lease(name));
        for consumer in all.iter().filter(lacks_lease) {
            // Other programs can have consumers, too.
            if owner_of(api, &stream, consumer).await?.is_some()
                && api.consumer(&stream, &names::lease(consumer)).await?.is_none()
            {
                api.delete_consumer(&stream, consumer).await?;
            }
        }
    }
    Ok(())
}

/// Deletes the streams of claims that have lost a consumer. Removes many at once, because each removal waits for
/// publishers.
async fn remove_claims(api: Api<'_>) -> Result<()> {
    let mut found = api.streams_with(&names::claim_subject("*")).await?;
    found.retain(|stream| stream.is_claim() && stream.content.consumer_count < 2);
    let remove = |name: String| async move { claims::remove_if_expired(api, &name).await.map(drop) };
    stream::iter(found).map(|stream| Ok(stream.name)).try_for_each_concurrent(256, remove).await
}
