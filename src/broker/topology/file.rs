//! The form of a topology in a configuration file.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::queue::QUEUE_TYPE;
use super::{BindingSpec, Destination, ExchangeSpec, QueueSpec};
use crate::message::{HeaderValue, Headers};

#[derive(Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, expecting = "an exchange, with a `name` and a `type`")]
pub(super) struct ExchangeEntry {
    name: String,
    /// `direct`, `fanout`, `topic`, `headers`, or the type of a plugin.
    #[serde(rename = "type")]
    kind: String,
    /// Default: true.
    durable: Option<bool>,
    #[serde(default)]
    auto_delete: bool,
    #[serde(default)]
    internal: bool,
    #[serde(default)]
    arguments: BTreeMap<String, Argument>,
}

impl From<ExchangeEntry> for ExchangeSpec {
    fn from(entry: ExchangeEntry) -> Self {
        Self {
            name: entry.name,
            kind: entry.kind,
            durable: entry.durable.unwrap_or(true),
            auto_delete: entry.auto_delete,
            internal: entry.internal,
            arguments: table(entry.arguments),
        }
    }
}

#[derive(Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, expecting = "a queue, with a `name`")]
pub(super) struct QueueEntry {
    name: String,
    /// `classic`, or `quorum` for a queue with the settings of `create_queue`. Default: the type of the virtual host.
    #[serde(rename = "type")]
    kind: Option<String>,
    /// Default: true, unless the queue is exclusive.
    durable: Option<bool>,
    #[serde(default)]
    exclusive: bool,
    #[serde(default)]
    auto_delete: bool,
    #[serde(default)]
    arguments: BTreeMap<String, Argument>,
}

impl TryFrom<QueueEntry> for QueueSpec {
    type Error = String;

    fn try_from(entry: QueueEntry) -> Result<Self, String> {
        let mut arguments = table(entry.arguments);
        if let Some(kind) = &entry.kind
            && arguments.insert(QUEUE_TYPE, kind).is_some_and(|other| other.as_str() != Some(kind))
        {
            return Err(format!(
                "`type` and `{QUEUE_TYPE}` have different values for queue {:?}; remove one of them",
                entry.name
            ));
        }
        let base = if entry.kind.as_deref() == Some("quorum") {
            Self::quorum(entry.name)
        } else {
            Self::new(entry.name)
        };
        Ok(Self {
            durable: entry.durable.unwrap_or(!entry.exclusive),
            exclusive: entry.exclusive,
            auto_delete: entry.auto_delete,
            arguments,
            ..base
        })
    }
}

#[derive(Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, expecting = "a binding, with an `exchange` and a `queue`")]
pub(super) struct BindingEntry {
    /// The exchange that routes the messages.
    exchange: String,
    /// The queue that receives them.
    queue: Option<String>,
    /// The exchange that receives them, instead of a queue.
    to_exchange: Option<String>,
    #[serde(default)]
    routing_key: String,
    #[serde(default)]
    arguments: BTreeMap<String, Argument>,
}

impl TryFrom<BindingEntry> for BindingSpec {
    type Error = String;

    fn try_from(entry: BindingEntry) -> Result<Self, String> {
        let source = entry.exchange;
        let destination = match (entry.queue, entry.to_exchange) {
            (Some(queue), None) => Destination::Queue(queue),
            (None, Some(exchange)) => Destination::Exchange(exchange),
            _ => {
                return Err(format!(
                    "a binding from exchange {source:?} needs either `queue` or `to_exchange`"
                ));
            }
        };
        Ok(Self { destination, source, key: entry.routing_key, arguments: table(entry.arguments) })
    }
}

#[derive(Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[serde(untagged, expecting = "an argument must be a boolean, a number, a string, a list or a table")]
pub(super) enum Argument {
    Bool(bool),
    Integer(i64),
    Float(f64),
    Text(String),
    List(Vec<Self>),
    Table(BTreeMap<String, Self>),
    Null,
}

impl Argument {
    fn into_value(self) -> HeaderValue {
        match self {
            Self::Bool(value) => value.into(),
            Self::Integer(number) => number.into(),
            Self::Float(number) => number.into(),
            Self::Text(text) => text.into(),
            Self::List(list) => HeaderValue::List(list.into_iter().map(Self::into_value).collect()),
            Self::Table(arguments) => table(arguments).into(),
            Self::Null => HeaderValue::Null,
        }
    }
}

pub(super) fn table(arguments: BTreeMap<String, Argument>) -> Headers {
    arguments.into_iter().map(|(name, argument)| (name, argument.into_value())).collect()
}
