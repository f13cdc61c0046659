//! Converts between messages and records. Does no I/O.
//!
//! There are three kinds of records. An original is in a main topic, where other programs read it, so it keeps the
//! message's key. A copy is a retry or a dead letter: its key is `windlass:<UUID>`, and headers have the original key,
//! its owner, its attempt and its due time. A deletion has the key of the dead letter that it deletes, and a null
//! value.
//!
//! This is a stored format: records that earlier releases have written must stay readable.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use uuid::Uuid;

use super::names::{Role, Topic};
use super::packed::{Packed, RawHeader};
use crate::broker::Copying;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers, Message};
use crate::source::DeadLetter;
use crate::source::json::{read_value, write_value};

const CONTENT_TYPE: &str = "content-type";
const CONTENT_ENCODING: &str = "content-encoding";

const ID: &str = "windlass-id";
const CORRELATION_ID: &str = "windlass-correlation-id";
/// The header with a JSON list of the headers whose values are JSON, because they are neither text nor bytes.
const JSON_HEADERS: &str = "windlass-json-headers";
/// The header with the [owner](Topic::owner) of a copy.
const OWNER: &str = "windlass-owner";
const ATTEMPT: &str = "windlass-attempt";
/// The header with the end of a copy's delay, in milliseconds since the Unix epoch.
const DUE: &str = "windlass-due";
/// The header with the position of a copy's first record, as `<partition>:<offset>:<timestamp in ms, or -1>`.
const ORIGIN: &str = "windlass-origin";

/// The header with the topic for which [`ID`] was set. Other programs copy headers to their own records, which must not
/// all get that id.
///
/// It counts only if it follows the id. Versions before 0.1.2 have copied it like any other header, also when they moved a
/// record and its id to another topic. Those records have it before the id.
const ID_TOPIC: &str = "windlass-for-topic";

/// The header with the timestamp of a moved or imported record that has a new one.
const TIMESTAMP: &str = "windlass-timestamp";

/// The header of a [dead letter](crate::source::DeadLetter) with the queue in which it has failed.
const ORIGIN_QUEUE: &str = "windlass-origin-queue";

/// The headers that a handler does not see. The callers of [`private_headers`] depend on this order.
const PRIVATE: [&str; 8] = [ID, CORRELATION_ID, JSON_HEADERS, OWNER, ATTEMPT, DUE, ORIGIN, ID_TOPIC];

/// The start of the key of a copy. A UUID follows, so compaction never takes one copy for a newer version of another.
const COPY_PREFIX: &str = "windlass:";

/// The header of a message that stands for the key of its record. A received key is text if it is UTF-8, or else bytes.
///
/// ```
/// let message = windlass::Message::new("{}").with_header(windlass::kafka::KEY, "customer-7");
/// ```
pub const KEY: &str = Message::KEY;

/// The header that is `true` if the value of a record is null. The body is then empty, and its JSON is `null`.
///
/// ```
/// use windlass::kafka::{KEY, TOMBSTONE};
///
/// let deletion = windlass::Message::new("").with_header(KEY, "customer-7").with_header(TOMBSTONE, true);
/// ```
pub const TOMBSTONE: &str = Message::TOMBSTONE;

pub(super) fn caveats(command: Copying, _: &str) -> Vec<&'static str> {
    const RETRY_TOPIC: &str = "redriven records go to this group's retry topic instead of the main topic, so \
        that other groups do not see them twice; no action is needed, as headers keep their original key, \
        partition and timestamp";
    const PARTITION: &str = "moved or imported records may land in another partition if their producer did not \
         use the partitioner of Kafka's Java client; no action is needed, as records with the same key stay \
         together";
    const AGE: &str = "windlass may reset the timestamp of moved or imported records, to keep Kafka from deleting \
         them as too old; no action is needed, as the `windlass-timestamp` header keeps the original timestamp";
    match command {
        Copying::Redrive => vec![RETRY_TOPIC],
        Copying::Move | Copying::Import => vec![PARTITION, AGE],
        Copying::Export => Vec::new(),
    }
}

