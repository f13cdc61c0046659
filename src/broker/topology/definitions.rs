//! Reads the topology of one virtual host from the definitions that RabbitMQ exports.
//!
//! Missing fields have the defaults of RabbitMQ's own import, which also ignores unknown ones:
//! <https://github.com/rabbitmq/rabbitmq-server/blob/v4.3.6/deps/rabbit/src/rabbit_definitions.erl>.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::file::{Argument, table};
use super::queue::{DEAD_LETTER_EXCHANGE, QUEUE_TYPE};
use super::{BindingSpec, Destination, ExchangeSpec, QueueSpec, Topology};
use crate::codec::queue::is_marker;
use crate::error::text::Charset;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers};

/// The lists that make a topology.
const LISTS: [&str; 3] = ["exchanges", "queues", "bindings"];

/// The topology in a `definitions.json`, from `rabbitmqctl export_definitions` or the management UI.
///
/// ```no_run
/// # async fn set_up(broker: &windlass::Broker) -> anyhow::Result<()> {
/// use windlass::topology::Definitions;
///
/// let definitions = Definitions::from_json(std::fs::read("definitions.json")?, broker.virtual_host())?;
/// broker.declare(&definitions.topology).await?;
/// # Ok(())
/// # }
/// ```
#[doc(alias("definitions.json", "load_definitions", "import_definitions"))]
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Definitions {
    /// The exchanges, queues and bindings of the virtual host, with exactly the arguments in the file.
    ///
    /// An export can have the bindings of an internal exchange, but not the exchange. Unless the broker has it already, add
    /// it with [`Topology::exchange`].
    pub topology: Topology,
    /// The rest of the file, as short texts for a log, such as `policies (2)`. They contain no user name or password.
    pub skipped: Vec<String>,
}

impl Definitions {
    /// Reads the export of a whole broker, or of one virtual host. A byte order mark is allowed.
    ///
    /// `virtual_host` chooses a part of a whole broker, and can be `None` if only one has a topology. The export of a single
    /// virtual host fits any other.
    ///
    /// # Errors
    ///
    /// `Invalid` if the file is malformed, or has no exchange, queue or binding for the virtual host.
    pub fn from_json(json: impl AsRef<[u8]>, virtual_host: Option<&str>) -> Result<Self> {
        Self::read(json.as_ref(), virtual_host)
    }

    fn read(json: &[u8], virtual_host: Option<&str>) -> Result<Self> {
        let file = File::parse(json)?;
        let mut hosts = file.virtual_hosts();
        let chosen = choose(&hosts, virtual_host)?;
        hosts.remove(chosen);

        let mut definitions = Self { topology: Topology::new(), skipped: file.other_lists(chosen) };
        file.read("exchanges", chosen)?.into_iter().for_each(|entry| definitions.add_exchange(entry));
        file.read("queues", chosen)?.into_iter().for_each(|entry| definitions.add_queue(entry));
        file.read("bindings", chosen)?.into_iter().for_each(|entry| definitions.add_binding(entry));
        if let own @ 1.. = remove_own_objects(&mut definitions.topology) {
            definitions.skipped.push(format!(
                "the wait queues and exchanges of windlass ({own}), which return on first use"
            ));
        }
        if definitions.topology == Topology::new() {
            return Err(nothing_in(chosen, &hosts));
        }
        definitions.skipped.extend(hosts.iter().map(|host| format!("virtual host {host:?}")));
        Ok(definitions)
    }

    fn add_exchange(&mut self, entry: ExchangeEntry) {
        let exchange = ExchangeSpec {
            durable: entry.durable.unwrap_or(true),
            auto_delete: entry.auto_delete,
            internal: entry.internal,
            arguments: entry.arguments.into_headers(),
            ..ExchangeSpec::new(entry.name, entry.kind)
        };
        if is_reserved(&exchange.name) {
            self.skipped.push(format!("{exchange}, whose name RabbitMQ reserves"));
        } else {
            self.topology.exchanges.push(exchange);
        }
    }

