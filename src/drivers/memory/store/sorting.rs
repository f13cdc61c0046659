//! Decides on which level a queue puts a message, and which priorities it refuses.

use super::{Queue, QueueSettings, Stored};
use crate::codec::queue::is_dead_letter_queue;
use crate::drivers::rabbitmq::facts::keyed::check_priority;
use crate::drivers::rabbitmq::facts::priorities::Levels;
use crate::drivers::shared::facts::BrokerKind;
use crate::error::Result;
use crate::message::{Message, PriorityScale};
use crate::source::DeadLetter;

/// The way in which a queue obeys priorities.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Sorting {
    #[default]
    None,
    /// Each priority has its own level.
    Full,
    /// As in a queue of the latest RabbitMQ.
    RabbitMq(Levels),
}

impl Sorting {
    pub(super) fn new(kind: &BrokerKind, name: &str, settings: &QueueSettings) -> Self {
        match settings {
            // The commands for dead letters rely on the order of arrival.
            _ if !kind.facts.has_priorities || is_dead_letter_queue(name) => Self::None,
            QueueSettings::Declared { spec, .. } => Self::RabbitMq(Levels::of(&spec.arguments, None)),
            _ if kind.facts.system == "rabbitmq" => Self::RabbitMq(Levels::Quorum),
            _ => Self::Full,
        }
    }

    fn level_of(self, priority: Option<u8>) -> u8 {
        match self {
            Self::None => 0,
            Self::Full => priority.unwrap_or(0),
            Self::RabbitMq(levels) => levels.level_of(priority),
        }
    }
}

impl Queue {
    /// Refuses a priority that this queue would ignore, or that would break its order.
    pub(crate) fn check_priority(&self, name: &str, message: &Message) -> Result<()> {
        check_priority(name, message, || self.has_single_consumer())?;
        match self.sorting {
            Sorting::RabbitMq(levels) => levels.check(name, message),
            Sorting::None | Sorting::Full => Ok(()),
        }
    }

    /// Returns the levels of a queue that imitates RabbitMQ, if a source may reorder its messages by them.
    pub(crate) fn rabbitmq_scale(&self) -> Option<PriorityScale> {
        match self.sorting {
            Sorting::RabbitMq(levels) if !self.has_single_consumer() && !self.has_dead_letters => {
                levels.scale()
            }
            _ => None,
        }
    }

    /// Makes a message that has its turn ready.
    pub(super) fn enqueue(&mut self, stored: Stored) {
        let message = &stored.message;
        // In an outbox, the priority is for the destination.
        let priority = message.priority().filter(|priority| {
            *priority == message.priority_in_queue()
                && !(self.has_dead_letters && DeadLetter::of(message).is_some())
        });
        self.ready.insert(self.sorting.level_of(priority), stored);
    }

    pub(super) fn set_sorting(&mut self, sorting: Sorting) {
        self.sorting = sorting;
        self.sort_again();
    }

    /// Keeps the dead letters in this queue in the order of their arrival, whatever its name is. Other messages still sort.
    pub(crate) fn expect_dead_letters(&mut self) {
        if !std::mem::replace(&mut self.has_dead_letters, true) {
            self.sort_again();
        }
    }

    fn sort_again(&mut self) {
        let mut all = self.ready.extract(|_| true);
        all.sort_by_key(|stored| stored.position);
        all.into_iter().for_each(|stored| self.enqueue(stored));
    }
}