/// The name and the value of a header to send.
type OutgoingHeader<'a> = (&'a str, Option<Cow<'a, [u8]>>);

/// A record to send. It borrows from its message, because the client copies all of it.
pub(super) struct Outgoing<'a> {
    pub(super) key: Option<Cow<'a, [u8]>>,
    pub(super) value: Option<&'a [u8]>,
    pub(super) headers: Vec<OutgoingHeader<'a>>,
    /// In milliseconds since the Unix epoch. `None` for the current time.
    pub(super) timestamp: Option<i64>,
    /// True if the record gets the header [`ID_TOPIC`] when it is sent.
    names_topic: bool,
}

impl<'a> Outgoing<'a> {
    /// Creates the record for a topic that other programs may read.
    pub(super) fn original(message: &'a Message) -> Result<Self> {
        let key = message.headers().get(KEY).map(|key| to_bytes(KEY, key)).transpose()?.flatten();
        let value = (!message.is_tombstone()).then(|| &message.body()[..]);
        let headers = write_headers(message, &[KEY, TOMBSTONE])?;
        Ok(Self { key, value, headers, timestamp: None, names_topic: true })
    }

    /// Sets the time of the first record, in a header if the topic cannot keep it.
    pub(super) fn set_first_time(&mut self, time: SystemTime, can_keep: bool) {
        if can_keep {
            self.timestamp = Some(millis(time));
        } else if !self.headers.iter().any(|(name, _)| *name == TIMESTAMP) {
            self.headers.push((TIMESTAMP, Some(millis(time).to_string().into_bytes().into())));
        }
    }

    /// Creates a retry or a dead letter.
    pub(super) fn copy(message: &'a Message, topic: &Topic, due: Option<SystemTime>) -> Result<Self> {
        let origin = message.metadata().map(|Record { partition, offset, timestamp, .. }| {
            format!("{partition}:{offset}:{}", timestamp.map_or(-1, millis))
        });
        let mut headers = write_headers(message, &[])?;
        let texts = [
            (OWNER, Some(topic.owner.clone())),
            (ATTEMPT, Some(message.attempt().to_string())),
            (DUE, due.map(|due| millis(due).to_string())),
            (ORIGIN, origin),
        ];
        headers.extend(
            texts.into_iter().filter_map(|(name, text)| Some((name, Some(text?.into_bytes().into())))),
        );
        Ok(Self {
            key: Some(write_identity(Uuid::new_v4())),
            value: Some(&message.body()[..]),
            headers,
            timestamp: None,
            names_topic: false,
        })
    }

    /// Returns all headers that the record has in a topic.
    pub(super) fn headers_in<'b>(&'b self, topic: &'b str) -> impl Iterator<Item = RawHeader<'b>> {
        let headers = self.headers.iter().map(|(name, value)| (*name, value.as_deref()));
        headers.chain(self.names_topic.then_some((ID_TOPIC, Some(topic.as_bytes()))))
    }

    /// Returns the bytes of the key, the value and the headers.
    pub(super) fn size_in(&self, topic: &str) -> usize {
        let length = |field: Option<&[u8]>| field.map_or(0, <[u8]>::len);
        let headers = self.headers_in(topic).map(|(name, value)| name.len() + length(value));
        length(self.key.as_deref()) + length(self.value) + headers.sum::<usize>()
    }

    /// Creates the record that deletes a dead letter.
    ///
    /// For another program's dead letter, the UUID is its offset, and the value is empty instead of null.
    pub(super) fn deletion(identity: Uuid) -> Self {
        // A record of another program has another key. Compaction would keep that record, and remove a tombstone.
        let is_offset = identity.as_u64_pair().0 == 0;
        Self {
            key: Some(write_identity(identity)),
            value: is_offset.then_some(&[]),
            headers: Vec::new(),
            timestamp: None,
            names_topic: false,
        }
    }
}

