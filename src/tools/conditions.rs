//! The filter conditions that dead letters and waiting messages share. Does no I/O.
//!
//! They decide what a purge or a deletion takes, so a condition that is empty selects nothing, and never everything. This
//! file also describes a selection for its confirmation, refuses a change that selects all by accident, and identifies a
//! message by its `fingerprint`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::SystemTime;

use super::error_patterns;
use crate::codec::charset::readable_body;
use crate::codec::compression::MAX_BYTES;
use crate::error::text::shorten;
use crate::error::{Error, ErrorKind, Result};
use crate::handler::routes::cut_kind;
use crate::message::{HeaderValue, Message};
use crate::source::DeadLetter;

/// The number of messages that a confirmation names.
const NAMED: usize = 10;

/// The length at which an id, a key or the value of a filter is cut.
const MAX_CHARACTERS: usize = 100;

/// The type argument of a selection after a filter for one value, such as `id` or `cause`.
///
/// Each such call changes the type, so that a loop over a list of values does not compile. With an empty list, that loop would
/// set no filter, and a purge would delete far more than was meant. Pass the list to `ids` or `any_of` instead.
///
/// ```compile_fail,E0308
/// # fn select(broker: &windlass::Broker, ids: Vec<String>) {
/// let mut letters = windlass::dead_letters::DeadLetters::new(broker, "orders").cause("panic");
/// for id in ids {
///     letters = letters.id(id);
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Narrowed<F>(PhantomData<F>);

/// A message must meet each condition that is set, with any of its values. An empty text is in no message.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Conditions {
    /// An empty set selects nothing.
    pub(super) ids: Option<BTreeSet<String>>,
    pub(super) kinds: Vec<String>,
    pub(super) keys: Vec<String>,
    /// Texts to find in the last error, in which `#` stands for a word with a digit.
    pub(super) errors: Vec<String>,
    /// The name of each header, and its value, or `None` for any value. Each name is a separate condition.
    pub(super) headers: Vec<(String, Option<String>)>,
    /// Texts to find in the body.
    pub(super) texts: Vec<String>,
    /// The [`fingerprint`]s of the messages that a plan has found, or of the one that a dashboard page shows.
    pub(super) fingerprints: Option<Arc<HashSet<u64>>>,
    /// True if the program has passed an empty list for a condition. No message matches then.
    pub(super) has_empty_list: bool,
}

impl Conditions {
    pub(super) fn add_ids(&mut self, ids: impl IntoIterator<Item: Into<String>>) {
        self.ids.get_or_insert_default().extend(ids.into_iter().map(Into::into));
    }

    /// `letter` is the message's dead-letter record, if it has one, and `error` its last error.
    pub(super) fn matches(
        &self,
        message: &Message,
        letter: Option<&DeadLetter>,
        error: Option<&str>,
    ) -> bool {
        !self.has_empty_list
            && self.ids.as_ref().is_none_or(|ids| ids.contains(message.id()))
            && any_or_none(&self.kinds, |kind| kind_of(message, letter) == Some(cut_kind(kind)))
            && any_or_none(&self.keys, |key| has_key(message, key))
            && any_or_none(&self.errors, |text| !text.is_empty() && error.is_some_and(|error| error_patterns::contains(error, text)))
            && self.matches_headers(message)
            && self.fingerprints.as_ref().is_none_or(|known| known.contains(&fingerprint(message)))
            // The body comes last, because it may have to be decompressed.
            && (self.texts.is_empty() || body_contains_any(message, &self.texts))
    }

    fn matches_headers(&self, message: &Message) -> bool {
        self.headers.iter().all(|(name, _)| {
            let Some(found) = message.headers().get(name) else { return false };
            let mut values = self.headers.iter().filter(|(other, _)| other == name);
            values.any(|(_, value)| value.is_none() || value.as_deref() == scalar_text(found).as_deref())
        })
    }

    /// Returns a phrase for each condition, for a confirmation.
    pub(super) fn describe(&self) -> impl Iterator<Item = String> {
        let Self { ids, kinds, keys, errors, headers, texts, fingerprints: _, has_empty_list } = self;
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (name, value) in headers {
            let header = value.as_ref().map_or_else(|| name.clone(), |value| format!("{name}={value}"));
            by_name.entry(name).or_default().push(header);
        }
        let others = [
            any_of("id", ids.iter().flatten()),
            any_of("kind", kinds),
            any_of("key", keys),
            any_of("error contains", errors),
            any_of("body contains", texts),
            has_empty_list.then(|| "an empty list".to_owned()),
        ];
        others.into_iter().chain(by_name.into_values().map(|values| any_of("header", values))).flatten()
    }

    /// Returns true if any condition is set.
    pub(super) fn narrows(&self) -> bool {
        *self != Self::default()
    }
}

/// Returns true if any value matches, or if there is none, because the condition is not set.
pub(super) fn any_or_none<T>(values: &[T], matches: impl Fn(&T) -> bool) -> bool {
    values.is_empty() || values.iter().any(matches)
}

