//! Converts between a [`Message`] and the headers of a NATS message.
//!
//! The body is stored unchanged. A header that every NATS client can read stays a NATS header. All other headers and
//! the properties go into `windlass-properties`, as JSON. A *copy* is a received message that is stored again, as a
//! dead letter or by a redrive, a move or an import. It keeps its original stream and subject in headers.
//! The `Route` of a message has that stream as its `exchange`, and the subject as its `key`.
//!
//! Stored messages outlive a release, so the names and the encoding of these headers must not change.

use std::borrow::Cow;

use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, utf8_percent_encode};

use super::names;
use super::wire::{self, Frame};
use crate::broker::Copying;
use crate::drivers::shared::escaping::{escape, text};
use crate::drivers::shared::publishing::deduplication::deduplication_id;
use crate::error::Result;
use crate::message::{HeaderValue, Headers, Message, Route};
use crate::source::{DeadLetter, json};

const ID: &str = "windlass-id";
const PROPERTIES: &str = "windlass-properties";

/// The headers of a copy: the first stream and subject of the message, and the consumer that has dead-lettered it.
const STREAM: &str = "windlass-stream";
const SUBJECT: &str = "windlass-subject";
const GROUP: &str = "windlass-group";

/// The header with the sequences of the [parts](super::multipart) of a large copy.
pub(super) const PARTS: &str = "windlass-parts";

/// The header with which the server recognizes duplicates.
const DEDUPLICATION: &str = "Nats-Msg-Id";

/// The header that marks [`DEDUPLICATION`] as the key of `publish_once`, which is no part of the message.
const ONCE: &str = "windlass-once";

/// The header with which no other stream takes the message.
const EXPECTED_STREAM: &str = "Nats-Expected-Stream";

/// The headers that a message from windlass has only to reach its stream. They are hidden from the handler.
const TRANSPORT: [&str; 3] = [EXPECTED_STREAM, "Nats-Scheduler", "Nats-Schedule-Next"];

/// The headers of a delayed message: `@at` with its due time, and the subject on which it then arrives.
pub(super) const SCHEDULE: &str = "Nats-Schedule";
pub(super) const SCHEDULE_TARGET: &str = "Nats-Schedule-Target";

/// The header of a [marker](is_marker).
const MARKER_REASON: &str = "Nats-Marker-Reason";

/// The bytes that are percent-encoded in the headers above.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// The initial capacity of a header block, which is enough for a message with few headers.
const USUAL_BLOCK: usize = 256;

/// The metadata of a received message.
struct Received {
    /// The header block, from which a copy takes unchanged lines.
    headers: Bytes,
    group: Option<String>,
}

/// Returns the consumer that has dead-lettered this message.
pub(super) fn group(message: &Message) -> Option<&str> {
    message.metadata::<Received>()?.group.as_deref()
}

/// Returns true for the note that a stream with `subject_delete_marker_ttl` stores when it deletes the last message of a
/// subject. No program has published it.
pub(super) fn is_marker(frame: &Frame) -> bool {
    frame.body.is_empty() && frame.header(MARKER_REASON).is_some()
}

/// The caveat of every copy.
pub(super) const MOVED_HEADERS: &str = "when messages are redriven, moved or imported, their `Nats-` headers \
     (such as `Nats-Msg-Id`) move into the `windlass-properties` header, so that the server does not drop the \
     messages as duplicates; no action is needed";

pub(super) fn caveats(command: Copying, _: &str) -> Vec<&'static str> {
    const SUBJECT: &str = "moved or imported messages get a new subject; no action is needed, as the \
         `windlass-subject` header keeps their original subject";
    const SHARED: &str = "redriven messages go to a separate stream, so that other readers of this stream do not \
         get duplicates; your consumer still receives them, with their original subject in the \
         `windlass-subject` header";
    match command {
        Copying::Redrive => vec![MOVED_HEADERS, SHARED],
        Copying::Move | Copying::Import => vec![MOVED_HEADERS, SUBJECT],
        Copying::Export => Vec::new(),
    }
}

/// Returns the consumer of a dead letter, and the lines of its producer if headers cannot express them.
#[cfg(feature = "json")]
pub(crate) fn export(message: &Message) -> Option<HeaderValue> {
    let Received { headers, group } = message.metadata()?;
    let mut exported = Headers::from_iter(group.as_deref().map(|group| ("group", group)));
    let mut lines = HeaderBlock::new();
    lines.keep_lines(headers, &mut message.headers().clone());
    let lines = lines.end();
    let is_text =
        |(name, value): (&str, &HeaderValue)| value.as_str().is_some_and(|text| is_plain(name, text));
    if !read_headers(&lines, |_| true).iter().all(is_text) {
        exported.insert("lines", HeaderValue::text_or_bytes(&lines));
    }
    (!exported.is_empty()).then(|| exported.into())
}