fn write_identity(identity: Uuid) -> Cow<'static, [u8]> {
    format!("{COPY_PREFIX}{identity}").into_bytes().into()
}

fn read_identity(key: &[u8]) -> Option<Uuid> {
    Uuid::try_parse_ascii(key.strip_prefix(COPY_PREFIX.as_bytes())?).ok()
}

fn write_headers<'a>(message: &'a Message, without: &[&str]) -> Result<Vec<OutgoingHeader<'a>>> {
    let mut wanted = Vec::with_capacity(message.headers().len() + 2);
    let mut as_json = Vec::new();
    // Exports from before 0.1.2 can have `ID_TOPIC`, so that name is no error.
    let is_wanted = |name: &str| name != ID_TOPIC && !without.contains(&name);
    for (name, value) in message.headers().iter().filter(|(name, _)| is_wanted(name)) {
        if PRIVATE.contains(&name) || name.contains('\0') {
            let text = format!("the header name {name:?} is reserved or contains a NUL character; rename it");
            return Err(Error::new(ErrorKind::Invalid, "publish").with_message(text));
        }
        wanted.push((name, to_bytes(name, value)?));
        as_json.extend(plain(value).is_none().then_some(name));
    }
    let properties = [
        (CONTENT_TYPE, message.content_type()),
        (CONTENT_ENCODING, message.content_encoding()),
        (ID, Some(message.id())),
        (CORRELATION_ID, message.correlation_id()),
    ];
    for (name, text) in properties.into_iter().filter_map(|(name, text)| Some((name, text?))) {
        set_header(&mut wanted, name, text.as_bytes().into());
    }
    if !as_json.is_empty() {
        set_header(&mut wanted, JSON_HEADERS, serde_json::json!(as_json).to_string().into_bytes().into());
    }
    let Some(Record { headers: received, .. }) = message.metadata() else {
        return Ok(wanted);
    };

    // Received headers keep their order and their repetitions, unless the program has changed them.
    let received = received.iter().map(|(name, value)| (name.as_str(), value.as_deref().map(Cow::from)));
    let (mut wanted, mut unchanged) = (BTreeMap::from_iter(wanted), BTreeMap::from_iter(received.clone()));
    unchanged.retain(|name, last| wanted.get(name) == Some(last));
    wanted.retain(|name, _| !unchanged.contains_key(name));
    Ok(received.filter(|(name, _)| unchanged.contains_key(name)).chain(wanted).collect())
}

/// Adds or replaces a header in a list that is sorted by name.
fn set_header<'a>(headers: &mut Vec<OutgoingHeader<'a>>, name: &'a str, value: Cow<'a, [u8]>) {
    match headers.binary_search_by_key(&name, |(name, _)| name) {
        Ok(place) => headers[place].1 = Some(value),
        Err(place) => headers.insert(place, (name, Some(value))),
    }
}

/// Returns the stored form of a value, unless it needs JSON.
fn plain(value: &HeaderValue) -> Option<Option<&[u8]>> {
    match value {
        HeaderValue::Null => Some(None),
        HeaderValue::Text(text) => Some(Some(text.as_bytes())),
        HeaderValue::Bytes(bytes) | HeaderValue::RawText(bytes) => Some(Some(bytes)),
        _ => None,
    }
}

fn to_bytes<'a>(name: &str, value: &'a HeaderValue) -> Result<Option<Cow<'a, [u8]>>> {
    match plain(value) {
        Some(bytes) => Ok(bytes.map(Cow::from)),
        None => Ok(Some(write_value(name, value)?.to_string().into_bytes().into())),
    }
}

/// The meaning of a received record.
pub(super) enum Incoming {
    Message(Stored),
    /// The dead letter with this identity is deleted.
    Deletion(Uuid),
    /// A copy of another queue or group, or a retry of another program.
    NotOurs,
}

