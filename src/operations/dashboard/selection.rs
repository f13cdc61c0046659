//! The query of a URL that selects a queue, and some of its dead letters or waiting messages.

use std::sync::Arc;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use crate::dead_letters::DeadLetters;
use crate::live::WaitingMessages;
use crate::message::Message;
use crate::operations::conditions::{Conditions, fingerprint};
use crate::overview::Overview;

/// The number of messages on a page.
pub(super) const ROWS: u64 = 25;

/// The length of the longest id or key in a URL. A page has many URLs.
const LONGEST_ID: usize = 256;

/// A list of waiting messages.
#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum List {
    Ready,
    Delayed,
    InFlight,
}

impl List {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Delayed => "delayed",
            Self::InFlight => "in-flight",
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Ready => "Ready",
            Self::Delayed => "Delayed",
            Self::InFlight => "In flight",
        }
    }
}

/// A form sends its empty fields, too, so an empty text is no condition.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Selection {
    pub(super) name: String,
    pub(super) group: String,
    /// `None` for dead letters.
    pub(super) list: Option<List>,
    pub(super) cause: String,
    /// The kind of the message. Released URLs use the name `kind` for a group.
    pub(super) message_kind: String,
    pub(super) key: String,
    pub(super) error: String,
    /// `name` or `name=value`.
    pub(super) header: String,
    pub(super) text: String,
    pub(super) id: String,
    /// The key of one group of a breakdown.
    pub(super) kind: Option<u64>,
    /// The fingerprint of one message.
    pub(super) letter: Option<u64>,
    /// The number of matches before the shown ones.
    pub(super) skip: u64,
    /// True if dead letters are shown in the order of their queue, and not the newest first.
    pub(super) oldest_first: bool,
    /// True if the page reads all dead letters, however long that takes.
    pub(super) read_all: bool,
}

impl Selection {
    pub(super) fn of(queue: &str, group: Option<&str>) -> Self {
        Self { name: queue.into(), group: group.unwrap_or_default().into(), ..Self::default() }
    }

    pub(super) fn group(&self) -> Option<&str> {
        given(&self.group)
    }

    /// Returns the selection of a whole list of this queue.
    pub(super) fn of_list(&self, list: Option<List>) -> Self {
        Self { list, ..Self::of(&self.name, self.group()) }
    }

    /// Returns the selection of the whole list.
    pub(super) fn all(&self) -> Self {
        self.of_list(self.list)
    }

    /// Returns the selection of one message. A shared dead-letter queue can need its id for a purge.
    pub(super) fn only(&self, message: &Message) -> Self {
        let id = Some(message.id()).filter(|id| id.len() <= LONGEST_ID).unwrap_or_default();
        Self { id: id.into(), letter: Some(fingerprint(message)), ..self.clone() }
    }

    /// Returns the URL that lists the ready messages with this key, unless the key is too long for one.
    pub(super) fn url_of_key(&self, key: &str) -> Option<String> {
        (1..=LONGEST_ID)
            .contains(&key.len())
            .then(|| Self { key: key.into(), ..self.of_list(Some(List::Ready)) }.list_url())
    }

    pub(super) fn reversed(&self) -> Self {
        Self { oldest_first: !self.oldest_first, skip: 0, ..self.clone() }
    }

    pub(super) fn newest_first(&self) -> Self {
        Self { oldest_first: false, ..self.clone() }
    }

    pub(super) fn reading_all(&self) -> Self {
        Self { read_all: true, skip: 0, ..self.clone() }
    }

    pub(super) fn has_filter(&self) -> bool {
        *self
            != Self {
                skip: self.skip,
                oldest_first: self.oldest_first,
                read_all: self.read_all,
                ..self.all()
            }
    }

    pub(super) fn is_delayed(&self) -> bool {
        self.list == Some(List::Delayed)
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.list == Some(List::InFlight)
    }

    pub(super) fn list_name(&self) -> &'static str {
        self.list.map_or("", List::name)
    }

    /// Returns the label and the URL of each list of the queue, and true for the selected one.
    pub(super) fn tabs(&self, lists: &[List]) -> Vec<(&'static str, String, bool)> {
        let tabs = lists.iter().map(|list| (list.label(), Some(*list))).chain([("Dead letters", None)]);
        tabs.map(|(label, list)| (label, self.of_list(list).list_url(), list == self.list)).collect()
    }

    fn conditions(&self) -> Conditions {
        let list = |text| Vec::from_iter(given(text).map(String::from));
        let header = |header: &str| match header.split_once('=') {
            Some((name, value)) => (name.into(), Some(value.into())),
            None => (header.into(), None),
        };
        Conditions {
            ids: list(&self.id),
            kinds: list(&self.message_kind),
            keys: list(&self.key),
            errors: list(&self.error),
            headers: given(&self.header).map(header).into_iter().collect(),
            texts: list(&self.text),
            fingerprints: self.letter.map(|fingerprint| Arc::new([fingerprint].into())),
        }
    }

    fn limit(&self) -> usize {
        if self.letter.is_some() { 1 } else { usize::MAX }
    }

    pub(super) fn letters(&self, overview: &Overview) -> DeadLetters {
        let letters = overview.dead_letters(&self.name, self.group()).exactly(self.kind, self.conditions());
        given(&self.cause).into_iter().fold(letters, DeadLetters::cause).limit(self.limit())
    }

    pub(super) fn waiting(&self, overview: &Overview) -> WaitingMessages {
        let mut messages =
            WaitingMessages::new(&overview.broker, &self.name).options(overview.options_for(self.group()));
        messages.conditions = self.conditions();
        match self.list {
            Some(List::Ready) => messages.ready(),
            Some(List::Delayed) => messages.delayed(),
            Some(List::InFlight) => messages.in_flight(),
            None => messages,
        }
        .limit(self.limit())
    }

    /// Returns the relative URL of the page that lists this selection.
    pub(super) fn list_url(&self) -> String {
        self.url(if self.list.is_some() { "messages" } else { "queue" })
    }

    /// Returns the relative URL of a page for this selection.
    pub(super) fn url(&self, page: &str) -> String {
        let number = |number: Option<u64>| number.map(|number| number.to_string()).unwrap_or_default();
        let fields: [(&str, &str); 15] = [
            ("name", &self.name),
            ("group", &self.group),
            ("list", self.list_name()),
            ("cause", &self.cause),
            ("message_kind", &self.message_kind),
            ("key", &self.key),
            ("error", &self.error),
            ("header", &self.header),
            ("text", &self.text),
            ("id", &self.id),
            ("kind", &number(self.kind)),
            ("letter", &number(self.letter)),
            ("skip", &number(Some(self.skip).filter(|skip| *skip > 0))),
            ("oldest_first", if self.oldest_first { "true" } else { "" }),
            ("read_all", if self.read_all { "true" } else { "" }),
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
