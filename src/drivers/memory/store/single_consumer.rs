//! Imitates a keyed queue of RabbitMQ, which delivers to one source while the others stand by.

use super::{QueueSettings, Queue, Sorting};
use crate::broker::topology::standard::standard_queue;
use crate::drivers::rabbitmq::facts::keyed::{keyed_queue, obstacle, unsuitable};
use crate::drivers::rabbitmq::facts::priorities::Levels;
use crate::error::Result;

/// The sources in the order of their first fetch. The first one is active until it closes.
#[derive(Default)]
pub(super) struct SingleConsumer(Vec<u64>);

impl SingleConsumer {
    pub(super) fn is_active(&self, source: u64) -> bool {
        self.0.first().is_none_or(|first| *first == source)
    }

    pub(super) fn leave(&mut self, source: u64) {
        self.0.retain(|other| *other != source);
    }
}

impl Queue {
    /// Gives a queue the settings of `create_keyed_queue`, unless it exists with others. Refuses those as RabbitMQ would.
    pub(crate) fn choose_single_consumer(&mut self, name: &str, is_new: bool) -> Result<()> {
        let spec = match &self.settings {
            _ if is_new => keyed_queue(name),
            QueueSettings::Undecided | QueueSettings::Keyed => keyed_queue(name),
            QueueSettings::Standard => standard_queue(name),
            QueueSettings::Declared { spec, .. } => spec.clone(),
        };
        if let Some(obstacle) = obstacle(&spec.arguments) {
            return Err(unsuitable(name, obstacle));
        }
        if self.spec().is_none() {
            self.settings = QueueSettings::Keyed;
            self.set_sorting(Sorting::RabbitMq(Levels::Quorum));
        }
        self.single_consumer.get_or_insert_default();
        Ok(())
    }

    /// Treats a queue from a topology as a keyed one if it has such arguments, as the RabbitMQ driver does.
    pub(crate) fn adopt_keyed_arguments(&mut self) {
        if self.spec().is_some_and(|spec| obstacle(&spec.arguments).is_none()) {
            self.single_consumer.get_or_insert_default();
        }
    }

    pub(crate) fn has_single_consumer(&self) -> bool {
        self.single_consumer.is_some()
    }

    /// Puts a source in line, unless it is there.
    pub(crate) fn subscribe(&mut self, source: u64) {
        if let Some(SingleConsumer(sources)) = &mut self.single_consumer
            && !sources.contains(&source)
        {
            sources.push(source);
        }
    }
}