/// A record that is meant for this source.
#[derive(Clone, Default)]
pub(super) struct Stored {
    record: Packed,
    pub(super) is_copy: bool,
    pub(super) due: Option<SystemTime>,
    /// Identifies a dead letter in its partition. For a record of another program, this is the offset.
    pub(super) identity: Uuid,
}

/// Classifies a record from `topic`, without converting it to a message yet.
pub(super) fn read(record: Packed, topic: &Topic) -> Incoming {
    let [id, _, _, owner, _, due, ..] = private_headers(&record, topic);
    let is_empty = record.value().is_none_or(<[u8]>::is_empty);
    // A copy has a `windlass:<UUID>` key and an owner. Owners can share a retry or dead-letter topic, so each skips the
    // copies of the others. A retry topic delivers only copies, whereas the other topics deliver foreign records, too.
    let copy = match (record.key().and_then(read_identity), owner) {
        (Some(identity), Some(owner)) if owner == topic.owner || topic.role == Role::Main => Some(identity),
        (Some(_), Some(_)) => return Incoming::NotOurs,
        (Some(identity), None) if is_empty && id.is_none() => return Incoming::Deletion(identity),
        _ if topic.role == Role::Retries => return Incoming::NotOurs,
        _ => None,
    };
    Incoming::Message(Stored {
        is_copy: copy.is_some(),
        due: due.and_then(|due| time(due.parse().ok()?)),
        identity: copy.unwrap_or(Uuid::from_u64_pair(0, record.offset.unsigned_abs())),
        record,
    })
}

impl Stored {
    pub(super) fn size(&self) -> usize {
        self.record.size()
    }

    /// Returns true for the retry of any queue. The owner of a dead letter is only a group.
    pub(super) fn is_retry(&self) -> bool {
        self.is_copy
            && self
                .record
                .headers()
                .any(|(name, owner)| name == OWNER && owner.is_some_and(|owner| owner.contains(&b'@')))
    }

    /// Returns the end of the delay, or else the time of this record.
    pub(super) fn ready_at(&self) -> Option<SystemTime> {
        self.due.or_else(|| time(self.record.timestamp?))
    }

    /// Converts the record. A copy gets the position and the topic of its first record as metadata.
    pub(super) fn message(&self, topic: &Topic) -> Message {
        let record = &self.record;
        let [id, correlation_id, as_json, _, attempt, _, origin, id_topic] = private_headers(record, topic);
        let id = id.filter(|_| topic.role != Role::Main || id_topic.is_none_or(|name| name == topic.name));
        let here = || (record.partition, record.offset, record.timestamp.and_then(time));
        let (partition, offset, timestamp) = origin.and_then(read_origin).unwrap_or_else(here);
        let body = record.to_bytes(record.value().unwrap_or_default());
        let public: Vec<_> = record.headers().filter(|(name, _)| !PRIVATE.contains(name)).collect();
        let mut message = match id {
            None => Message::at_position(place(&topic.name, partition, offset), body),
            // An old copy does not have the origin of its id.
            Some(id) if self.is_copy && id == place(first_topic(topic, &public), partition, offset) => {
                Message::at_position(id.to_owned(), body)
            }
            Some(id) => Message::identified(id.to_owned(), body),
        };
        // Most records have no headers but ours, and many have no key.
        if !public.is_empty() || record.key().is_some() || record.value().is_none() {
            let mut headers = read_headers(&public, as_json);
            if !self.is_copy {
                set_key_and_tombstone(&mut headers, record);
            }
            message = with_headers_and_properties(message, headers);
        }
        if let Some(id) = correlation_id {
            message = message.with_correlation_id(id);
        }
        if topic.role == Role::DeadLetters
            && let Some(record) = DeadLetter::of_other_framework(&message)
        {
            message = record.write_to(&message);
        }
        let topic = topic.share(first_topic(topic, &public));
        let raw = public
            .into_iter()
            .filter(|(name, _)| ![KEY, TOMBSTONE, Message::ID_ORIGIN, Message::LAST_ERROR].contains(name));
        let raw = raw.map(|(name, value)| (name.to_owned(), value.map(|value| record.to_bytes(value))));
        message
            .with_ready_at(self.ready_at())
            .with_attempt(attempt.and_then(|attempt| attempt.parse().ok()).unwrap_or(1))
            .with_metadata(Record { topic, partition, offset, timestamp, headers: raw.collect() })
    }
}

