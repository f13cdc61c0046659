//! The codec for JSON with a schema in the registry.

use std::fmt;
use std::sync::Arc;

use boon::{
    Compiler, Draft, ErrorKind, InstanceToken, SchemaIndex, Schemas, SchemeUrlLoader, ValidationError,
};
use reqwest::Url;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::client::{Client, SchemaRegistry};
use super::frame::{self, Frame};
use super::schema::{CANNOT_PUBLISH, Registered, Schema};
use crate::codec::field_path::find_field;
use crate::codec::json::decode as decode_json;
use crate::codec::optional::tombstone;
use crate::codec::{Codec, json_error};
use crate::error::{BoxError, Result};
use crate::message::Message;

/// JSON with a JSON Schema in a [`SchemaRegistry`], with serde. Needs the feature `confluent-json`.
///
/// A payload is validated against the schema when it is published. A received record only has to fit your type, so
/// consumers never wait for the registry. A payload of `None` is a Kafka tombstone, in both directions.
///
/// ```no_run
/// # async fn example(broker: windlass::Broker) -> windlass::Result<()> {
/// use windlass::Queue;
/// use windlass::codec::{ConfluentJson, SchemaRegistry};
///
/// let registry = SchemaRegistry::new("http://localhost:8081");
/// let codec = ConfluentJson::new(&registry)?.with_schema("counts-value", r#"{"type": "integer"}"#).await?;
/// broker.send(&Queue::with_codec("counts", codec), &7).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct ConfluentJson {
    client: Arc<Client>,
    publishing: Option<Arc<Registered<Validator>>>,
}

impl ConfluentJson {
    /// Creates a codec that can decode. Sends no request.
    ///
    /// # Errors
    ///
    /// `Invalid` if a setting of `registry` is invalid.
    pub fn new(registry: &SchemaRegistry) -> Result<Self> {
        Ok(Self { client: Arc::new(Client::new(registry)?), publishing: None })
    }

    /// Returns a codec that also publishes, with the schema that is now the newest of `subject`. The subject of a topic is
    /// usually `<topic>-value`. The schema may have references.
    ///
    /// # Errors
    ///
    /// `NotFound` if the subject does not exist, `Invalid` if it has no valid JSON Schema, or a
    /// [failure of the registry](SchemaRegistry#when-the-registry-fails).
    pub async fn with_latest_schema(&self, subject: &str) -> Result<Self> {
        Ok(Self { publishing: Some(Arc::new(self.client.latest(subject).await?)), ..self.clone() })
    }

    /// Returns a codec that also publishes, with `schema`. Registers it if `subject` does not have it yet.
    ///
    /// # Errors
    ///
    /// `Invalid` if the schema is invalid or incompatible, or a
    /// [failure of the registry](SchemaRegistry#when-the-registry-fails).
    pub async fn with_schema(&self, subject: &str, schema: &str) -> Result<Self> {
        Ok(Self { publishing: Some(Arc::new(self.client.register(subject, schema).await?)), ..self.clone() })
    }

    /// Decodes the Kafka key of a message. For a tombstone, it tells what was deleted.
    ///
    /// # Errors
    ///
    /// `Invalid` if the key is missing or does not fit `K`.
    pub fn decode_key<K: DeserializeOwned>(&self, message: &Message) -> Result<K> {
        Frame::read_key(message).and_then(|frame| read(&frame)).map_err(frame::invalid)
    }

    fn write(&self, json: &[u8]) -> Result<Message, BoxError> {
        let payload: Value = serde_json::from_slice(json)?;
        if payload.is_null() {
            return Ok(tombstone());
        }
        let Registered { id, schema } = self.publishing.as_deref().ok_or(CANNOT_PUBLISH)?;
        if let Err(error) = schema.schemas.validate(&payload, schema.root) {
            return Err(format!(
                "the payload does not match schema {id}: {}",
                violations(&error, &[]).join("; ")
            )
            .into());
        }
        let mut body = frame::start(*id);
        body.extend(json);
        Ok(Message::new(body))
    }
}

impl<T: Serialize + DeserializeOwned> Codec<T> for ConfluentJson {
    fn encode(&self, payload: &T) -> Result<Message, BoxError> {
        self.write(&serde_json::to_vec(payload)?)
    }

