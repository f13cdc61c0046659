//! The codec for Protocol Buffers with a schema in the registry.
//!
//! After the schema id, a record has *message indexes*, which say which message type of the `.proto` file it contains. prost
//! decodes the data, so the schema is parsed only as far as is needed to map those indexes to names ([`Outline`]).
//! In this file, a "message" is such a type, and a *record* is the `Message` that a broker delivers.

use std::sync::Arc;
use std::{fmt, iter};

use super::cache::Cache;
use super::client::{Client, SchemaRegistry};
use super::frame::{self, Frame};
use super::schema::{CANNOT_PUBLISH, Registered, Schema};
use super::varint;
use crate::codec::Codec;
use crate::codec::optional::refuse_tombstone;
use crate::codec::protobuf::parse;
use crate::error::{BoxError, ErrorKind, Result};
use crate::message::Message;

/// The deepest nesting of messages.
const MAX_DEPTH: usize = 64;

/// The limit for a name and for the package, in bytes. Each message has a copy of the names around it.
const MAX_NAME: usize = 1_024;

/// Protocol Buffers with a schema in a [`SchemaRegistry`], with the types of prost. Needs the feature
/// `confluent-protobuf`.
///
/// A codec is for one message type of the schema, which may be nested. A record of another type is invalid, because prost
/// could read it into the wrong fields. To read Kafka tombstones, wrap the codec in [`Optional`](crate::codec::Optional).
///
/// Confluent's clients number nested messages differently if the outer message has a map, so the codec neither reads nor
/// writes a number that can mean two of them.
///
/// ```no_run
/// # #[derive(prost::Message)]
/// # struct Order {}
/// # async fn example(broker: windlass::Broker, order: Order) -> windlass::Result<()> {
/// use windlass::Queue;
/// use windlass::codec::{ConfluentProtobuf, SchemaRegistry};
///
/// let registry = SchemaRegistry::new("http://localhost:8081");
/// let codec = ConfluentProtobuf::new(&registry, "shop.Order")?.with_latest_schema("orders-value").await?;
/// broker.send(&Queue::with_codec("orders", codec), &order).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct ConfluentProtobuf {
    cache: Arc<Cache<Outline>>,
    name: Arc<str>,
    /// The start of each published body: the schema id and the message indexes.
    prefix: Option<Arc<[u8]>>,
}

impl ConfluentProtobuf {
    /// Creates a codec that can decode the message type with this full name, such as `shop.Order` or `shop.Order.Line`.
    /// Sends no request.
    ///
    /// # Errors
    ///
    /// `Invalid` if a setting of `registry` is invalid.
    pub fn new(registry: &SchemaRegistry, name: impl Into<String>) -> Result<Self> {
        let name = name.into().trim_start_matches('.').into();
        Ok(Self { cache: Cache::new(Client::new(registry)?), name, prefix: None })
    }

    /// Returns a codec that also publishes, with the schema that is now the newest of `subject`. The subject of a topic is
    /// usually `<topic>-value`. The schema may have references.
    ///
    /// # Errors
    ///
    /// `NotFound` if the subject does not exist, `Invalid` if its schema lacks the message type or its number is ambiguous, or a
    /// [failure of the registry](SchemaRegistry#when-the-registry-fails).
    pub async fn with_latest_schema(&self, subject: &str) -> Result<Self> {
        self.publishing(subject, &self.cache.client.latest(subject).await?)
    }

    /// Returns a codec that also publishes, with `schema`, the text of a `.proto` file. Registers it if `subject` does not
    /// have it yet. The file can import only the types that the registry knows itself, such as `google/protobuf/*`.
    ///
    /// # Errors
    ///
    /// `Invalid` if the schema is invalid or incompatible, if it lacks the message type or its number is ambiguous, or a
    /// [failure of the registry](SchemaRegistry#when-the-registry-fails).
    pub async fn with_schema(&self, subject: &str, schema: &str) -> Result<Self> {
        self.publishing(subject, &self.cache.client.register(subject, schema).await?)
    }