/// Returns the topic of the first record, for a record in `topic` with these headers.
fn first_topic<'a>(topic: &'a Topic, headers: &[RawHeader<'a>]) -> &'a str {
    let first = match topic.role {
        Role::Main => None,
        Role::Retries => topic.owner.split_once('@').map(|(first, _group)| first),
        Role::DeadLetters => {
            let queue = headers.iter().rfind(|(name, _)| *name == ORIGIN_QUEUE);
            queue.and_then(|(_, queue)| str::from_utf8((*queue)?).ok()).filter(|queue| !queue.is_empty())
        }
    };
    first.unwrap_or(&topic.name)
}

/// Returns the id of a record that has none, such as `orders-3-1700`. With `format!`, this would take longer than the rest
/// of the conversion.
fn place(topic: &str, partition: i32, offset: i64) -> String {
    let mut id = String::with_capacity(topic.len() + 16);
    id.push_str(topic);
    for number in [partition.into(), offset] {
        id.push_str(if number < 0 { "--" } else { "-" });
        push_digits(&mut id, number.unsigned_abs());
    }
    id
}

fn push_digits(text: &mut String, number: u64) {
    if number >= 10 {
        push_digits(text, number / 10);
    }
    text.push(char::from(b'0' + (number % 10) as u8));
}

/// Returns the values of [`PRIVATE`].
fn private_headers<'a>(record: &'a Packed, topic: &Topic) -> [Option<&'a str>; PRIVATE.len()] {
    let mut values = [None; PRIVATE.len()];
    for (name, value) in record.headers() {
        if name == ID {
            let [.., id_topic] = &mut values;
            *id_topic = None;
        }
        // Another program may have forwarded these headers to a topic in which they mean nothing.
        let is_void = topic.role == Role::Main && [ATTEMPT, DUE, ORIGIN].contains(&name);
        if let Some(place) = PRIVATE.iter().position(|private| *private == name).filter(|_| !is_void) {
            values[place] = value.and_then(|value| str::from_utf8(value).ok());
        }
    }
    values
}

fn read_headers(raw: &[RawHeader<'_>], as_json: Option<&str>) -> Headers {
    // Without a valid list, the values stay text.
    let as_json: BTreeSet<String> =
        as_json.and_then(|names| serde_json::from_str(names).ok()).unwrap_or_default();
    let mut headers = Headers::new();
    for &(name, value) in raw {
        let json = value.filter(|_| as_json.contains(name));
        let json = json.and_then(|json| serde_json::from_slice(json).ok());
        headers.insert(
            name,
            json.map_or_else(|| value.map_or(HeaderValue::Null, HeaderValue::text_or_bytes), read_value),
        );
    }
    headers
}

fn set_key_and_tombstone(headers: &mut Headers, record: &Packed) {
    let tombstone = record.value().is_none().then_some(HeaderValue::Bool(true));
    for (name, value) in [(KEY, record.key().map(HeaderValue::text_or_bytes)), (TOMBSTONE, tombstone)] {
        match value {
            Some(value) => headers.insert(name, value),
            None => headers.remove(name),
        };
    }
}

fn with_headers_and_properties(mut message: Message, mut headers: Headers) -> Message {
    if let Some(HeaderValue::Text(text)) = headers.get(CONTENT_TYPE) {
        message = message.with_content_type(text);
        headers.remove(CONTENT_TYPE);
    }
    if let Some(HeaderValue::Text(text)) = headers.get(CONTENT_ENCODING) {
        message = message.with_content_encoding(text);
        headers.remove(CONTENT_ENCODING);
    }
    if headers.is_empty() { message } else { message.with_headers(headers) }
}

fn read_origin(text: &str) -> Option<(i32, i64, Option<SystemTime>)> {
    let mut parts = text.split(':');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?, time(parts.next()?.parse().ok()?)))
}

