//! The query of a URL that selects a queue, and some of its dead letters or waiting messages.
//!
//! The names of the fields are the parameters of URLs that people bookmark and share, so they must not change.
//!
//! Two names are easy to misread. The field `group` is a consumer group, while the field `kind` and `in_group` select a
//! `CauseGroup`: the dead letters with the same cause and error. The kind of a message is in `message_kind`.

use std::sync::Arc;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use crate::error::text::{shorten, spellings};
use crate::message::Message;
use crate::tools::conditions::{Conditions, fingerprint};
use crate::tools::dead_letters::{CauseGroup, DeadLetters};
use crate::tools::live::WaitingMessages;
use crate::tools::overview::Overview;

/// The number of messages on a page.
pub(super) const ROWS: u64 = 25;

/// The length of the longest id or key in a URL. A page has many URLs.
const LONGEST_ID: usize = 256;

/// The number of characters in the label of a group, which is a part of many URLs, too.
const LONGEST_LABEL: usize = 80;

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

/// The parameters of a page. A form sends its empty fields, too, so an empty text is no condition.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Selection {
    /// The queue, and its consumer group, which is empty for the default one.
    pub(super) name: String,
    pub(super) group: String,
    /// `None` for dead letters.
    pub(super) list: Option<List>,
    pub(super) cause: String,
    /// The kind of the message. Released URLs use the name `kind` for a `CauseGroup`.
    pub(super) message_kind: String,
    pub(super) key: String,
    pub(super) error: String,
    /// `name` or `name=value`.
    pub(super) header: String,
    pub(super) text: String,
    pub(super) id: String,
    /// Ages of dead letters, such as `12h`.
    pub(super) older_than: String,
    pub(super) newer_than: String,
    /// The key of one `CauseGroup`.
    pub(super) kind: Option<u64>,
    /// The cause and the error of that group, for people.
    pub(super) label: String,
    /// The fingerprint of one message.
    pub(super) letter: Option<u64>,
    /// The storage position of one waiting message, as a hash, because others can have the same fingerprint.
    pub(super) place: Option<u64>,
    /// The cursor of the first shown dead letter. `letters.rs` defines its format.
    pub(super) from: String,
    /// The number of matches between that cursor, or the start, and the shown ones.
    pub(super) skip: u64,
    /// True if the oldest dead letters are shown first, and not the newest.
    pub(super) oldest_first: bool,
    /// True if the page reads all dead letters, however long that takes.
    pub(super) read_all: bool,
    /// True if the page of a message shows long texts in full.
    pub(super) whole: bool,
    /// True if a redrive also sends expired dead letters. No link repeats it, so each redrive has to ask again.
    pub(super) include_expired: bool,
}

/// A condition of a selection, as a page shows it.
pub(super) struct Filter {
    pub(super) name: &'static str,
    pub(super) value: String,
    /// The URL of the list without this condition.
    pub(super) removal: String,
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

    fn first_page(&self) -> Self {
        Self { from: String::new(), skip: 0, ..self.clone() }
    }

    /// Narrows the selection to a group. Clears the id, because the page ignores a group if it has one.
    pub(super) fn in_group(&self, CauseGroup { key, cause, error, .. }: &CauseGroup) -> Self {
        let cause = cause.as_deref().unwrap_or("unknown cause");
        let label = error.as_ref().map_or(cause.into(), |error| format!("{cause}: {error}"));
        Self {
            kind: Some(*key),
            label: shorten(&label, LONGEST_LABEL),
            id: String::new(),
            ..self.first_page()
        }
    }

    pub(super) fn reversed(&self) -> Self {
        Self { oldest_first: !self.oldest_first, ..self.first_page() }
    }

    pub(super) fn reading_all(&self) -> Self {
        Self { read_all: true, ..self.first_page() }
    }

    pub(super) fn has_filter(&self) -> bool {
        self.filter_fields().iter().any(|(.., value)| !value.is_empty())
    }

    /// Returns true if it has a condition that waiting messages cannot meet.
    pub(super) fn has_filter_for_letters(&self) -> bool {
        self.kind.is_some()
            || [&self.cause, &self.older_than, &self.newer_than].iter().any(|text| !text.is_empty())
    }

    /// Returns the parameter, the name and the value of each condition. An empty value is not set.
    fn filter_fields(&self) -> [(&'static str, &'static str, String); 11] {
        let number = |number: Option<u64>| number.map(|number| number.to_string()).unwrap_or_default();
        [
            ("cause", "Cause", self.cause.clone()),
            ("message_kind", "Kind", self.message_kind.clone()),
            ("key", "Key", self.key.clone()),
            ("error", "Text in the error", self.error.clone()),
            ("header", "Header", self.header.clone()),
            ("text", "Text in the body", self.text.clone()),
            ("id", "Id", self.id.clone()),
            ("older_than", "Older than", self.older_than.clone()),
            ("newer_than", "Newer than", self.newer_than.clone()),
            ("kind", "Cause and error", number(self.kind)),
            ("letter", "Only", number(self.letter)),
        ]
    }