/// In an outbox, the status of the queue names a key together with its destination, so that form matches, too.
fn has_key(message: &Message, key: &str) -> bool {
    message.key().as_deref() == Some(key) || message.key_in_queue().as_deref() == Some(key)
}

/// Returns the kind that a router has recorded, or else the one that the publisher has set.
pub(super) fn kind_of<'a>(message: &'a Message, letter: Option<&'a DeadLetter>) -> Option<&'a str> {
    let kind = letter.and_then(|letter| letter.cause.kind()).or_else(|| message.kind());
    kind.filter(|kind| !kind.is_empty()).map(cut_kind)
}

/// Searches the body as people read it. A body that cannot be decompressed is searched as it was sent.
///
/// Holds one decompressed body, and no lossy copy of binary data, which could be three times as large.
fn body_contains_any(message: &Message, texts: &[String]) -> bool {
    let body = readable_body(message, MAX_BYTES).unwrap_or(Cow::Borrowed(message.body()));
    let is_in = |part: &str| texts.iter().any(|text| !text.is_empty() && part.contains(text));
    body.utf8_chunks().any(|chunk| is_in(chunk.valid()))
}

/// Returns a header as it is typed on a command line. `None` for lists and tables.
fn scalar_text(value: &HeaderValue) -> Option<Cow<'_, str>> {
    Some(match value {
        HeaderValue::Text(text) => text.into(),
        HeaderValue::RawText(bytes) | HeaderValue::Bytes(bytes) => String::from_utf8_lossy(bytes),
        HeaderValue::Bool(value) => value.to_string().into(),
        HeaderValue::F32(number) => number.to_string().into(),
        HeaderValue::F64(number) => number.to_string().into(),
        HeaderValue::Timestamp(seconds) => seconds.to_string().into(),
        other => other.as_i64()?.to_string().into(),
    })
}

/// Returns the time at which a message was dead-lettered, if that is known.
pub(super) fn time_of_death(message: &Message) -> Option<SystemTime> {
    stored_time(&DeadLetter::of(message)?).filter(|at| *at > SystemTime::UNIX_EPOCH)
}

/// Returns `None` for the two causes whose time is not stored, but set each time the message is read.
fn stored_time(letter: &DeadLetter) -> Option<SystemTime> {
    match letter.cause.code() {
        "invalid_properties" | "unreadable" => None,
        _ => Some(letter.at),
    }
}

/// Returns a number that identifies a message in this process. Several can have the same id.
///
/// It must be the same in each delivery and in a copy. So it leaves out the attempts, and the headers that a broker
/// writes.
pub(super) fn fingerprint(message: &Message) -> u64 {
    let mut hasher = DefaultHasher::new();
    (message.id(), message.body()).hash(&mut hasher);
    if let Some(letter) = DeadLetter::of(message) {
        (&letter.cause, &letter.queue, stored_time(&letter)).hash(&mut hasher);
    }
    let is_from_broker =
        |name: &str| name.starts_with("x-") && (name.contains("-death") || name.ends_with("-count"));
    let is_added = |name: &str| {
        DeadLetter::HEADERS.contains(&name)
            || Message::WITHHELD.contains(&name)
            || name == Message::EXPIRES_AT
    };
    for (name, value) in message.headers().iter() {
        if let Some(text) = scalar_text(value).filter(|_| !is_added(name) && !is_from_broker(name)) {
            (name, text).hash(&mut hasher);
        }
    }
    hasher.finish()
}

/// The messages of a plan, in the words of its confirmation.
#[derive(Clone, Default)]
pub struct Scope {
    /// Each condition, such as `kind "spam" or "ad"`.
    pub filters: Vec<String>,
    /// The first messages, such as `id "order-7", key "acme", due in 2h`.
    pub first: Vec<String>,
}

impl Scope {
    /// Names a message, unless there are enough. `state` distinguishes it from others with the same id.
    pub(super) fn note(&mut self, message: &Message, state: impl FnOnce() -> Option<String>) {
        if self.first.len() < NAMED {
            let facts = [any_of("id", [message.id()]), any_of("key", message.key()), state()];
            self.first.push(Vec::from_iter(facts.into_iter().flatten()).join(", "));
        }
    }
}

/// Leaves out the filters, which can quote private data.
impl fmt::Debug for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scope").finish_non_exhaustive()
    }
}

/// Describes a condition that any of its values meets. Returns `None` without a value.
pub(super) fn any_of(label: &str, values: impl IntoIterator<Item: AsRef<str>>) -> Option<String> {
    let quote = |value: &str| format!("\"{}\"", shorten(value, MAX_CHARACTERS));
    let values = Vec::from_iter(values.into_iter().map(|value| quote(value.as_ref())));
    (!values.is_empty()).then(|| format!("{label} {}", values.join(" or ")))
}

/// Returns `Invalid` unless the program has said which messages it means.
pub(super) fn require_choice(has_chosen: bool, operation: &'static str, queue: &str) -> Result<()> {
    if has_chosen {
        return Ok(());
    }
    let text = "no filter is set, so nothing was changed; add one, such as `ids`, or call `all` to select every message";
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text).with_context("queue", queue))
}
