//! The codec for Avro with a schema in the registry.
//!
//! `docs/reference/design.md` says why this is neither apache-avro nor serde_avro_fast.

mod decimal;
mod float;
mod json;
mod logical;
mod mismatch;
mod reader;
mod serializer;
mod types;
mod value;
mod writer;

use std::fmt;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde::de::value::UnitDeserializer;

use self::mismatch::Mismatch;
use self::types::Kind;
use self::value::Value;
use super::cache::Cache;
use super::client::{Client, SchemaRegistry};
use super::frame::{self, Frame};
use super::schema::{CANNOT_PUBLISH, Registered};
use super::varint;
use crate::codec::Codec;
use crate::codec::optional::tombstone;
use crate::error::{BoxError, Result};
use crate::message::Message;

pub(super) use self::types::Types;

/// Avro with a schema in a [`SchemaRegistry`], with serde. Needs the feature `confluent-avro`.
///
/// ```no_run
/// use windlass::codec::{ConfluentAvro, SchemaRegistry};
/// use windlass::{Context, HandlerError, Queue, QueueConsumer};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Order {
///     item: String,
///     note: Option<String>,
/// }
///
/// async fn ship(order: Order, _: Context) -> Result<(), HandlerError> {
///     println!("{}", order.item);
///     Ok(())
/// }
///
/// # async fn example(broker: windlass::Broker) -> windlass::Result<()> {
/// let codec = ConfluentAvro::new(&SchemaRegistry::new("http://localhost:8081"))?;
/// let consumer = QueueConsumer::open(&broker, &Queue::with_codec("orders", codec.clone()), ship).await?.start()?;
///
/// // Only a publisher needs a subject.
/// let orders = Queue::with_codec("orders", codec.with_latest_schema("orders-value").await?);
/// broker.send(&orders, &Order { item: "lamp".into(), note: None }).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Types
///
/// | Avro | Rust |
/// |---|---|
/// | `record` | a struct with any name, and its fields in any order |
/// | `int`, `long`, `float`, `double` | any number that can hold the value |
/// | `bytes`, `fixed` | `Vec<u8>`, `Bytes`, `[u8; N]`, or a `Uuid` as 16 bytes |
/// | `map` | a map whose keys are strings, integers or booleans |
/// | `enum` | an enum with the symbols as variants, or a `String` |
/// | a union with `null` | `Option` |
/// | a union of several types | an enum with variants that are named after them, such as `Card(Card)`, `Long(i64)` and `Null` |
/// | `decimal`, `big-decimal` | a type that serde stores as text, such as `String` or `rust_decimal::Decimal`, or `f64` |
/// | `uuid` | `Uuid`, `String` |
/// | `date`, `time-*`, `timestamp-*`, `local-timestamp-*` | the number, or a type that serde stores as ISO 8601, as in chrono and jiff |
///
/// A payload of `None` is a Kafka tombstone, in both directions. Values can be nested up to 100 levels deep. The
/// decimals of one record may take 128 MiB as text, which is enough for several million of them.
///
/// A float is rounded to the precision of a narrower float or a decimal, a decimal to that of a float, and a time down to its
/// unit. Any other value that a type cannot hold is an error, except that `serde_json::Value` turns NaN and infinity into null.
///
/// # `Value`, `flatten`, `tag` and `untagged`
///
/// A field of a plain struct tells the codec which form it needs. `serde_json::Value` does not, and neither does anything
/// inside `#[serde(flatten)]`, `tag` or `untagged`, because serde reads that before it knows the types. These always get
/// the same form:
///
/// | Avro | form | types that take it |
/// |---|---|---|
/// | a date or a time | the number | `i64`, or `DateTime<Utc>` with a module such as `chrono::serde::ts_micros` |
/// | a decimal | text, such as `"12.50"` | `String`, `rust_decimal::Decimal` |
/// | `uuid` | text | `Uuid`, `String` |
///
/// Another type is an error there, with three exceptions. As with JSON, serde turns a flattened `Option` that does not
/// fit into `None`, an untagged enum goes on to its next variant, and `Bytes` takes the bytes of the text. To use any type
/// of the first table, read into a plain struct.
///
/// # Debezium and Kafka Connect
///
/// Their dates, times and decimals, including `VariableScaleDecimal`, convert like those above. A `timestamp` column has no
/// time zone, so read it into a type such as `NaiveDateTime`. [`decode_key`](Self::decode_key) returns the primary key.
///
/// Read a change event into a plain struct, not an enum with `#[serde(tag = "op")]`, so that its row can have such types:
///
/// ```
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Change<Row> {
///     op: String,
///     before: Option<Row>,
///     after: Option<Row>,
/// }
/// ```
///
/// # Several kinds of records in a topic
///
/// A struct reads any record whose fields fit, so it can take a cancelled order for a new one. To prevent that, call
/// [`require_name`](Self::require_name), route [by the name](crate::Router::by_record_name), or use an enum whose
/// variants are named after the records:
///
/// ```
/// #[derive(serde::Serialize, serde::Deserialize)]
/// enum Event {
///     OrderCreated { id: i64 },
///     // A full name also checks the namespace.
///     #[serde(rename = "shop.OrderCancelled")]
///     Cancelled { id: i64 },
/// }
/// ```
///
/// # Unions
///
/// The name of a variant or a struct chooses the branch to write. Without such a name, the value must fit one branch better
/// than all others, or it is an error.
///
/// An untagged enum reads the first variant whose fields fit, because serde does not show it the name of the branch. So if
/// two records have the same fields, use an enum without `#[serde(untagged)]`. Such an enum cannot be read inside `flatten`
/// or a tagged enum, which hide the name, too.
///
/// # When the schema changes
///
/// A record is read with the schema that wrote it, and your type takes the place of the reader's schema. Fields that your
/// type lacks are skipped. A field that older records lack needs an `Option` or `#[serde(default)]`. Use `#[serde(alias)]`
/// for a renamed field, and `#[serde(other)]` for new symbols of an enum. Without it, a new symbol is an error, even if the
/// enum has a `default` in the schema.
///
/// In a published record, fields that your type lacks get their defaults from the schema. A field that the schema lacks is
/// an error, because its value would be lost. A field that `skip_serializing_if` leaves out is `null`. If the field cannot be
/// `null`, that is an error, unless its default is an empty array or map.
#[derive(Clone)]
pub struct ConfluentAvro {
    cache: Arc<Cache<Types>>,
    publishing: Option<Arc<Registered<Types>>>,
    required_name: Option<Arc<str>>,
}

impl ConfluentAvro {
    /// Creates a codec that can decode. Sends no request.
    ///
    /// # Errors
    ///
    /// `Invalid` if a setting of `registry` is invalid.
    pub fn new(registry: &SchemaRegistry) -> Result<Self> {
        Ok(Self { cache: Cache::new(Client::new(registry)?), publishing: None, required_name: None })
    }

    /// Returns a codec that reads and writes only records with this full name, such as `shop.OrderCreated`, and
    /// tombstones. Any other record is invalid, even if its fields fit.
    #[must_use]
    pub fn require_name(&self, name: impl Into<String>) -> Self {
        Self { required_name: Some(name.into().into()), ..self.clone() }
    }

    /// Returns a codec that also publishes, with the schema that is now the newest of `subject`. The subject of a topic is
    /// usually `<topic>-value`. The schema may have references.
    ///
    /// # Errors
    ///
    /// `NotFound` if the subject does not exist, `Invalid` if it has no valid Avro schema, or a
    /// [failure of the registry](SchemaRegistry#when-the-registry-fails).
    pub async fn with_latest_schema(&self, subject: &str) -> Result<Self> {
        Ok(self.publishing(subject, self.cache.client.latest(subject).await?))
    }

    /// Returns a codec that also publishes, with `schema`. Registers it if `subject` does not have it yet.
    ///
    /// # Errors
    ///
    /// `Invalid` if the schema is invalid or incompatible, or a
    /// [failure of the registry](SchemaRegistry#when-the-registry-fails).
    pub async fn with_schema(&self, subject: &str, schema: &str) -> Result<Self> {
        Ok(self.publishing(subject, self.cache.client.register(subject, schema).await?))
    }

    /// Returns the full name of the record in a message, such as `shop.OrderCreated`. If the schema is a union, that is the
    /// name of the branch. Returns `None` for a tombstone, and for a value that is no record.
    ///
    /// # Errors
    ///
    /// `Invalid` if the message is no Avro with a schema id, or a
    /// [failure of the registry](SchemaRegistry#when-the-registry-fails).
    pub async fn record_name(&self, message: &Message) -> Result<Option<String>> {
        if message.is_tombstone() {
            return Ok(None);
        }
        let frame = Frame::read(message).map_err(frame::invalid)?;
        let types = self.cache.fetch(frame.id).await?;
        Ok(name_of(&types, frame.payload()).map_err(frame::invalid)?.map(str::to_owned))
    }

    /// Like [`record_name`](Self::record_name), but fails if the schema has not been fetched.
    pub(crate) fn known_record_name(&self, message: &Message) -> Result<Option<String>, BoxError> {
        if message.is_tombstone() {
            return Ok(None);
        }
        let frame = Frame::read(message)?;
        let types = self.cache.get(frame.id)?;
        Ok(name_of(&types, frame.payload())?.map(str::to_owned))
    }

    /// Decodes the Kafka key of a message, with the schema that the key names. For a tombstone, it tells what was deleted.
    ///
    /// ```
    /// # #[derive(serde::Serialize, serde::Deserialize)]
    /// # struct OrderKey { id: i64 }
    /// # async fn example(codec: windlass::codec::ConfluentAvro, context: windlass::Context) -> windlass::Result<()> {
    /// let key: OrderKey = codec.decode_key(context.message()).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// `Invalid` if the key is missing or does not fit `K`, or a
    /// [failure of the registry](SchemaRegistry#when-the-registry-fails).
    pub async fn decode_key<K: DeserializeOwned>(&self, message: &Message) -> Result<K> {
        let frame = Frame::read_key(message).map_err(frame::invalid)?;
        let types = self.cache.fetch(frame.id).await?;
        read(&frame, &types).map_err(frame::invalid)
    }

    fn publishing(&self, subject: &str, schema: Registered<Types>) -> Self {
        Self { cache: self.cache.for_subject(subject), publishing: Some(Arc::new(schema)), ..self.clone() }
    }

    fn check_name(&self, types: &Types, payload: &[u8]) -> Result<(), BoxError> {
        let Some(required) = self.required_name.as_deref() else { return Ok(()) };
        let found = match name_of(types, payload)? {
            Some(name) if name == required => return Ok(()),
            Some(name) => format!("a `{name}`"),
            None => "not a record".into(),
        };
        Err(format!(
            "the value is {found}, expected a `{required}`; check the name in `require_name`, \
             or use an enum with a variant for each record"
        )
        .into())
    }

    fn write(&self, payload: &Value) -> Result<Message, BoxError> {
        if matches!(payload, Value::Null) {
            return Ok(tombstone());
        }
        let Registered { id, schema } = self.publishing.as_deref().ok_or(CANNOT_PUBLISH)?;
        let mut body = frame::start(*id);
        let start = body.len();
        writer::write(schema, payload, &mut body)
            .map_err(|mismatch| format!("the payload does not match schema {id}: {mismatch}"))?;
        self.check_name(schema, &body[start..])?;
        Ok(Message::new(body))
    }

    /// Reads a body without a registry.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn read_with<T: DeserializeOwned>(schema: &str, body: &[u8]) -> Result<T, BoxError> {
        Ok(reader::read(&<Types as super::schema::Schema>::parse(schema, &[])?, body)?)
    }
}