    fn add_queue(&mut self, entry: QueueEntry) {
        let mut queue = QueueSpec {
            durable: entry.durable.unwrap_or(true),
            auto_delete: entry.auto_delete,
            arguments: entry.arguments.into_headers(),
            ..QueueSpec::new(entry.name)
        };
        // RabbitMQ 4.3 reads these values as the default type, but other releases refuse them.
        if matches!(queue.kind(), Some("undefined" | "")) {
            queue.arguments.remove(QUEUE_TYPE);
        }
        // A classic queue gets no argument, with which it could differ from the existing one.
        if let (None, Some(kind @ ("quorum" | "stream"))) = (queue.kind(), entry.kind.as_deref()) {
            queue.arguments.insert(QUEUE_TYPE, HeaderValue::from(kind));
        }
        if is_reserved(&queue.name) {
            self.skipped.push(format!("{queue}, whose name RabbitMQ reserves"));
        } else {
            self.topology.queues.push(queue);
        }
    }

    fn add_binding(&mut self, entry: BindingEntry) {
        let binding = BindingSpec {
            destination: match entry.destination_type {
                DestinationType::Exchange => Destination::Exchange(entry.destination),
                DestinationType::Queue => Destination::Queue(entry.destination),
            },
            source: entry.source,
            key: entry.routing_key,
            arguments: entry.arguments.into_headers(),
        };
        if binding.source.is_empty() {
            self.skipped.push(format!("{binding}, which RabbitMQ makes by itself"));
        } else if matches!(&binding.destination, Destination::Queue(name) if is_reserved(name)) {
            self.skipped.push(format!("{binding}, whose name RabbitMQ reserves"));
        } else {
            self.topology.bindings.push(binding);
        }
    }
}

fn is_reserved(name: &str) -> bool {
    name.is_empty() || name.starts_with("amq.")
}

/// Returns the virtual host to read, given those that have a topology.
fn choose<'a>(hosts: &BTreeSet<&'a str>, wanted: Option<&'a str>) -> Result<&'a str> {
    match wanted {
        Some(wanted) => Ok(wanted),
        None if hosts.len() <= 1 => Ok(hosts.first().unwrap_or(&"/")),
        None => Err(invalid(format!(
            "the definitions have several virtual hosts, and none is chosen; choose one of {}",
            quoted(hosts)
        ))),
    }
}

fn nothing_in(chosen: &str, others: &BTreeSet<&str>) -> Error {
    invalid(if others.is_empty() {
        "the definitions have no exchanges, queues or bindings to declare; export them after the services have \
         created theirs"
            .to_owned()
    } else {
        format!(
            "the definitions have no exchanges, queues or bindings in virtual host {chosen:?}, but only in {}; put \
             the right virtual host in the URL, or export only that one",
            quoted(others)
        )
    })
}

fn quoted(names: &BTreeSet<&str>) -> String {
    Vec::from_iter(names.iter().map(|name| format!("{name:?}"))).join(", ")
}

fn invalid(text: String) -> Error {
    Error::new(ErrorKind::Invalid, "read definitions").with_message(text)
}

/// The lists of a file, by their names. Their entries stay untyped, because the errors of serde would quote a user's
/// password.
struct File(BTreeMap<String, Vec<Value>>);

impl File {
    fn parse(json: &[u8]) -> Result<Self> {
        let text = Charset::UTF_8
            .decode(json)
            .map_err(|error| invalid(format!("the definitions are {error}; save them as UTF-8")))?;
        let root = serde_json::from_str(&text)
            .map_err(|error| invalid(format!("the definitions are not valid JSON: {error}")))?;
        let Value::Object(fields) = root else {
            return Err(invalid(
                "the definitions are not a JSON object; export them with `rabbitmqctl export_definitions`"
                    .into(),
            ));
        };
        let mut lists = BTreeMap::new();
        for (name, value) in fields {
            match value {
                Value::Array(entries) => _ = lists.insert(name, entries),
                _ if LISTS.contains(&&*name) => return Err(invalid(format!("`{name}` must be a list"))),
                _ => {}
            }
        }
        Ok(Self(lists))
    }

    fn entries(&self, list: &str) -> &[Value] {
        self.0.get(list).map_or(&[], Vec::as_slice)
    }

    /// Returns the virtual hosts that have a topology.
    fn virtual_hosts(&self) -> BTreeSet<&str> {
        LISTS.iter().flat_map(|list| self.entries(list)).filter_map(virtual_host_of).collect()
    }