    fn decode(&self, message: &Message) -> Result<T, BoxError> {
        if message.is_tombstone() {
            return decode_json(message);
        }
        read(&Frame::read(message)?)
    }
}

/// Describes the innermost causes of an error. boon's own text is used only where it quotes nothing from the payload.
///
/// `outer` has the places in the schema that lead to the error.
fn violations(error: &ValidationError<'_, '_>, outer: &[&str]) -> Vec<String> {
    let places = [outer, &[error.schema_url]].concat();
    if !error.causes.is_empty() {
        return error.causes.iter().flat_map(|cause| violations(cause, &places)).collect();
    }
    let rule = match (&error.kind, error.kind.keyword_path()) {
        (ErrorKind::Type { .. } | ErrorKind::Required { .. }, _) => error.kind.to_string(),
        (_, Some(keyword)) => format!("the value violates `{keyword}`"),
        (_, None) => "the schema allows no such value".to_owned(),
    };
    // A property that the schema does not declare is a part of the payload, so the path shows it as `*`.
    let is_declared = |name: &str| {
        places
            .iter()
            .flat_map(|place| place.split("/properties/").skip(1))
            .any(|rest| rest.split('/').next() == Some(name))
    };
    let location = String::from_iter(error.instance_location.tokens.iter().map(|token| match token {
        InstanceToken::Item(index) => format!("/{index}"),
        InstanceToken::Prop(name) if is_declared(name) => format!("/{name}"),
        InstanceToken::Prop(_) => "/*".to_owned(),
    }));
    vec![format!("at '{location}': {rule}")]
}

fn read<T: DeserializeOwned>(frame: &Frame<'_>) -> Result<T, BoxError> {
    serde_json::from_slice(frame.payload()).map_err(|error| {
        let (id, error) = (frame.id, json_error(&error));
        match find_field::<T>(frame.payload()) {
            None => format!("invalid JSON for schema {id}: {error}").into(),
            Some(path) => format!("invalid JSON for schema {id}: {path}: {error}").into(),
        }
    })
}

impl fmt::Debug for ConfluentJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfluentJson")
            .field("url", &self.client.url.as_str())
            .field("schema", &self.publishing.as_ref().map(|registered| registered.id))
            .finish_non_exhaustive()
    }
}

struct Validator {
    schemas: Schemas,
    root: SchemaIndex,
}

impl Schema for Validator {
    const TYPE: &str = "JSON";

    fn parse(text: &str, references: &[(String, String)]) -> Result<Self, String> {
        Self::compile(text, references).map_err(|error| one_line(&format_args!("{error:#}")))
    }
}

impl Validator {
    fn compile(text: &str, references: &[(String, String)]) -> Result<Self, Box<dyn std::error::Error>> {
        let mut compiler = Compiler::new();
        compiler.set_default_draft(Draft::V7);
        // The default loader would read the files that a schema names.
        compiler.use_loader(Box::new(SchemeUrlLoader::new()));

        // A reference has the name that stands in `$ref`. That name is relative to the `$id` of the schema that uses it.
        let root = Url::parse("registry://schemas/root")?;
        let mut documents = vec![(root.as_str(), serde_json::from_str::<Value>(text)?)];
        for (name, text) in references {
            documents.push((name, serde_json::from_str(text)?));
        }
        let ids =
            documents.iter().filter_map(|(name, json)| root.join(json["$id"].as_str().unwrap_or(name)).ok());
        let mut bases: Vec<_> =
            [root.clone()].into_iter().chain(ids).filter_map(|id| id.join(".").ok()).collect();
        bases.sort();
        bases.dedup();
        for (name, json) in &documents {
            compiler.add_resource(root.join(name)?.as_str(), json.clone())?;
        }
        for (name, json) in &documents[1..] {
            for base in &bases {
                compiler.add_resource(base.join(name)?.as_str(), json.clone())?;
            }
        }

        let mut schemas = Schemas::new();
        let root = compiler.compile(root.as_str(), &mut schemas)?;
        Ok(Self { schemas, root })
    }
}

fn one_line(error: &dyn fmt::Display) -> String {
    error.to_string().split_whitespace().collect::<Vec<_>>().join(" ")
}
