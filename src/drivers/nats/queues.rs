//! Creates, finds and deletes the streams and consumers of queues.
//!
//! A queue from `create_queue` is a work-queue stream with one durable consumer. A source can also read a consumer of
//! another program's stream. Publishing a redriven message there would reach the other readers, too, so such a source
//! also reads a *redrive queue* of its own. [`is_private`] tells the two cases apart.

use std::time::Duration;

use serde_json::{Value, json};

use super::api::{Api, Consumer, ELECTION_PAUSE, Stream};
use super::connection::Session;
use super::errors::lost_exclusive_queue;
use super::names::{self, Address, CLAIM_CONSUMER, DEFAULT_GROUP, Names, redrive_queue};
use super::{checks, claims, domains, replicas};
use crate::clock::{Clock, SystemClock, after};
use crate::codec::queue::{dead_letter_queue, is_dead_letter_queue, missing, taken};
use crate::error::{Error, ErrorKind, Fix, Result};

pub(super) const DEFAULT_LEASE: Duration = Duration::from_secs(30);

/// The first version of the server that can delay messages.
const SCHEDULES_SINCE: [u32; 3] = [2, 12, 0];

/// A stream with one of its consumers.
pub(super) struct Queue {
    pub(super) stream: Stream,
    pub(super) consumer: Consumer,
}

impl Queue {
    /// Returns `None` if the queue is missing, and an error if a shared stream lacks this consumer.
    async fn find(api: Api<'_>, queue: &str, group: &str) -> Result<Option<Self>> {
        let name = names::stream(queue);
        let Some(stream) = api.stream(&name).await? else {
            return Box::pin(Self::find_subscriber(api, queue)).await;
        };
        if claims::is_expired(api, &stream).await? {
            return Ok(None);
        }
        let consumer = if stream.is_claim() && group == DEFAULT_GROUP { CLAIM_CONSUMER } else { group };
        match api.consumer(&name, consumer).await? {
            Some(consumer) => Ok(Some(Self { stream, consumer })),
            None if is_private(&stream, group) => Ok(None),
            None => Err(Error::new(ErrorKind::NotFound, api.operation)
                .with_fix(format!("stream \"{name}\" has no consumer \"{group}\""), Fix::NameConsumer)),
        }
    }

    async fn find_subscriber(api: Api<'_>, queue: &str) -> Result<Option<Self>> {
        let Some(Address { stream, consumer }) = Address::of_subscriber(queue) else { return Ok(None) };
        match claims::live_reader(api, &stream, &consumer).await? {
            Some(_) => Self::at(api, &stream, &consumer).await,
            None => Ok(None),
        }
    }

    async fn at(api: Api<'_>, stream: &str, consumer: &str) -> Result<Option<Self>> {
        let found = api.stream(stream).await?.zip(api.consumer(stream, consumer).await?);
        Ok(found.map(|(stream, consumer)| Self { stream, consumer }))
    }

    /// Returns the stream and the consumer of a queue, or `NotFound`.
    pub(super) async fn get(api: Api<'_>, queue: &str, group: &str) -> Result<Self> {
        Self::find(api, queue, group).await?.ok_or_else(|| {
            let error = missing(api.operation, queue);
            let text = error.message().unwrap_or_default().to_owned();
            match is_dead_letter_queue(queue) && !queue.contains('@') {
                true => error.with_message(format!(
                    "{text}; if the dead letters come from another application's stream, set the `group` option \
                     to the name of the JetStream consumer that reads that stream"
                )),
                false => error,
            }
        })
    }

    /// Returns the queue, and then its redrive queue if it has one.
    pub(super) async fn inspect(api: Api<'_>, names: &Names) -> Result<(Self, Option<Self>)> {
        let main = Self::get(api, &names.queue, &names.group).await?;
        let redriven = match is_private(&main.stream, &names.group) {
            true => None,
            false => Self::find(api, &redrive_queue(&names.queue, &names.group), DEFAULT_GROUP).await?,
        };
        Ok((main, redriven))
    }

    /// Like [`inspect`](Self::inspect), for a source. Checks all settings, and creates the queues for copies.
    pub(super) async fn open(api: Api<'_>, names: &Names) -> Result<(Self, Option<Self>)> {
        if let Some(Address { stream, consumer }) = &names.exclusive {
            let found = Self::at(api, stream, consumer).await?;
            return Ok((found.ok_or_else(|| lost_exclusive_queue(api.operation, &names.queue))?, None));
        }
        let main = Self::get(api, &names.queue, &names.group).await?;
        if main.consumer.owner().is_some() {
            return Err(taken(api.operation, &names.queue));
        }
        let is_private = is_private(&main.stream, &names.group);
        checks::consumer(&main.consumer, &main.stream, is_private && !names.is_dead_letter_queue())?;
        if names.needs_dead_letter_queue() {
            main.prepare_target(api, &names.dead_letters, names.has_default_dead_letters()).await?;
        }
        if is_private {
            return Ok((main, None));
        }
        let name = redrive_queue(&names.queue, &names.group);
        // An existing one may still have messages from the time before the source began to discard.
        if names.discards && api.stream(&names::stream(&name)).await?.is_none() {
            return Ok((main, None));
        }
        main.prepare_target(api, &name, true).await?;
        let redriven = Self::get(api, &name, DEFAULT_GROUP).await?;
        checks::consumer(&redriven.consumer, &redriven.stream, true)?;
        checks::redrive_queue(&redriven.stream)?;
        Ok((main, Some(redriven)))
    }