#[cfg(feature = "json")]
pub(crate) fn import(message: Message, exported: &HeaderValue) -> Option<Message> {
    let HeaderValue::Table(exported) = exported else { return None };
    let lines = exported.get("lines").map_or(Some(&[][..]), HeaderValue::as_bytes)?;
    let group = exported.get("group").and_then(HeaderValue::as_str).map(Into::into);
    Some(message.with_metadata(Received { headers: Bytes::copy_from_slice(lines), group }))
}

/// A header block that is being written, in wire format. One of the `end` methods finishes it.
pub(super) struct HeaderBlock(Vec<u8>);

impl HeaderBlock {
    pub(super) fn new() -> Self {
        let mut block = Vec::with_capacity(USUAL_BLOCK);
        block.extend_from_slice(wire::VERSION);
        Self(block)
    }

    /// Starts the headers of a message that only this stream may store.
    pub(super) fn for_stream(stream: &str) -> Self {
        Self::new().with(EXPECTED_STREAM, stream)
    }

    /// Adds a header. Neither text may have a line break.
    pub(super) fn with(mut self, name: &str, value: &str) -> Self {
        [name, ": ", value, "\r\n"].iter().for_each(|text| self.0.extend_from_slice(text.as_bytes()));
        self
    }

    /// Adds the key of `publish_once`.
    pub(super) fn with_key(self, key: &str) -> Self {
        self.with(DEDUPLICATION, &deduplication_id(key)).with(ONCE, "1")
    }

    fn has_key(&self) -> bool {
        wire::lines(&self.0).filter_map(wire::field).any(|(name, _)| name == ONCE.as_bytes())
    }

    fn with_escaped(self, name: &str, value: &str) -> Self {
        self.with(name, &Cow::from(utf8_percent_encode(value, ESCAPED)))
    }

    pub(super) fn end(mut self) -> Vec<u8> {
        self.0.extend_from_slice(b"\r\n");
        self.0
    }

    /// Adds the route of a message that goes directly to a queue. A moved or imported dead letter keeps its consumer.
    pub(super) fn with_route_of(self, message: &Message) -> Self {
        self.with_origin(
            message,
            group(message).filter(|_| message.is_copy() && DeadLetter::of(message).is_some()),
        )
    }

    fn with_origin(mut self, message: &Message, group: Option<&str>) -> Self {
        if let Some(route) = message.route() {
            self = self.with_escaped(STREAM, &route.exchange).with_escaped(SUBJECT, &route.key);
        }
        group.into_iter().fold(self, |block, group| block.with_escaped(GROUP, group))
    }

    /// Ends the headers of a copy. It keeps its route, and names the consumer if it is a dead letter.
    pub(super) fn end_copy(self, message: &Message, group: Option<&str>) -> Result<Vec<u8>> {
        self.with_origin(message, group).end_message(message)
    }

    /// Ends the headers with the id, the headers and the properties of a message.
    pub(super) fn end_message(mut self, message: &Message) -> Result<Vec<u8>> {
        self = self.with_escaped(ID, message.id());
        // `rest` has the headers that are not written yet. Those that remain at the end go into the properties.
        let (received, mut rest) = (message.metadata::<Received>(), message.headers().clone());
        if let Some(received) = received {
            self.keep_lines(&received.headers, &mut rest);
        }
        for (name, value) in message.headers().iter() {
            // Reserved headers go into the properties, so that the server does not act on them. The exception is a
            // `Nats-Msg-Id` on a new message, unless `publish_once` has set its own. The server would drop a received
            // message or a copy as a duplicate of itself.
            let may_be_native = !is_reserved(name)
                || name == DEDUPLICATION && received.is_none() && !message.is_copy() && !self.has_key();
            let text = value.as_str().filter(|text| may_be_native && is_plain(name, text));
            if let Some(text) = text.filter(|_| rest.remove(name).is_some()) {
                self = self.with(name, text);
            }
        }
        let properties = match message.headers().is_empty() {
            true => json::write(message)?,
            false => json::write(&message.clone().with_headers(rest))?,
        };
        if let Some(properties) = properties {
            self = self.with(PROPERTIES, &properties);
        }
        Ok(self.end())
    }

    /// Adds the received lines whose headers are unchanged, byte for byte, and removes these from `headers`.
    fn keep_lines(&mut self, block: &[u8], headers: &mut Headers) {
        let received = read_headers(block, |name| !is_reserved(name));
        let is_unchanged =
            |name: &str| received.get(name).is_some_and(|value| headers.get(name) == Some(value));
        let kept: Headers =
            received.iter().filter(|(name, _)| is_unchanged(name)).map(|(name, _)| (name, true)).collect();
        for line in wire::lines(block) {
            if wire::field(line).is_none_or(|(name, _)| kept.get(&escape(name)).is_some()) {
                self.0.extend_from_slice(line);
                self.0.extend_from_slice(b"\r\n");
            }
        }
        kept.names().for_each(|name| drop(headers.remove(name)));
    }
}

