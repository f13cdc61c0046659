//! The query of a URL that selects a queue and some of its dead letters.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use crate::dead_letters::DeadLetters;
use crate::overview::Overview;

/// A form sends its empty fields, too, so an empty text is no condition.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Selection {
    pub(super) name: String,
    pub(super) group: String,
    pub(super) cause: String,
    /// The kind of the message. Released URLs use the name `kind` for a group.
    pub(super) message_kind: String,
    pub(super) error: String,
    /// `name` or `name=value`.
    pub(super) header: String,
    pub(super) text: String,
    pub(super) id: String,
    /// The key of one group of a breakdown.
    pub(super) kind: Option<u64>,
    /// The fingerprint of one dead letter.
    pub(super) letter: Option<u64>,
    /// The number of matches before the shown ones.
    pub(super) skip: u64,
}

impl Selection {
    pub(super) fn of(queue: &str, group: Option<&str>) -> Self {
        Self { name: queue.into(), group: group.unwrap_or_default().into(), ..Self::default() }
    }

    pub(super) fn group(&self) -> Option<&str> {
        given(&self.group)
    }

    /// Returns the selection of the whole queue.
    pub(super) fn all(&self) -> Self {
        Self::of(&self.name, self.group())
    }

    pub(super) fn has_filter(&self) -> bool {
        *self != Self { skip: self.skip, ..self.all() }
    }

    pub(super) fn letters(&self, overview: &Overview) -> DeadLetters {
        let mut letters = overview.dead_letters(&self.name, self.group()).exactly(self.kind, self.letter);
        letters = given(&self.cause).into_iter().fold(letters, DeadLetters::cause);
        letters = given(&self.message_kind).into_iter().fold(letters, DeadLetters::kind);
        letters = given(&self.error).into_iter().fold(letters, DeadLetters::error_contains);
        letters = given(&self.text).into_iter().fold(letters, DeadLetters::body_contains);
        letters = given(&self.id).into_iter().fold(letters, DeadLetters::id);
        letters = match given(&self.header).map(|header| header.split_once('=').ok_or(header)) {
            Some(Ok((name, value))) => letters.header(name, value),
            Some(Err(name)) => letters.has_header(name),
            None => letters,
        };
        if self.letter.is_some() { letters.limit(1) } else { letters }
    }

    /// Returns the relative URL of a page for this selection.
    pub(super) fn url(&self, page: &str) -> String {
        let number = |number: Option<u64>| number.map(|number| number.to_string()).unwrap_or_default();
        let fields = [
            ("name", &self.name),
            ("group", &self.group),
            ("cause", &self.cause),
            ("message_kind", &self.message_kind),
            ("error", &self.error),
            ("header", &self.header),
            ("text", &self.text),
            ("id", &self.id),
            ("kind", &number(self.kind)),
            ("letter", &number(self.letter)),
            ("skip", &number(Some(self.skip).filter(|skip| *skip > 0))),
        ];
        let fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
        let fields =
            fields.map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)));
        format!("{page}?{}", Vec::from_iter(fields).join("&"))
    }
}

fn given(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}
