//! The exchanges, queues and bindings of a way.
//!
//! Their settings are a stored format: the broker refuses a process that declares one with other arguments.
//!
//! No exchange of a way is auto-delete. If one is deleted while it is being bound, RabbitMQ 4.3.6 to 4.3.8 store a record with which the
//! virtual host cannot start: <https://github.com/rabbitmq/rabbitmq-server/issues/18393>.

use std::time::Duration;

use super::delays::Delay;
use super::{ENTRANCE, Group, Way, header_after};
use crate::broker::topology::standard::{AT_LEAST_ONCE, DEAD_LETTER_EXCHANGE};
use crate::broker::topology::{BindingSpec, ExchangeSpec, QueueSpec};
use crate::drivers::rabbitmq::restore::Object;

/// A temporary wait queue is deleted after its delay and this time, in milliseconds.
const UNUSED: u64 = 60_000;

/// The objects that are declared together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Part {
    /// The queue itself, which is only looked up.
    Destination,
    /// The exchange that leads to the queue itself, and its binding.
    Back,
    /// A wait queue, its binding to the entrance, and the exchange behind it.
    Queue(Group, Delay),
    /// The binding of a wait queue to the exchange behind the previous one.
    Link { group: Group, from: Delay, to: Delay },
}

impl Part {
    /// Returns the time after which the part is declared again.
    pub(super) fn trusted_for(self) -> Duration {
        match self {
            // Only a declaration postpones its expiry.
            Self::Queue(Group::Temporary(_), _) => Duration::from_secs(1),
            // A publish or a new link fails if the queue is missing, so this only bounds the memory.
            Self::Queue(..) => Duration::from_secs(86_400),
            // No publish shows that these are missing.
            Self::Destination | Self::Back | Self::Link { .. } => Duration::from_secs(60),
        }
    }
}

impl Way<'_> {
    /// Returns the parts in the order of their declaration. A missing queue fails the first, and so gets no wait queues.
    pub(super) fn parts(&self) -> impl Iterator<Item = Part> {
        let group = self.group;
        let first = if self.is_temporary() { Part::Destination } else { Part::Back };
        let queues = self.delays.iter().map(move |&delay| Part::Queue(group, delay));
        let links = self.delays.array_windows().map(move |&[from, to]| Part::Link { group, from, to });
        [first].into_iter().chain(queues).chain(links)
    }

    /// Returns the objects of a part, in the order of their declaration.
    pub(super) fn objects(&self, part: Part) -> Vec<Object> {
        match part {
            Part::Destination => Vec::new(),
            Part::Back => {
                vec![Object::Exchange(strict(ExchangeSpec::fanout(self.back()))), self.back_binding()]
            }
            Part::Queue(Group::Temporary(_), delay) => vec![Object::Queue(self.temporary_queue(delay))],
            Part::Queue(_, delay) => {
                let exit = ExchangeSpec::headers(self.name(delay)).internal(true);
                vec![
                    // The exchanges come first, because `delete_queue` and the tools find a wait queue by them.
                    Object::Exchange(strict(ExchangeSpec::headers(self.name(ENTRANCE)))),
                    Object::Exchange(exit.alternate_exchange(self.back())),
                    Object::Queue(self.lasting_queue(delay)),
                    self.link(None, delay),
                ]
            }
            Part::Link { from, to, .. } => vec![self.link(Some(from), to)],
        }
    }

    pub(super) fn back_binding(&self) -> Object {
        Object::Binding(BindingSpec::queue(self.queue, self.back(), ""))
    }

    pub(super) fn format_7_back(&self) -> String {
        Group::Usual.format_7_name(self.queue, super::BACK)
    }

    /// Returns the objects through which the wait queues of stored format 7 reach the queue.
    pub(super) fn format_7_back_objects(&self) -> [Object; 2] {
        let name = self.format_7_back();
        [
            Object::Exchange(strict(ExchangeSpec::fanout(&name)).auto_delete(true)),
            Object::Binding(BindingSpec::queue(self.queue, name, "")),
        ]
    }

    fn name(&self, label: impl std::fmt::Display) -> String {
        self.group.name(self.queue, label)
    }

    /// It has no consumers, so it needs no delivery limit.
    fn lasting_queue(&self, delay: Delay) -> QueueSpec {
        let queue = QueueSpec::quorum(self.name(delay))
            .argument("x-message-ttl", delay.millis as i64)
            .argument(DEAD_LETTER_EXCHANGE, self.name(delay));
        AT_LEAST_ONCE.into_iter().fold(queue, |queue, (name, value)| queue.argument(name, value))
    }

    /// A quorum queue would not count a declaration as a use, and an exchange would stay behind.
    fn temporary_queue(&self, delay: Delay) -> QueueSpec {
        QueueSpec::classic(self.name(delay))
            .argument("x-expires", (delay.millis + UNUSED) as i64)
            .argument("x-message-ttl", delay.millis as i64)
            .dead_letter_exchange("")
            .dead_letter_routing_key(self.queue)
    }

    fn link(&self, from: Option<Delay>, to: Delay) -> Object {
        let exchange = from.map_or_else(|| self.name(ENTRANCE), |from| self.name(from));
        let binding = BindingSpec::queue(self.name(to), exchange, "");
        Object::Binding(binding.argument("x-match", "all").argument(header_after(from), to.to_string()))
    }
}

/// Makes an exchange its own alternate one. One from a policy would take the messages for which a binding is missing, and
/// the broker would confirm them.
fn strict(exchange: ExchangeSpec) -> ExchangeSpec {
    let name = exchange.name.clone();
    exchange.alternate_exchange(name)
}
