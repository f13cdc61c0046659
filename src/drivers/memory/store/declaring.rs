//! Creates the objects of a topology, and reserves its exclusive queues for their connection.

use super::{Queue, Sorting, Store};
use crate::broker::topology::standard::standard_queue;
use crate::broker::topology::{BindingSpec, DECLARE, Destination, ExchangeSpec, QueueSpec, Topology};
use crate::codec::queue::{dead_letter_queue, taken};
use crate::drivers::memory::{arguments, conflict, exchange};
use crate::drivers::rabbitmq::facts::keyed::keyed_queue;
use crate::error::{Error, ErrorKind, Result};

/// The settings that a queue would have on RabbitMQ.
#[derive(Default)]
pub(crate) enum QueueSettings {
    /// A queue from a test stands for any queue that production has, so it takes the first declaration.
    #[default]
    Undecided,
    /// Those of `create_queue`.
    Standard,
    /// Those of `create_keyed_queue`.
    Keyed,
    Declared {
        spec: QueueSpec,
        connection: u64,
    },
}

impl Store {
    pub(crate) fn declare(&mut self, topology: &Topology, connection: u64) -> Result<()> {
        topology.exchanges().iter().try_for_each(exchange::check_type)?;
        topology.queues().iter().try_for_each(check_queue_type)?;
        topology.queues().iter().try_for_each(arguments::check_queue)?;
        topology.exchanges().iter().try_for_each(|spec| self.declare_exchange(spec))?;
        topology.queues().iter().try_for_each(|spec| self.declare_queue(spec, connection))?;
        for spec in topology.queues() {
            self.add_dead_letter_queue(spec);
        }
        topology.bindings().iter().try_for_each(|spec| self.declare_binding(spec))
    }

    fn declare_exchange(&mut self, spec: &ExchangeSpec) -> Result<()> {
        if spec.name.starts_with("amq.") && self.exchanges.find(&spec.name).is_none() {
            let text = format!("{spec} starts with `amq.`, which RabbitMQ reserves; choose another name");
            return Err(Error::new(ErrorKind::Refused, DECLARE).with_message(text).with_transient(false));
        }
        conflict::check_exchange(spec, &self.exchanges.create(spec.clone()).spec)
    }

    /// Creates the dead-letter queue of a queue that has all its defaults.
    fn add_dead_letter_queue(&mut self, spec: &QueueSpec) {
        let declared = self.queues.get(&spec.name).and_then(Queue::spec);
        if let Some(name) = declared.and_then(QueueSpec::added_dead_letter_queue) {
            self.create_alone(&name, QueueSettings::Standard);
        }
    }

    pub(crate) fn declare_queue(&mut self, spec: &QueueSpec, connection: u64) -> Result<()> {
        let kind = self.kind;
        let queue = self.create_alone(&spec.name, QueueSettings::Undecided);
        if queue.exclusive && !(spec.exclusive && queue.is_declared_by(connection)) {
            return Err(taken(DECLARE, &spec.name));
        }
        match &queue.settings {
            QueueSettings::Undecided => {
                let safest = spec.variants().remove(0);
                if safest.added_dead_letter_queue().is_some() {
                    queue.expired.get_or_insert_default();
                }
                queue.settings = QueueSettings::Declared { spec: safest, connection };
                queue.set_sorting(Sorting::new(&kind, &spec.name, &queue.settings));
                queue.dead_letters = dead_letter_queue(&spec.stem);
                queue.exclusive = spec.exclusive;
                queue.awaits_source = spec.exclusive;
                Ok(())
            }
            _ if spec.exclusive && !queue.exclusive => {
                let text = format!(
                    "{spec} already exists and is not exclusive; declare it as non-exclusive, or use another \
                     name"
                );
                Err(Error::new(ErrorKind::AlreadyClaimed, DECLARE).with_message(text))
            }
            QueueSettings::Standard => conflict::check_queue(spec, &standard_queue(&spec.name)),
            QueueSettings::Keyed => conflict::check_queue(spec, &keyed_queue(&spec.name)),
            QueueSettings::Declared { spec: existing, .. } => conflict::check_queue(spec, existing),
        }
    }

    fn declare_binding(&mut self, spec: &BindingSpec) -> Result<()> {
        let has_destination = match &spec.destination {
            Destination::Exchange(name) => self.exchanges.find(name).is_some(),
            Destination::Queue(name) => self.queues.contains_key(name),
        };
        let missing = match self.exchanges.find(&spec.source) {
            Some(source) if has_destination => return source.bind(DECLARE, spec.clone()),
            Some(_) => spec.destination.to_string(),
            None => format!("exchange {:?}", spec.source),
        };
        let text = format!("{missing} does not exist; add it to the topology, or remove the {spec}");
        Err(Error::new(ErrorKind::NotFound, DECLARE).with_message(text))
    }

    /// Deletes the exclusive queues that a connection has declared and not opened. The others end with their sources.
    pub(crate) fn delete_reserved(&mut self, connection: u64) {
        let reserved = self.queues.iter().filter(|(_, queue)| queue.is_reserved_for(connection));
        for name in Vec::from_iter(reserved.map(|(name, _)| name.clone())) {
            self.delete(&name);
        }
    }
}

impl Queue {
    /// Returns the description of a queue from a topology.
    pub(crate) fn spec(&self) -> Option<&QueueSpec> {
        match &self.settings {
            QueueSettings::Declared { spec, .. } => Some(spec),
            QueueSettings::Undecided | QueueSettings::Standard | QueueSettings::Keyed => None,
        }
    }

    /// Gives a declared exclusive queue to a source of this connection. Returns false if that may not have it.
    pub(crate) fn occupy(&mut self, connection: u64) -> bool {
        let is_reserved = self.is_reserved_for(connection);
        self.awaits_source &= !is_reserved;
        is_reserved
    }

    pub(crate) fn is_reserved_for(&self, connection: u64) -> bool {
        self.awaits_source && self.is_declared_by(connection)
    }

    fn is_declared_by(&self, wanted: u64) -> bool {
        matches!(self.settings, QueueSettings::Declared { connection, .. } if connection == wanted)
    }
}

fn check_queue_type(spec: &QueueSpec) -> Result<()> {
    match spec.kind() {
        None | Some("classic" | "quorum" | "stream") => Ok(()),
        Some(kind) => {
            let text = format!("{spec} has the unknown type {kind:?}; use `classic`, `quorum` or `stream`");
            Err(Error::new(ErrorKind::Unsupported, DECLARE).with_message(text))
        }
    }
}
