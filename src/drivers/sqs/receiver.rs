//! Receives the messages of one queue.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aws_sdk_sqs::types::{Message as SqsMessage, MessageSystemAttributeName};
use parking_lot::Mutex;
use uuid::Uuid;

use super::connection::{Effect, LIMIT};
use super::origins::{Origins, had_no_room};
use super::publisher::seconds;
use super::queue::Queue;
use super::{envelope, message};
use crate::clock::{Clock, SystemClock, within};
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{Body, SourceOptions};

/// The time for which a fetch waits for messages. Short, because closing a source waits for the fetch, and the engine
/// allows only 4 s for that.
pub(super) const SHORT_WAIT: Duration = Duration::from_secs(2);

/// The time for which SQS knows the id of a request.
const REPEATS_FOR: Duration = Duration::from_secs(300);

pub(super) struct Receiver {
    pub(super) lease: Duration,
    body: Body,
    /// True until the warning about envelopes is logged.
    watches_for_envelopes: AtomicBool,
    /// Set for a dead-letter queue.
    origins: Option<Origins>,
    /// The id and the start of each failed request to a FIFO queue. With the same id, SQS repeats its reply.
    failed_requests: Mutex<Vec<(String, Instant)>>,
}

impl Receiver {
    pub(super) fn new(queue: &Queue, lease: Duration, options: &SourceOptions) -> Self {
        let is_dead = options.dead_letters_of(&queue.text) == queue.text;
        Self {
            lease,
            body: options.body.clone(),
            watches_for_envelopes: AtomicBool::new(!is_dead),
            origins: is_dead.then(Origins::default),
            failed_requests: Mutex::default(),
        }
    }

    /// Returns messages, and the time from which SQS counts their delivery.
    pub(super) async fn receive(
        &self,
        queue: &Queue,
        max: usize,
        wait: Duration,
    ) -> Result<(Vec<SqsMessage>, Instant)> {
        let now = SystemClock.now();
        if !queue.name().is_fifo() {
            return Ok((self.request(queue, max, wait, None).await?, now));
        }
        let failed = || self.failed_requests.lock();
        let earlier = failed().pop().filter(|(_, start)| now.saturating_duration_since(*start) < REPEATS_FOR);
        let (id, start) = earlier.unwrap_or_else(|| (Uuid::new_v4().to_string(), now));
        let received =
            within(&SystemClock, LIMIT - SHORT_WAIT + wait, self.request(queue, max, wait, Some(&id))).await;
        let received = received.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "receive")));
        if received.as_ref().is_err_and(|error| error.kind() != ErrorKind::Invalid) {
            failed().push((id, start));
        }
        Ok((received?, start))
    }

    async fn request(
        &self,
        queue: &Queue,
        max: usize,
        wait: Duration,
        id: Option<&str>,
    ) -> Result<Vec<SqsMessage>> {
        let received = queue.connection.call("receive", &queue.text, Effect::Receives(wait), |client| {
            client
                .receive_message()
                .queue_url(&queue.url)
                .max_number_of_messages(max as i32)
                .wait_time_seconds(seconds(wait))
                .visibility_timeout(seconds(self.lease))
                .message_attribute_names("All")
                .message_system_attribute_names(MessageSystemAttributeName::All)
                .set_receive_request_attempt_id(id.map(Into::into))
                .send()
        });
        Ok(received.await?.messages.unwrap_or_default())
    }

    /// Converts a message, and takes its body. `max_bytes` is the limit of the queue.
    pub(super) async fn read(&self, queue: &Queue, received: &mut SqsMessage, max_bytes: usize) -> Message {
        let origins = self.origins.as_ref().map(|origins| (origins, had_no_room(received, max_bytes)));
        let message = message::received(received, &queue.text, &self.body);
        if self.watches_for_envelopes.load(Ordering::Relaxed)
            && let Some(text) = envelope::warning(message.body())
            && self.watches_for_envelopes.swap(false, Ordering::Relaxed)
        {
            tracing::warn!(target: "windlass::sqs", queue = queue.text, "{}", Escaped(&text));
        }
        match origins {
            Some((origins, had_no_room)) => origins.record(queue, received, message, had_no_room).await,
            None => message,
        }
    }
}