    /// Returns the full name of the message type in a record, whichever type this codec is for. Returns `None` for a
    /// tombstone.
    ///
    /// # Errors
    ///
    /// `Invalid` if the record does not name exactly one message type, or a
    /// [failure of the registry](SchemaRegistry#when-the-registry-fails).
    pub async fn record_name(&self, message: &Message) -> Result<Option<String>> {
        if message.is_tombstone() {
            return Ok(None);
        }
        let Record { frame: Frame { id, .. }, indexes, .. } =
            Record::read(message).map_err(frame::invalid)?;
        let reason = match message_name(&*self.cache.fetch(id).await?, &indexes) {
            Ok(Some(name)) => return Ok(Some(name.into())),
            Ok(None) => format!(
                "no message type matches the record's message indexes {indexes:?}; check the producer"
            ),
            Err(reason) => reason,
        };
        Err(frame::invalid(format!("in schema {id}, {reason}").into()))
    }

    /// Decodes the Kafka key of a message. Call it on a codec for the message type of the key.
    ///
    /// # Errors
    ///
    /// `Invalid` if the key is missing or has another type, or a
    /// [failure of the registry](SchemaRegistry#when-the-registry-fails).
    pub async fn decode_key<K: prost::Message + Default>(&self, message: &Message) -> Result<K> {
        let record = Frame::read_key(message).and_then(Record::new).map_err(frame::invalid)?;
        let outline = self.cache.fetch(record.frame.id).await?;
        self.read(&record, &outline).map_err(frame::invalid)
    }

    fn publishing(&self, subject: &str, Registered { id, schema }: &Registered<Outline>) -> Result<Self> {
        let indexes = schema.indexes_of(&self.name).ok_or_else(|| {
            let text = format!("schema {id} has no message `{}`; use one of {}", self.name, schema.names());
            self.cache.client.error(ErrorKind::Invalid, text)
        })?;
        message_name(schema, indexes).map_err(|reason| {
            self.cache.client.error(ErrorKind::Invalid, format!("in schema {id}, {reason}"))
        })?;
        let mut prefix = frame::start(*id);
        write_indexes(indexes, &mut prefix);
        Ok(Self { cache: self.cache.for_subject(subject), prefix: Some(prefix.into()), ..self.clone() })
    }

    fn read<T: prost::Message + Default>(
        &self,
        record: &Record<'_>,
        outline: &Outline,
    ) -> Result<T, BoxError> {
        let Record { frame, indexes, start } = record;
        let (id, name) = (frame.id, &self.name);
        let found =
            match message_name(outline, indexes).map_err(|reason| format!("in schema {id}, {reason}"))? {
                Some(found) if found == &**name => return parse(&frame.payload()[*start..]),
                Some(found) => format!("`{found}`"),
                None => format!("an unknown message type (indexes {indexes:?})"),
            };
        Err(format!(
            "the record contains {found} from schema {id}, expected `{name}`; check the name in \
             `ConfluentProtobuf::new`"
        )
        .into())
    }

    /// Returns the indexes of a message, and the messages that a reader can take them for. Needs no registry.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn locate(schema: &str, name: &str) -> Result<(Vec<usize>, Vec<String>), String> {
        let outline = <Outline as Schema>::parse(schema, &[])?;
        let indexes = outline.indexes_of(name).ok_or_else(|| outline.names())?;
        Ok((indexes.to_vec(), outline.names_at(indexes).map(str::to_owned).collect()))
    }
}

/// Returns the name of the message with these indexes. Fails if clients use them for different messages.
fn message_name<'a>(outline: &'a Outline, indexes: &[usize]) -> Result<Option<&'a str>, String> {
    let mut names = outline.names_at(indexes);
    match (names.next(), names.next()) {
        (Some(first), Some(second)) => Err(format!(
            "cannot tell whether the record is a `{first}` or a `{second}`, because Protobuf serializers use the \
             message indexes {indexes:?} differently; declare the message type at the top level of the `.proto` \
             file"
        )),
        (name, _) => Ok(name),
    }
}