    fn read<T: DeserializeOwned>(&self, list: &str, virtual_host: &str) -> Result<Vec<T>> {
        let entries =
            (1_usize..).zip(self.entries(list)).filter(|(_, entry)| applies_to(entry, virtual_host));
        entries
            .map(|(number, entry)| {
                T::deserialize(entry).map_err(|error| invalid(format!("entry {number} of `{list}`: {error}")))
            })
            .collect()
    }

    /// Describes the lists that are no part of a topology, such as `users (3)`.
    fn other_lists(&self, virtual_host: &str) -> Vec<String> {
        let others = self.0.iter().filter(|(name, _)| !LISTS.contains(&name.as_str()));
        others
            .map(|(name, entries)| {
                (name, entries.iter().filter(|entry| applies_to(entry, virtual_host)).count())
            })
            .filter(|(_, count)| *count > 0)
            .map(|(name, count)| format!("{} ({count})", name.escape_debug()))
            .collect()
    }
}

fn virtual_host_of(entry: &Value) -> Option<&str> {
    entry.get("vhost")?.as_str()
}

/// The export of a single virtual host does not name it.
fn applies_to(entry: &Value, virtual_host: &str) -> bool {
    virtual_host_of(entry).is_none_or(|own| own == virtual_host)
}

#[derive(Deserialize)]
#[serde(expecting = "an exchange, with a `name` and a `type`")]
struct ExchangeEntry {
    name: String,
    #[serde(rename = "type")]
    kind: String,
    durable: Option<bool>,
    #[serde(default)]
    auto_delete: bool,
    #[serde(default)]
    internal: bool,
    #[serde(default)]
    arguments: Arguments,
}

#[derive(Deserialize)]
#[serde(expecting = "a queue, with a `name`")]
struct QueueEntry {
    name: String,
    #[serde(rename = "type")]
    kind: Option<String>,
    durable: Option<bool>,
    #[serde(default)]
    auto_delete: bool,
    #[serde(default)]
    arguments: Arguments,
}

#[derive(Deserialize)]
#[serde(expecting = "a binding, with a `source`, a `destination` and a `destination_type`")]
struct BindingEntry {
    source: String,
    destination: String,
    destination_type: DestinationType,
    #[serde(default)]
    routing_key: String,
    #[serde(default)]
    arguments: Arguments,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum DestinationType {
    Exchange,
    Queue,
}

#[derive(Deserialize, Default)]
#[serde(untagged, expecting = "`arguments` must be an object")]
enum Arguments {
    Table(BTreeMap<String, Argument>),
    /// RabbitMQ also takes an empty list for an empty table.
    EmptyList([(); 0]),
    #[default]
    Null,
}

impl Arguments {
    fn into_headers(self) -> Headers {
        match self {
            Self::Table(arguments) => table(arguments),
            Self::EmptyList([]) | Self::Null => Headers::new(),
        }
    }
}

/// Removes the wait queues and the marker queues of windlass, with their exchanges and bindings. Returns the number of their
/// names.
///
/// They return on first use. An export cannot restore them, because it omits their internal exchanges.
fn remove_own_objects(topology: &mut Topology) -> usize {
    let Topology { exchanges, queues, bindings } = topology;
    let own_queues = queues.extract_if(.., |queue| {
        is_marker(&queue.name) || is_delay_object(&queue.name, &queue.arguments, DEAD_LETTER_EXCHANGE)
    });
    let mut names = BTreeSet::from_iter(own_queues.map(|queue| queue.name));
    // The exchange behind a wait queue has its name.
    let own_exchanges = exchanges.extract_if(.., |exchange| {
        names.contains(&exchange.name)
            || is_delay_object(&exchange.name, &exchange.arguments, "alternate-exchange")
    });
    names.extend(Vec::from_iter(own_exchanges.map(|exchange| exchange.name)));
    bindings
        .retain(|binding| !names.contains(&binding.source) && !names.contains(binding.destination.name()));
    names.len()
}

/// Returns true for a queue or an exchange with which windlass delays messages. A program can have such a name, too, but
/// only those of windlass name themselves in the argument `next_exchange`.
fn is_delay_object(name: &str, arguments: &Headers, next_exchange: &str) -> bool {
    name.contains(".wait.") && arguments.get(next_exchange).and_then(|value| value.as_str()) == Some(name)
}
