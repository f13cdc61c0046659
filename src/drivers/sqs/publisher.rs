//! Sends new messages, and copies of received ones.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::{self, Handle};
use uuid::Uuid;

use super::connection::{Connection, LIMIT};
use super::message::{self, Attributes, Original};
use super::names::Name;
use super::sender::{Draft, Sender};
use crate::drivers::common::batcher::{Batcher, Item as _};
use crate::drivers::common::size::check_size;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Message};
use crate::queue::{is_dead_letter_queue, missing};
use crate::source::DeadLetter;

/// The longest delay of a new message.
pub(super) const LONGEST_DELAY: Duration = Duration::from_secs(900);

/// The limit for the body and the attributes of a message. A queue can only lower it.
const MAX_BYTES: usize = 1 << 20;

/// The features of SQS that the user has turned on.
#[derive(Clone, Copy, Default)]
pub(super) struct Features {
    pub(super) native_attributes: bool,
    pub(super) content_deduplication: bool,
    pub(super) only_short_polls: bool,
}

pub(super) struct Publisher {
    features: Features,
    new: Lane,
    /// Separate, so that a burst of new messages delays no settlement.
    copies: Lane,
}

/// A runtime and a queue. Runtimes share no batcher, because each can end by itself.
type Route = (runtime::Id, String);

/// Has a batcher for each queue to which messages are being sent.
struct Lane {
    connection: Arc<Connection>,
    limit: Duration,
    batchers: Mutex<HashMap<Route, Arc<Batcher<Sender>>>>,
}

impl Lane {
    fn batcher(&self, queue: &str) -> Arc<Batcher<Sender>> {
        let key = (Handle::current().id(), queue.to_owned());
        let mut batchers = self.batchers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(batcher) = batchers.get(&key) {
            return Arc::clone(batcher);
        }
        batchers.retain(|_, batcher| Arc::strong_count(batcher) > 1 || !batcher.is_idle());
        let sender =
            Sender { connection: Arc::clone(&self.connection), queue: queue.to_owned(), limit: self.limit };
        Arc::clone(batchers.entry(key).or_insert(Arc::new(Batcher::new(sender, self.limit))))
    }

    async fn send(&self, queue: &str, draft: Draft) -> Result<()> {
        let fix =
            "send less, because SQS also counts the id and the headers, and a binary body grows by a third";
        // SQS itself reports such a message as invalid, and programs rely on that kind.
        check_size("publish", draft.bytes(), MAX_BYTES, fix).map_err(|refused| {
            let invalid = Error::new(ErrorKind::Invalid, "publish").with_context("queue", queue);
            invalid.with_message(refused.message().unwrap_or(fix))
        })?;
        self.batcher(queue).publish(draft).await.map_err(|error| match error.kind() {
            ErrorKind::NotFound => Error::new(ErrorKind::Unroutable, "publish"),
            _ => error,
        })
    }
}

impl Publisher {
    pub(super) fn new(connection: &Arc<Connection>, features: Features, limit: Duration) -> Self {
        let lane = |limit| Lane { connection: Arc::clone(connection), limit, batchers: Mutex::default() };
        Self { features, new: lane(limit), copies: lane(LIMIT) }
    }

    pub(super) async fn publish(&self, queue: &str, message: &Message, delay: Duration) -> Result<()> {
        let is_fifo = Name::new(queue).is_fifo();
        let refused = |kind, text| Err(Error::new(kind, "publish").with_message(text));
        if delay > LONGEST_DELAY {
            return refused(
                ErrorKind::Invalid,
                "SQS delays a message by at most 15 minutes; publish it later",
            );
        }
        if !delay.is_zero() && is_fifo {
            return refused(ErrorKind::Unsupported, "SQS cannot delay single messages of a FIFO queue");
        }
        let mut draft = self.draft(queue, message, Attributes::new(), is_dead_letter_queue(queue))?;
        draft.delay = Some(delay).filter(|delay| !delay.is_zero());
        match header(message, message::DEDUPLICATION) {
            _ if message.is_copy() => {}
            Some(id) if is_fifo => draft.deduplication = Some(id),
            None if is_fifo && self.features.content_deduplication => {
                match self.new.send(queue, Draft { deduplication: None, ..draft.clone() }).await {
                    // A queue without this feature needs an id.
                    Err(error) if error.kind() == ErrorKind::Invalid => {}
                    sent => return sent,
                }
            }
            _ => {}
        }
        self.new.send(queue, draft).await
    }

