//! Describes the messages that a change selects, and refuses a change that selects all by accident. Does no I/O.

use std::collections::BTreeMap;
use std::fmt;

use super::conditions::Conditions;
use crate::error::text::shorten;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// The number of messages that a confirmation names.
const NAMED: usize = 10;

/// The length at which an id, a key or the value of a filter is cut.
const MAX_CHARACTERS: usize = 100;

/// The messages of a plan, in the words of its confirmation.
#[derive(Clone, Default)]
pub struct Scope {
    /// Each condition, such as `kind "spam" or "ad"`.
    pub filters: Vec<String>,
    /// The first messages, such as `id "order-7", key "acme", due in 2h`.
    pub first: Vec<String>,
}

impl Scope {
    /// Names a message, unless there are enough. `state` tells it from others with the same id.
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

impl Conditions {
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

    /// Returns true if these conditions name some messages.
    pub(super) fn narrows(&self) -> bool {
        *self != Self::default()
    }
}

/// Returns `Invalid` unless the program has said which messages it means.
pub(super) fn require_choice(has_chosen: bool, operation: &'static str, queue: &str) -> Result<()> {
    if has_chosen {
        return Ok(());
    }
    let text = "no filter is set, so nothing was changed; add one, such as `ids`, or call `all` to select every message";
    Err(Error::new(ErrorKind::Invalid, operation).with_message(text).with_context("queue", queue))
}