impl<T: Serialize + DeserializeOwned> Codec<T> for ConfluentAvro {
    fn encode(&self, payload: &T) -> Result<Message, BoxError> {
        self.write(&serializer::to_value(payload)?)
    }

    fn decode(&self, message: &Message) -> Result<T, BoxError> {
        if message.is_tombstone() {
            return read_tombstone();
        }
        let frame = Frame::read(message)?;
        let types = self.cache.get(frame.id)?;
        self.check_name(&types, frame.payload())?;
        read(&frame, &types)
    }

    async fn decode_async(&self, message: &Message) -> Result<T, BoxError> {
        if message.is_tombstone() {
            return read_tombstone();
        }
        let frame = Frame::read(message)?;
        let types = self.cache.fetch(frame.id).await?;
        self.check_name(&types, frame.payload())?;
        read(&frame, &types)
    }
}

fn read<T: DeserializeOwned>(frame: &Frame<'_>, types: &Types) -> Result<T, BoxError> {
    reader::read(types, frame.payload()).map_err(|mismatch| unreadable(frame, &mismatch))
}

pub(super) fn to_json(frame: &Frame<'_>, types: &Types) -> Result<String, BoxError> {
    json::transcode(types, frame.payload()).map_err(|mismatch| unreadable(frame, &mismatch))
}

fn unreadable(frame: &Frame<'_>, mismatch: &Mismatch) -> BoxError {
    format!("failed to decode Avro with schema {}: {mismatch}", frame.id).into()
}

/// Returns the full name of the value, if it is a record.
fn name_of<'a>(types: &'a Types, mut payload: &[u8]) -> Result<Option<&'a str>, BoxError> {
    let mut of = types.root();
    if let Kind::Union(branches) = &of.kind {
        let branch = varint::read(&mut payload).and_then(|index| branches.get(usize::try_from(index).ok()?));
        of = &types[*branch.ok_or("the body has an invalid union index; check the producer")?];
    }
    Ok(matches!(of.kind, Kind::Record(_)).then_some(&of.name))
}

fn read_tombstone<T: DeserializeOwned>() -> Result<T, BoxError> {
    T::deserialize(UnitDeserializer::<Mismatch>::new()).map_err(|_| {
        "the record is a tombstone (it has no value); change the handler to take an `Option`".into()
    })
}

impl fmt::Debug for ConfluentAvro {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfluentAvro")
            .field("url", &self.cache.client.url.as_str())
            .field("schema", &self.publishing.as_ref().map(|registered| registered.id))
            .finish_non_exhaustive()
    }
}