    /// Sends a received message in the form in which it arrived. SQS never drops the copy as a duplicate.
    pub(super) async fn copy(&self, queue: &str, message: &Message, delay: Option<Duration>) -> Result<()> {
        let (message, Original { mut attributes, trace, .. }) = Original::restore(message);
        let is_dead = DeadLetter::of(&message).is_some();
        if is_dead && attributes.len() >= message::MAX_ATTRIBUTES {
            // Only the record says where the copy belongs. So the attributes move into the properties.
            attributes.clear();
        }
        let delay = delay.map(|delay| delay.min(LONGEST_DELAY));
        let mut draft = Draft { delay, trace, ..self.draft(queue, &message, attributes, is_dead)? };
        match self.copies.send(queue, draft.clone()).await {
            Err(error) if may_be_too_long(&error) && draft.attributes.remove(message::ID).is_some() => {
                self.copies.send(queue, draft).await
            }
            sent => sent,
        }
    }

    /// Sends a dead letter. If it is too long for SQS, leaves out the detail of its cause, then the whole record, and
    /// at last everything but the body.
    pub(super) async fn dead_letter(&self, queue: &str, letter: &Message) -> Result<()> {
        let (letter, Original { attributes, trace, .. }) = Original::restore(letter);
        let attributes = if self.features.native_attributes { attributes } else { Attributes::new() };
        let mut without_detail = letter.headers().clone();
        without_detail.remove("windlass-cause-detail");
        let mut sent = Ok(());
        for letter in [
            letter.clone(),
            letter.clone().with_headers(without_detail),
            letter.clone().with_headers(DeadLetter::remove_from(letter.headers())),
            Message::identified(String::new(), letter.body().clone()),
        ] {
            let draft =
                Draft { trace: trace.clone(), ..self.draft(queue, &letter, attributes.clone(), true)? };
            sent = self.copies.send(queue, draft).await;
            if !sent.as_ref().is_err_and(may_be_too_long) {
                break;
            }
        }
        sent.map_err(|error| match error.kind() {
            ErrorKind::Unroutable => missing("dead-letter", queue),
            _ => error,
        })
    }

    fn draft(&self, queue: &str, message: &Message, mut native: Attributes, is_dead: bool) -> Result<Draft> {
        if self.features.native_attributes {
            message::add_headers(&mut native, message)?;
        }
        let (attributes, is_fifo) = (message::attributes(message, native)?, Name::new(queue).is_fifo());
        let unique = || Uuid::new_v4().to_string();
        let is_valid =
            |id: &String| (1..=128).contains(&id.len()) && id.bytes().all(|c| c.is_ascii_graphic());
        let group = match header(message, message::GROUP) {
            group if !is_fifo => group.filter(is_valid),
            // A dead letter must not wait until the previous one is settled. Its properties keep the group.
            group if is_dead && (group.is_none() || attributes.contains_key(message::PROPERTIES)) => {
                Some(unique())
            }
            group => group.or_else(|| Some("windlass".into())),
        };
        let draft = Draft::new(queue, message::body(message), attributes);
        Ok(Draft { group, deduplication: is_fifo.then(unique), ..draft })
    }
}

fn may_be_too_long(error: &Error) -> bool {
    error.kind() == ErrorKind::Invalid && !error.is_transient()
}

fn header(message: &Message, name: &str) -> Option<String> {
    message.headers().get(name).and_then(HeaderValue::as_str).map(str::to_owned)
}

/// Returns whole seconds, rounded up.
pub(super) fn seconds(duration: Duration) -> i32 {
    let seconds = duration.as_secs() + u64::from(duration.subsec_nanos() > 0);
    i32::try_from(seconds).unwrap_or(i32::MAX)
}