fn time(millis: i64) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::from_millis(millis.try_into().ok()?))
}

/// Returns the milliseconds since the Unix epoch. Rounds up, so that no retry is early.
pub(super) fn millis(time: SystemTime) -> i64 {
    let nanos = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    nanos.div_ceil(1_000_000).try_into().unwrap_or(i64::MAX)
}

/// Returns the [key](KEY) of a record for [`ordered_by`](crate::QueueConsumer::ordered_by).
///
/// The text is [escaped](slice::escape_ascii), so that binary keys stay distinct.
pub fn record_key(message: &Message) -> Option<String> {
    let key = message.headers().get(KEY)?;
    Some(escape(&to_bytes(KEY, key).ok()??))
}

fn escape(key: &[u8]) -> String {
    let mut text = String::with_capacity(key.len());
    text.extend(key.escape_ascii().map(char::from));
    text
}

/// The [metadata](Message::metadata) of a received message. Retries and redrives keep that of the first record.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The topic. It is empty after an import, because an export does not have it.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: i32,
    /// The offset in the partition.
    pub offset: i64,
    /// The time that the producer or the broker has set.
    pub timestamp: Option<SystemTime>,
    /// The headers in their order. A name can repeat, and [`Message::headers`] has only its last value.
    pub headers: Vec<(String, Option<Bytes>)>,
}

/// Leaves out the headers, because they are private data.
impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record")
            .field("topic", &self.topic)
            .field("partition", &self.partition)
            .field("offset", &self.offset)
            .field("timestamp", &self.timestamp)
            .finish_non_exhaustive()
    }
}

/// Returns a list with the partition, the offset and the timestamp, and then the names and values of the headers in turn.
#[cfg(feature = "json")]
pub(crate) fn export(message: &Message) -> Option<HeaderValue> {
    let Record { partition, offset, timestamp, headers, .. } = message.metadata()?;
    let place = [(*partition).into(), *offset, timestamp.map_or(-1, millis)].map(HeaderValue::I64);
    let headers = headers.iter().flat_map(|(name, value)| {
        [name.as_str().into(), value.as_deref().map_or(HeaderValue::Null, HeaderValue::text_or_bytes)]
    });
    Some(HeaderValue::List(place.into_iter().chain(headers).collect()))
}

/// Adds the result of [`export`] to a message. Returns `None` if it is malformed.
#[cfg(feature = "json")]
pub(crate) fn import(message: Message, exported: &HeaderValue) -> Option<Message> {
    let HeaderValue::List(list) = exported else { return None };
    let [partition, offset, timestamp, headers @ ..] = &list[..] else { return None };
    let header = |pair: &[HeaderValue]| {
        Some((pair.first()?.as_str()?.to_owned(), plain(pair.get(1)?)?.map(Bytes::copy_from_slice)))
    };
    Some(message.with_metadata(Record {
        topic: Arc::default(),
        partition: partition.as_i64()?.try_into().ok()?,
        offset: offset.as_i64()?,
        timestamp: time(timestamp.as_i64()?),
        headers: headers.chunks(2).map(header).collect::<Option<_>>()?,
    }))
}

#[test]
fn a_record_without_an_id_is_named_after_its_place() {
    for (partition, offset) in [(0, 0), (9, 10), (-1, 1_700), (i32::MAX, i64::MAX), (i32::MIN, i64::MIN)] {
        assert_eq!(place("orders", partition, offset), format!("orders-{partition}-{offset}"));
    }
}