impl<T: prost::Message + Default> Codec<T> for ConfluentProtobuf {
    fn encode(&self, payload: &T) -> Result<Message, BoxError> {
        let mut body = self.prefix.as_deref().ok_or(CANNOT_PUBLISH)?.to_vec();
        body.reserve_exact(payload.encoded_len());
        payload.encode(&mut body)?;
        Ok(Message::new(body))
    }

    fn decode(&self, message: &Message) -> Result<T, BoxError> {
        let record = Record::read(message)?;
        self.read(&record, &*self.cache.get(record.frame.id)?)
    }

    async fn decode_async(&self, message: &Message) -> Result<T, BoxError> {
        let record = Record::read(message)?;
        let outline = self.cache.fetch(record.frame.id).await?;
        self.read(&record, &outline)
    }
}

impl fmt::Debug for ConfluentProtobuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfluentProtobuf")
            .field("url", &self.cache.client.url.as_str())
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// A frame with its message indexes: `[1, 0]` is the first nested message of the second message in the schema.
struct Record<'a> {
    frame: Frame<'a>,
    indexes: Vec<usize>,
    /// The start of the Protobuf data in the payload of the frame.
    start: usize,
}

impl<'a> Record<'a> {
    fn read(message: &'a Message) -> Result<Self, BoxError> {
        refuse_tombstone(message)?;
        Self::new(Frame::read(message)?)
    }

    fn new(frame: Frame<'a>) -> Result<Self, BoxError> {
        let mut rest = frame.header_rest.unwrap_or(frame.payload());
        let indexes = read_indexes(&mut rest).ok_or(
            "the message indexes after the schema id are invalid; check that the producer uses Confluent's \
             Protobuf serializer",
        )?;
        let start = if frame.header_rest.is_some() { 0 } else { frame.payload().len() - rest.len() };
        Ok(Self { frame, indexes, start })
    }
}

fn read_indexes(bytes: &mut &[u8]) -> Option<Vec<usize>> {
    let mut next = || usize::try_from(varint::read(bytes)?).ok();
    match next()? {
        0 => Some(vec![0]),
        count @ ..=MAX_DEPTH => (0..count).map(|_| next()).collect(),
        _ => None,
    }
}

fn write_indexes(indexes: &[usize], out: &mut Vec<u8>) {
    // An empty list stands for the first message.
    let indexes = if indexes == [0] { &[] } else { indexes };
    varint::write_size(indexes.len(), out);
    indexes.iter().for_each(|index| varint::write_size(*index, out));
}

/// The names and the positions of the messages in a `.proto` file. The registry has checked the rest.
struct Outline(Vec<Declared>);

/// A message type in a `.proto` file.
struct Declared {
    /// The name with the package and the outer messages.
    name: String,
    indexes: Vec<usize>,
    /// The position of the outer message in the outline.
    parent: Option<usize>,
    /// The number of messages that are declared inside.
    nested: usize,
    /// The number of fields that are maps or groups. For each, protoc adds a nested message.
    generated: usize,
}

impl Outline {
    fn indexes_of(&self, name: &str) -> Option<&[usize]> {
        self.0.iter().find(|message| message.name == name).map(|message| &*message.indexes)
    }

