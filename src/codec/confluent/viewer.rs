//! Shows records as JSON, without a Rust type for them.

use std::fmt;
use std::sync::Arc;

use serde_json::value::RawValue;

use super::avro::{self, Types};
use super::cache::Cache;
use super::client::{Client, SchemaRegistry};
use super::frame::{self, Frame};
use super::schema::Schema;
use crate::error::Result;
use crate::message::Message;

/// Shows Avro and JSON Schema records as JSON, as the CLI and the dashboard do. Needs the feature `confluent-avro`.
///
/// The JSON is for people: decimals, dates and times are text, and a union is the value of its branch.
///
/// ```no_run
/// # async fn example(message: windlass::Message) -> windlass::Result<()> {
/// use windlass::codec::{RecordViewer, SchemaRegistry};
///
/// let viewer = RecordViewer::new(&SchemaRegistry::new("http://localhost:8081"))?;
/// println!("{}", viewer.body(&message).await?);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct RecordViewer(Arc<Cache<Format>>);

impl RecordViewer {
    /// Creates a viewer. Sends no request.
    ///
    /// # Errors
    ///
    /// `Invalid` if a setting of `registry` is invalid.
    pub fn new(registry: &SchemaRegistry) -> Result<Self> {
        Ok(Self(Cache::new(Client::new(registry)?)))
    }

    /// Returns the body as JSON, which is `null` for a tombstone.
    ///
    /// # Errors
    ///
    /// `Invalid` if the body is malformed, is Protobuf, or is Avro whose JSON exceeds 8 MiB, or a
    /// [failure of the registry](SchemaRegistry#when-the-registry-fails).
    pub async fn body(&self, message: &Message) -> Result<String> {
        if message.is_tombstone() {
            return Ok("null".into());
        }
        self.show(Frame::read(message).map_err(frame::invalid)?).await
    }

    /// Returns the Kafka key as JSON.
    ///
    /// # Errors
    ///
    /// Like [`body`](Self::body), and `Invalid` if there is no key.
    pub async fn key(&self, message: &Message) -> Result<String> {
        self.show(Frame::read_key(message).map_err(frame::invalid)?).await
    }

    async fn show(&self, frame: Frame<'_>) -> Result<String> {
        let id = frame.id;
        let json = match &*self.0.fetch(id).await? {
            Format::Avro(types) => avro::to_json(&frame, types),
            Format::Json => serde_json::from_slice::<&RawValue>(frame.payload())
                .map(|json| json.get().to_owned())
                .map_err(|error| format!("invalid JSON for schema {id}: {error}").into()),
            Format::Protobuf => {
                Err(format!("schema {id} is Protobuf; read it with `ConfluentProtobuf`").into())
            }
        };
        json.map_err(frame::invalid)
    }
}

impl fmt::Debug for RecordViewer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordViewer").field("url", &self.0.client.url.as_str()).finish_non_exhaustive()
    }
}

enum Format {
    Avro(Types),
    Json,
    Protobuf,
}

impl Schema for Format {
    const TYPE: &str = Types::TYPE;

    fn parse(text: &str, references: &[(String, String)]) -> Result<Self, String> {
        Types::parse(text, references).map(Self::Avro)
    }

    fn of_other_type(name: &str) -> Option<Self> {
        match name {
            "JSON" => Some(Self::Json),
            "PROTOBUF" => Some(Self::Protobuf),
            _ => None,
        }
    }
}