fn is_own(name: &str) -> bool {
    [ID, PROPERTIES, STREAM, SUBJECT, GROUP, PARTS, ONCE].contains(&name)
}

/// Returns true for the headers of this driver, and for those that are commands to the server, such as `Nats-Rollup`.
fn is_reserved(name: &str) -> bool {
    is_own(name) || name.get(..5).is_some_and(|start| start.eq_ignore_ascii_case("Nats-"))
}

/// Returns true if each NATS client reads this header unchanged.
fn is_plain(name: &str, value: &str) -> bool {
    !name.is_empty()
        && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':')
        && !value.contains(char::is_control)
        && value.trim() == value
}

/// Reads the `wanted` headers of a block. The values of a repeated name become a list.
fn read_headers(block: &[u8], wanted: impl Fn(&str) -> bool) -> Headers {
    let mut headers = Headers::new();
    for (name, value) in wire::lines(block).filter_map(wire::field) {
        let name = escape(name);
        if !wanted(&name) {
            continue;
        }
        let value =
            str::from_utf8(value).map_or_else(|_| HeaderValue::RawText(value.to_vec().into()), Into::into);
        let value = match headers.remove(&name) {
            None => value,
            Some(HeaderValue::List(mut list)) => {
                list.push(value);
                list.into()
            }
            Some(first) => vec![first, value].into(),
        };
        headers.insert(name, value);
    }
    headers
}

/// Turns a stored schedule into the message that it will deliver.
pub(super) fn unscheduled(message: Message) -> Message {
    let mut headers = message.headers().clone();
    headers.remove(SCHEDULE_TARGET);
    // The server adds this one to each schedule.
    headers.remove("Nats-Rollup");
    let schedule = headers.remove(SCHEDULE);
    let due = schedule
        .as_ref()
        .and_then(|text| humantime::parse_rfc3339(text.as_str()?.strip_prefix("@at ")?).ok());
    let route = message.route().map(|route| Route::new(&route.exchange, names::subject(&route.exchange)));
    route.into_iter().fold(message, Message::with_route).with_headers(headers).with_ready_at(due)
}

/// Where a message is stored.
pub(super) struct Location<'a> {
    pub(super) queue: &'a str,
    pub(super) stream: &'a str,
    pub(super) sequence: u64,
}

/// Converts a stored message. Invalid properties make it a dead letter.
pub(super) fn read(frame: Frame, location: &Location<'_>, attempt: u32) -> Message {
    let (mut own, mut has_others) = ([None; 5], false);
    for (name, value) in wire::lines(&frame.headers).filter_map(wire::field) {
        match [ID, STREAM, SUBJECT, GROUP, PROPERTIES].iter().position(|known| known.as_bytes() == name) {
            Some(index) => own[index] = Some(value),
            None => has_others |= name != EXPECTED_STREAM.as_bytes(),
        }
    }
    let [id, stream, subject, group, properties] = own;
    // Copies arrive only on the main subject of a queue. On any other, the headers that name an origin are ignored:
    // permissions go by subject, so a publisher must not be able to claim another one.
    let may_be_copy = frame.subject == names::subject(location.stream);
    let [stream, subject, group] = [stream, subject, group].map(|value| value.filter(|_| may_be_copy));
    let unescape = |bytes: &[u8]| text(&Cow::from(percent_decode(bytes)));
    let is_from_windlass = id.is_some();
    let message = match id.map(unescape).or_else(|| frame.header(DEDUPLICATION).map(text)) {
        Some(id) => Message::identified(id, frame.body.clone()),
        None => {
            Message::at_position(format!("{}-{}", location.stream, location.sequence), frame.body.clone())
        }
    };
    let route = Route::new(
        stream.map_or_else(|| location.stream.to_owned(), unescape),
        subject.map_or_else(|| text(&frame.subject), unescape),
    );
    let message = message.with_route(route).with_attempt(attempt);
    let mut message =
        json::received(message, properties.map(String::from_utf8_lossy).as_deref(), location.queue);
    if has_others || !is_from_windlass {
        let is_key = |name: &str| name == DEDUPLICATION && frame.header(ONCE).is_some();
        let wanted =
            |name: &str| !(is_own(name) || is_key(name) || is_from_windlass && TRANSPORT.contains(&name));
        let mut headers = read_headers(&frame.headers, wanted);
        message.headers().iter().for_each(|(name, value)| drop(headers.insert(name, value.clone())));
        message = message.with_headers(headers);
    }
    let group = group.map(unescape);
    message.with_metadata(Received { headers: frame.headers, group })
}
