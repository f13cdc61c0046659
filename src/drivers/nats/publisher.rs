//! Publishes messages: now, after a delay, to a subject, or again after they were dead-lettered.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use uuid::Uuid;

use super::api::{Api, Stream};
use super::connection::Session;
use super::errors::Refusal;
use super::message::{self, Block};
use super::names::{self, Names, is_literal_subject, redrive_queue};
use super::parts;
use super::queues::is_private;
use super::subjects::Subjects;
use crate::clock::{Clock, LONGEST_WAIT, SystemClock};
use crate::drivers::common::reconnect::Reconnecting;
use crate::drivers::common::window::Window;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::missing;

const DEFAULT_LIMIT: Duration = Duration::from_secs(5);

/// The number of places for unconfirmed messages, and the bytes that one place stands for.
const PLACES: u32 = 1_024;
const PLACE_BYTES: usize = 16 * 1024;

pub(super) struct Publisher {
    connection: Arc<Reconnecting<Session>>,
    window: Window,
    limit: Duration,
    /// The streams that are known to allow schedules. The server cannot turn them off again.
    scheduling: Mutex<HashSet<String>>,
    subjects: Subjects,
}

impl Publisher {
    pub(super) fn new(connection: Arc<Reconnecting<Session>>, limit: Option<Duration>) -> Self {
        let limit = limit.unwrap_or(DEFAULT_LIMIT);
        Self {
            connection,
            window: Window::new(PLACES),
            limit,
            scheduling: Mutex::default(),
            subjects: Subjects::default(),
        }
    }

    pub(super) async fn publish(&self, queue: &str, message: &Message) -> Result<()> {
        let stream = names::stream(queue);
        let stored = self
            .store(names::subject(&stream), Block::for_stream(&stream).with_route_of(message), message)
            .await;
        self.explain(queue, stored).await
    }

    pub(super) async fn publish_after(&self, queue: &str, message: &Message, delay: Duration) -> Result<()> {
        let stream = names::stream(queue);
        let due = humantime::format_rfc3339_nanos(SystemClock.wall() + delay.min(LONGEST_WAIT));
        let scheduling = || self.scheduling.lock().unwrap_or_else(PoisonError::into_inner);
        // An older server would store the message, and never deliver it.
        if !scheduling().contains(&stream) {
            let found = self.stream(queue).await?;
            if !found.is_own() || !found.allow_msg_schedules {
                return Err(Error::new(ErrorKind::Unsupported, "publish after a delay").with_message(
                    format!(
                        "stream \"{stream}\" cannot delay messages; use a queue from `create_queue` with \
                     `allow_msg_schedules`, which needs NATS 2.12 and no `max_bytes`"
                    ),
                ));
            }
            scheduling().insert(stream.clone());
        }
        let block = Block::for_stream(&stream)
            .with("Nats-Schedule", &format!("@at {due}"))
            .with("Nats-Schedule-Target", &names::subject(&stream));
        // A schedule replaces an earlier one with the same subject.
        let subject = names::delayed(&stream, &Uuid::new_v4().simple().to_string());
        let stored = self.store(subject, block, message).await;
        self.explain(queue, stored).await
    }

    pub(super) async fn publish_to(&self, stream: &str, subject: &str, message: &Message) -> Result<()> {
        let error = |kind, text| Error::new(kind, "publish").with_message(text);
        // Subjects with a `$` are commands to the server.
        if !is_literal_subject(subject) || subject.starts_with('$') {
            let text = "remove spaces, wildcards, empty words and a leading `$`, and use at most 2,048 bytes";
            return Err(error(ErrorKind::Invalid, format!("the subject {subject:?} is invalid; {text}")));
        }
        let stream = names::stream(stream);
        let store = async {
            let session = self.connection.get().await?;
            if !Box::pin(self.subjects.takes(api(&session), &stream, subject)).await? {
                return Err(Error::new(ErrorKind::NotFound, "publish"));
            }
            // A header that names the stream would make other streams refuse their copies of the message.
            self.store(subject.into(), Block::new(), message).await
        };
        match store.await {
            Err(cause) if found_no_stream(&cause) => Err(error(
                ErrorKind::NotFound,
                format!(
                    "stream \"{stream}\" does not take the subject {subject:?}; check its name and its subjects"
                ),
            )),
            stored => stored,
        }
    }

    /// Publishes a dead letter again: to the end of its dead-letter queue, or for the consumer that it came from.
    pub(super) async fn republish(&self, names: &Names, message: &Message) -> Result<()> {
        let (origin, mut queue) = (message::group(message), names.queue.clone());
        if !names.is_dead_letter_queue() {
            let group = origin.unwrap_or(&names.group);
            if !is_private(&self.stream(&queue).await?, group) {
                queue = redrive_queue(&queue, group);
            }
        }
        let (stream, group) = (names::stream(&queue), origin.filter(|_| names.is_dead_letter_queue()));
        let copy =
            async |session: Arc<Session>, _| parts::store_copy(api(&session), &stream, message, group).await;
        match self.window.publish(self.limit, weight(message), self.connection.get(), copy).await {
            Err(error) if found_no_stream(&error) => Err(missing("publish", &queue)),
            stored => stored,
        }
    }

    async fn store(&self, subject: String, block: Block, message: &Message) -> Result<()> {
        let headers = block.end_message(message)?;
        let store = async |session: Arc<Session>, _| {
            api(&session).store(subject, &headers, message.body()).await.map(drop)
        };
        self.window.publish(self.limit, weight(message), self.connection.get(), store).await
    }

    /// Returns the stream of a queue, or `Unroutable`.
    async fn stream(&self, queue: &str) -> Result<Stream> {
        let session = self.connection.get().await?;
        let stream = Box::pin(api(&session).stream(&names::stream(queue))).await?;
        stream.ok_or_else(|| Error::new(ErrorKind::Unroutable, "publish"))
    }

    /// Finds the reason for which no stream has taken the subject of a queue.
    async fn explain(&self, queue: &str, stored: Result<()>) -> Result<()> {
        if !stored.as_ref().is_err_and(found_no_stream) {
            return stored;
        }
        let error = |kind, text: String| Err(Error::new(kind, "publish").with_message(text));
        match self.stream(queue).await {
            Ok(stream) if stream.is_own() => {
                error(ErrorKind::Refused, format!("the stream of queue \"{queue}\" has no leader; try again"))
            }
            Ok(Stream { name, .. }) => error(
                ErrorKind::Invalid,
                format!("stream \"{name}\" has subjects of its own; choose one with `publish_to`"),
            ),
            // The user may only publish.
            Err(cause) if cause.kind() == ErrorKind::Refused && !cause.is_transient() => {
                Err(Error::new(ErrorKind::Unroutable, "publish"))
            }
            Err(cause) => Err(cause),
        }
    }
}

fn api(session: &Session) -> Api<'_> {
    Api { session, operation: "publish" }
}

fn weight(message: &Message) -> u32 {
    u32::try_from(message.body().len() / PLACE_BYTES + 1).unwrap_or(PLACES)
}

/// Returns true if the subject of a message belongs to no stream, or to another one than expected.
fn found_no_stream(error: &Error) -> bool {
    error.kind() == ErrorKind::NotFound || Refusal::is(error, &[Refusal::OTHER_STREAM])
}