    /// Checks a queue that gets copies of this one's messages. If it is missing and `may_create` is true, creates it.
    async fn prepare_target(&self, api: Api<'_>, queue: &str, may_create: bool) -> Result<()> {
        let name = names::stream(queue);
        let mut found = api.stream(&name).await?;
        // Another source may be creating the queue.
        if found.as_ref().is_some_and(|found| found.is_own() && !found.is_claim())
            && api.consumer(&name, DEFAULT_GROUP).await?.is_none()
        {
            found = None;
        }
        let stream = match found {
            Some(stream) => stream,
            None if may_create => {
                let created = create_one(api, queue, Some(self)).await;
                created.map_err(|error| {
                    let reason = error.message().map_or_else(|| error.kind().to_string(), Into::into);
                    error.with_message(format!(
                        "queue \"{queue}\" is missing, and could not be created automatically: {reason}; to \
                         create it yourself, use `create_queue`"
                    ))
                })?
            }
            None => return Err(missing(api.operation, queue)),
        };
        checks::target(queue, &stream, &self.stream, api.session.server.max_payload)
    }
}

/// Returns true if a message that is published to the stream reaches only this consumer.
pub(super) fn is_private(stream: &Stream, group: &str) -> bool {
    stream.is_own() && group == DEFAULT_GROUP
}

/// Creates a queue and its dead-letter queue. Leaves the stream of another program alone.
pub(super) async fn create(api: Api<'_>, queue: &str) -> Result<()> {
    if create_one(api, queue, None).await?.is_own() && !is_dead_letter_queue(queue) {
        create_one(api, &dead_letter_queue(queue), None).await?;
    }
    Ok(())
}

/// Creates the missing parts of a queue. It gets the lease of its `origin`.
async fn create_one(api: Api<'_>, queue: &str, origin: Option<&Queue>) -> Result<Stream> {
    let name = names::stream(queue);
    let stream = match Box::pin(find_unclaimed(api, queue)).await? {
        Some(stream) => stream,
        None => {
            domains::check_new(api, &name).await?;
            let may_delay = origin.is_none() && !is_dead_letter_queue(queue);
            let config = stream_config(api.session, &name, may_delay);
            Box::pin(replicas::create_stream(api, &name, config, origin.map(|origin| &origin.stream)))
                .await?;
            Box::pin(find_unclaimed(api, queue)).await?.ok_or_else(|| missing(api.operation, queue))?
        }
    };
    if stream.is_own() && api.consumer(&name, DEFAULT_GROUP).await?.is_none() {
        let lease =
            origin.map(|origin| origin.consumer.config.lease()).or(api.session.options.endpoint.lease);
        let nanoseconds = i64::try_from(lease.unwrap_or(DEFAULT_LEASE).as_nanos()).unwrap_or(i64::MAX);
        api.create_consumer(&name, DEFAULT_GROUP, consumer_config(&name, nanoseconds)).await?;
    }
    Ok(stream)
}

/// Returns the stream of a queue. Refuses a claimed queue, and removes one whose owner is gone.
async fn find_unclaimed(api: Api<'_>, queue: &str) -> Result<Option<Stream>> {
    let name = names::stream(queue);
    let end = after(SystemClock.now(), claims::REMOVAL_LEASE * 2);
    loop {
        match api.stream(&name).await? {
            Some(stream) if stream.is_claim() => {}
            found => return Ok(found),
        }
        if !claims::remove_if_expired(api, &name).await? || end <= SystemClock.now() {
            return Err(taken(api.operation, queue));
        }
        // Another process can be the one that removes it.
        SystemClock.sleep(ELECTION_PAUSE).await;
    }
}

/// Sets the `ack_wait` of the consumer of a queue, in nanoseconds.
pub(super) async fn set_lease(api: Api<'_>, stream: &str, ack_wait: i64) -> Result<()> {
    api.update_consumer(stream, DEFAULT_GROUP, consumer_config(stream, ack_wait)).await
}

fn consumer_config(stream: &str, ack_wait: i64) -> Value {
    json!({
        "durable_name": DEFAULT_GROUP,
        "filter_subject": names::subject(stream),
        "deliver_policy": "all",
        "ack_policy": "explicit",
        "ack_wait": ack_wait,
        "max_deliver": -1,
        // Messages that wait for a retry count towards this limit.
        "max_ack_pending": -1,
    })
}

/// Returns the settings for the stream of a new queue. With `may_delay`, it allows delayed messages if the server can.
pub(super) fn stream_config(session: &Session, name: &str, may_delay: bool) -> Value {
    let options = &session.options;
    let mut config = json!({
        "name": name,
        "subjects": names::subjects(name),
        "retention": "workqueue",
        "storage": "file",
        "max_bytes": options.max_bytes.map_or(json!(-1), |bytes| json!(bytes)),
        "discard": "new",
    });
    // The server allows schedules only with `discard: old`, which deletes nothing while there is no limit.
    if options.max_bytes.is_none() && may_delay && session.server.is_at_least(SCHEDULES_SINCE) {
        (config["discard"], config["allow_msg_schedules"]) = ("old".into(), true.into());
    }
    config
}

pub(super) async fn delete(api: Api<'_>, queue: &str) -> Result<()> {
    match api.stream(&names::stream(queue)).await? {
        Some(stream) => {
            check_deletion(&stream)?;
            api.delete_stream(&stream.name).await
        }
        None => match Address::of_subscriber(queue) {
            Some(Address { stream, consumer }) => api.delete_consumer(&stream, &consumer).await,
            None => Ok(()),
        },
    }
}

/// Returns an error for the stream of another program.
pub(super) fn check_deletion(stream: &Stream) -> Result<()> {
    if stream.is_own() {
        return Ok(());
    }
    let text = format!(
        "stream \"{}\" was created by another application, so windlass will not delete it; use `nats stream \
         rm`",
        stream.name
    );
    Err(Error::new(ErrorKind::Unsupported, "delete queue").with_message(text))
}