    /// Returns the names of the messages for which a producer may have written these indexes.
    ///
    /// The client for Java counts the messages in the registered text. Clients that count in a descriptor, such as the one
    /// for Python, include the messages that protoc adds. The registry reorders the text, so their positions are unknown.
    /// With one map in the outer message, the message at `[0, 1]` may thus be written as `[0, 2]`.
    fn names_at(&self, indexes: &[usize]) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|message| self.may_be_at(message, indexes)).map(|message| &*message.name)
    }

    fn may_be_at(&self, message: &Declared, indexes: &[usize]) -> bool {
        let outer = |message: &Declared| message.parent.map(|parent| &self.0[parent]);
        let levels = iter::successors(Some(message), |message| outer(message));
        message.indexes.len() == indexes.len()
            && levels.zip(message.indexes.iter().zip(indexes).rev()).all(|(message, (first, index))| {
                (*first..=first + outer(message).map_or(0, |outer| outer.generated)).contains(index)
            })
    }

    fn names(&self) -> String {
        self.0.iter().map(|message| format!("`{}`", message.name)).collect::<Vec<_>>().join(", ")
    }
}

impl Schema for Outline {
    const TYPE: &str = "PROTOBUF";
    const NEEDS_REFERENCES: bool = false;

    fn parse(text: &str, _: &[(String, String)]) -> Result<Self, String> {
        if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte))
        {
            return Err(
                "the registry returned a Base64 descriptor instead of the text of a `.proto` file".into()
            );
        }
        let tokens = tokens(text);
        let (mut messages, mut package, mut outermost) = (Vec::<Declared>::new(), None, 0);
        // The open braces, each with the message that it is in.
        let mut open = Vec::<Option<usize>>::new();
        for position in 0..tokens.len() {
            let parent = open.last().copied().flatten();
            match (&tokens[..=position], parent) {
                ([.., "message", name, "{"], _) => {
                    let (name, mut indexes, count) = match parent.map(|parent| &mut messages[parent]) {
                        Some(outer) => {
                            (format!("{}.{name}", outer.name), outer.indexes.clone(), &mut outer.nested)
                        }
                        None => ((*name).to_owned(), Vec::new(), &mut outermost),
                    };
                    indexes.push(*count);
                    *count += 1;
                    if indexes.len() > MAX_DEPTH {
                        return Err(format!("message types are nested more than {MAX_DEPTH} levels deep"));
                    }
                    if name.len() > MAX_NAME {
                        return Err(format!("a message name has more than {MAX_NAME} bytes"));
                    }
                    open.push(Some(messages.len()));
                    messages.push(Declared { name, indexes, parent, nested: 0, generated: 0 });
                }
                ([.., "{"], _) => open.push(parent),
                ([.., "}"], _) => drop(open.pop()),
                ([.., "map", "<"] | [.., "group", _, "="], Some(parent)) => messages[parent].generated += 1,
                ([.., "package", name, ";"], _) if open.is_empty() => package = Some(*name),
                _ => {}
            }
        }
        if messages.is_empty() {
            return Err("the `.proto` file declares no message type".into());
        }
        if let Some(package) = package {
            if package.len() > MAX_NAME {
                return Err(format!("the package name has more than {MAX_NAME} bytes"));
            }
            messages.iter_mut().for_each(|message| message.name = format!("{package}.{}", message.name));
        }
        Ok(Self(messages))
    }
}

/// Splits a file into words and signs. Leaves out comments, and the content of strings.
fn tokens(mut text: &str) -> Vec<&str> {
    let is_word = |letter: char| letter.is_alphanumeric() || matches!(letter, '_' | '.');
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        let (token, rest) = if let Some(comment) = text.strip_prefix("//") {
            ("", comment.split_once('\n').unwrap_or_default().1)
        } else if let Some(comment) = text.strip_prefix("/*") {
            ("", comment.split_once("*/").unwrap_or_default().1)
        } else if matches!(first, '"' | '\'') {
            let mut letters = text[1..].chars();
            while let Some(letter) = letters.next().filter(|letter| *letter != first) {
                if letter == '\\' {
                    letters.next();
                }
            }
            ("\"", letters.as_str())
        } else if is_word(first) {
            text.split_at(text.find(|letter| !is_word(letter)).unwrap_or(text.len()))
        } else {
            text.split_at(first.len_utf8())
        };
        if !token.trim().is_empty() {
            tokens.push(token);
        }
        text = rest;
    }
    tokens
}