    /// Returns the conditions that are set.
    pub(super) fn filters(&self) -> Vec<Filter> {
        let filter = |(parameter, name, value)| Filter {
            name,
            value: match parameter {
                "kind" => given(&self.label).unwrap_or("one group").into(),
                "letter" => "one message".into(),
                _ => value,
            },
            removal: self.first_page().url_without(self.list_page(), parameter),
        };
        self.filter_fields().into_iter().filter(|(.., value)| !value.is_empty()).map(filter).collect()
    }

    /// Returns the reason why the selection cannot be applied.
    pub(super) fn mistake(&self) -> Option<String> {
        if self.list.is_some() && self.has_filter_for_letters() {
            return Some("Only dead letters can be selected by their cause or their age.".into());
        }
        let wrong = [&self.older_than, &self.newer_than]
            .into_iter()
            .find(|text| matches!(age(text), Some(Err(_))))?;
        Some(format!("\"{}\" is not an age. Go back, and enter one like 30m, 12h or 7d.", shorten(wrong, 40)))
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
        let mut headers = match self.header.split_once('=') {
            Some((name, value)) => {
                Vec::from([value, value.trim()].map(|value| (name.trim().into(), Some(value.into()))))
            }
            None => Vec::from_iter(given(&self.header).map(|name| (name.trim().into(), None))),
        };
        headers.dedup();
        Conditions {
            ids: given(&self.id).map(|id| spellings(id).into_iter().collect()),
            kinds: names(&self.message_kind),
            keys: names(&self.key),
            errors: list(&self.error),
            headers,
            texts: list(&self.text),
            fingerprints: self.letter.map(|fingerprint| Arc::new([fingerprint].into())),
            has_empty_list: false,
        }
    }

    fn limit(&self) -> usize {
        if self.letter.is_some() { 1 } else { usize::MAX }
    }

    /// Returns the selected dead letters, to read or to change them.
    pub(super) fn letters(&self, overview: &Overview) -> DeadLetters {
        let letters = overview.dead_letters(&self.name, self.group()).exactly(self.kind, self.conditions());
        let letters =
            names(&self.cause).into_iter().fold(letters, |letters, code| letters.cause(code).cast());
        let letters = if self.include_expired { letters.include_expired() } else { letters };
        match (age(&self.older_than).transpose(), age(&self.newer_than).transpose()) {
            (Ok(older), Ok(newer)) => letters
                .older_than(older.unwrap_or(Duration::ZERO))
                .newer_than(newer.unwrap_or(Duration::MAX))
                .limit(self.limit()),
            // A page reports this mistake before it gets here.
            _ => letters.limit(0),
        }
    }

    /// Returns the selected messages of the queue itself. Without a list, those are the ready and the delayed ones.
    pub(super) fn waiting(&self, overview: &Overview) -> WaitingMessages {
        let mut messages =
            WaitingMessages::new(&overview.broker, &self.name).options(overview.options_for(self.group()));
        messages.conditions = self.conditions();
        messages.place = self.place;
        match self.list {
            Some(List::Ready) => messages.ready(),
            Some(List::Delayed) => messages.delayed(),
            Some(List::InFlight) => messages.in_flight(),
            None => messages,
        }
        .limit(self.limit())
    }

    fn list_page(&self) -> &'static str {
        if self.list.is_some() { "messages" } else { "queue" }
    }

    /// Returns the relative URL of the page that lists this selection.
    pub(super) fn list_url(&self) -> String {
        self.url(self.list_page())
    }

    /// Returns the relative URL of a page for this selection.
    pub(super) fn url(&self, page: &str) -> String {
        self.url_without(page, "")
    }

    /// Returns the relative URL of a page for this selection, without the parameter that has this name.
    fn url_without(&self, page: &str, parameter: &str) -> String {
        let (filters, skip) = (self.filter_fields(), self.skip.to_string());
        let flag = |is_set| if is_set { "true" } else { "" };
        // `label` belongs to `kind`, and `place` to `letter`, so each is removed with that parameter.
        let has_group = self.kind.is_some() && parameter != "kind";
        let position = self.place.filter(|_| parameter != "letter").map(|place| place.to_string());
        let place: [(&str, &str); 5] = [
            ("name", &self.name),
            ("group", &self.group),
            ("list", self.list_name()),
            ("label", if has_group { &self.label } else { "" }),
            ("place", position.as_deref().unwrap_or_default()),
        ];
        let view: [(&str, &str); 5] = [
            ("from", &self.from),
            ("skip", if self.skip > 0 { &skip } else { "" }),
            ("oldest_first", flag(self.oldest_first)),
            ("read_all", flag(self.read_all)),
            ("whole", flag(self.whole)),
        ];
        let fields =
            place.into_iter().chain(filters.iter().map(|(name, _, value)| (*name, &**value))).chain(view);
        let fields = fields.filter(|(name, value)| !value.is_empty() && *name != parameter);
        let fields =
            fields.map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)));
        format!("{page}?{}", Vec::from_iter(fields).join("&"))
    }
}

fn given(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// Returns a name as it was typed, and without the spaces that copying often adds around it.
fn names(text: &str) -> Vec<String> {
    given(text).map(spellings).unwrap_or_default()
}

fn age(text: &str) -> Option<Result<Duration, humantime::DurationError>> {
    given(text).map(|text| humantime::parse_duration(text.trim()))
}
