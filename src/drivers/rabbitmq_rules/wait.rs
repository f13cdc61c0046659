//! The way on which a message returns to its queue, at once or after a delay, with its routing key and its priority.
//!
//! ```text
//! orders.wait.in ──▶ [orders.wait.32s] ──▶ orders.wait.32s ──▶ [orders.wait.1s] ──▶ orders.wait.1s
//!                                                                                        │ alternate exchange
//!                                                           [orders] ◀── orders.wait.back
//! ```
//!
//! A message expires only at the head of its queue, so each wait queue has one delay, and a message passes those that add
//! up to its own. Each of them dead-letters to an exchange of the same name, which finds the next one in the headers. No
//! step looks at the routing key, or changes it.

mod builder;
mod delays;
mod parts;

use std::time::Duration;

pub(crate) use self::builder::{Commands, WayBuilder, permission_refused};
use self::delays::Delay;
use crate::message::{HeaderValue, Headers, Message};
use crate::queue::is_dead_letter_queue;
use crate::source::DeadLetter;

/// The header with the first wait queue. With the delay of a wait queue as a suffix, it has the next one.
const NEXT: &str = "windlass-wait";

/// The header with the original exchange, which is empty for the default one. A process of version 0.1.4 overwrites
/// `windlass-exchange` with the exchange of the delivery.
const FROM: &str = "windlass-wait-from";

const ENTRANCE: &str = "in";
const BACK: &str = "back";

/// The longest name of an exchange or a queue, in bytes.
const LONGEST_NAME: usize = 255;

/// A group of wait queues. A message stays in one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Group {
    Usual,
    /// See [`Group::for_message`].
    HighPriority,
    /// For a queue that ends with the connection of this number. The broker deletes them some time after their last use.
    Temporary(u64),
}

impl Group {
    /// Keeps the two priority levels of RabbitMQ 4.0 to 4.2 apart. There, only the next message in delivery order can
    /// expire, so a later one with a high priority would hold the others back. Messages can wait through an upgrade
    /// from RabbitMQ 3, so that follows the same rule.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn for_message(message: &Message, version: Option<super::declaration::Version>) -> Self {
        use crate::drivers::contract::facts::amqp::priorities::Levels;

        if Levels::TwoLevelQuorum.level_of(super::published_priority(message)) > 0
            && version < Some([4, 3, 0])
        {
            Self::HighPriority
        } else {
            Self::Usual
        }
    }

    /// Returns the name of a wait queue or an exchange of `queue`.
    fn name(self, queue: &str, label: impl std::fmt::Display) -> String {
        match self {
            Self::Usual => format!("{queue}.wait.{label}"),
            Self::HighPriority => format!("{queue}.wait.high.{label}"),
            Self::Temporary(connection) => format!("{queue}.wait.{connection}.{label}"),
        }
    }
}

/// The wait queues that a message passes, longest delay first, and the queue that it then joins.
pub(crate) struct Way<'a> {
    queue: &'a str,
    group: Group,
    delays: Vec<Delay>,
}

impl<'a> Way<'a> {
    pub(crate) fn new(queue: &'a str, delay: Duration, group: Group) -> Self {
        let delays = match group {
            _ if delay.is_zero() => Vec::new(),
            // A second queue could expire before the message reaches it.
            Group::Temporary(_) => vec![Delay::at_least(delay)],
            Group::Usual | Group::HighPriority => Delay::split(delay),
        };
        Self { queue, group, delays }
    }

    /// Returns the way without a delay.
    pub(crate) fn back_to(queue: &'a str) -> Self {
        Self { queue, group: Group::Usual, delays: Vec::new() }
    }

    /// Returns true if the copy of a message cannot take the default exchange, which would replace its routing key.
    ///
    /// The broker dead-letters a message with its key, so the queue's dead-letter exchange could then drop it. A dead
    /// letter has arrived, and keeps its route in its headers.
    pub(crate) fn is_needed(queue: &str, copy: &Message) -> bool {
        copy.has_own_key_in(queue)
            && !is_dead_letter_queue(queue)
            && DeadLetter::of(copy).is_none()
            && Way::back_to(queue).back().len() <= LONGEST_NAME
    }

    /// Returns the exchange to publish to.
    pub(crate) fn exchange(&self) -> String {
        if self.delays.is_empty() { self.back() } else { self.group.name(self.queue, ENTRANCE) }
    }

    /// Returns the name of the first wait queue, or else of the exchange. The broker routes all messages with one name alike.
    #[cfg(any(test, feature = "rabbitmq"))]
    pub(crate) fn first_stop(&self) -> String {
        self.delays.first().map_or_else(|| self.back(), |delay| self.group.name(self.queue, delay))
    }

    /// Returns the routing key to publish with.
    pub(crate) fn key<'b>(&'b self, message: &'b Message) -> &'b str {
        message.route().map_or(self.queue, |route| &route.key)
    }

    /// Returns a message with the headers that lead it along the way.
    pub(crate) fn direct(&self, message: &Message) -> Message {
        let mut headers = message.headers().clone();
        headers.insert(FROM, message.route().map_or("", |route| &route.exchange));
        let mut previous = None;
        for &delay in &self.delays {
            headers.insert(header_after(previous), delay.to_string());
            previous = Some(delay);
        }
        // No binding has this value. It replaces one that another consumer may have copied from an earlier wait.
        headers.insert(header_after(previous), BACK);
        message.clone().with_headers(headers)
    }

    fn back(&self) -> String {
        Group::Usual.name(self.queue, BACK)
    }
}

/// Returns the entrance of each group, and the wait queues that it can have, longest delay first. AMQP lists nothing, so a
/// driver asks for each name. Temporary wait queues expire by themselves, and are left out.
pub(crate) fn possible_wait_queues(queue: &str) -> impl Iterator<Item = (String, Vec<String>)> {
    [Group::Usual, Group::HighPriority].into_iter().map(move |group| {
        let queues = Delay::all().into_iter().map(|delay| group.name(queue, delay));
        (group.name(queue, ENTRANCE), queues.collect())
    })
}

/// Returns the header that names the wait queue after this one, or the first.
fn header_after(previous: Option<Delay>) -> String {
    previous.map_or_else(|| NEXT.to_owned(), |delay| format!("{NEXT}-{delay}"))
}

/// Removes the headers of a way. Returns the original exchange, if the message has taken one.
pub(super) fn take_directions(headers: &mut Headers) -> Option<String> {
    let HeaderValue::Text(exchange) = headers.remove(FROM)? else { return None };
    for name in Vec::from_iter(headers.names().filter(|name| name.starts_with(NEXT)).map(str::to_owned)) {
        headers.remove(&name);
    }
    Some(exchange)
}

/// Returns true for the name of an exchange on a way.
pub(super) fn is_on_a_way(exchange: &str) -> bool {
    split_name(exchange).is_some_and(|(_, label)| [ENTRANCE, BACK].contains(&label) || Delay::is_label(label))
}

/// Returns `orders` for `orders.wait.1s`, and `None` for a name that no wait queue has.
///
/// The wait queues of stored formats 1 to 6 are named like `orders.wait.1000`.
pub(super) fn destination_of(queue: &str) -> Option<&str> {
    let (destination, label) = split_name(queue)?;
    (Delay::is_label(label) || label.parse::<u64>().is_ok()).then_some(destination)
}

/// Returns the queue and the label in a [name](Group::name).
fn split_name(name: &str) -> Option<(&str, &str)> {
    let (queue, rest) = name.rsplit_once(".wait.")?;
    Some((queue, rest.split_once('.').map_or(rest, |(_group, label)| label)))
}

#[cfg(test)]
mod tests {
    use super::{Duration, Group, Message, Way, destination_of, is_on_a_way, take_directions};
    use crate::message::Route;

    #[test]
    fn a_message_has_its_directions_only_on_its_way() {
        let message = Message::new("").with_header("own", 1).with_route(Route::new("shop", "order.paid"));
        let way = Way::new("q", Duration::from_secs(33), Group::Usual);
        assert_eq!(
            [&*way.exchange(), &way.first_stop(), way.key(&message)],
            ["q.wait.in", "q.wait.32s", "order.paid"]
        );

        let mut headers = way.direct(&message).headers().clone();
        let next = ["windlass-wait", "windlass-wait-32s", "windlass-wait-1s"];
        assert_eq!(next.map(|name| headers.get(name).unwrap().as_str().unwrap()), ["32s", "1s", "back"]);
        assert_eq!(take_directions(&mut headers).as_deref(), Some("shop"));
        assert_eq!(&headers, message.headers());
    }

    #[test]
    fn names_lead_back_to_their_queue() {
        for group in [Group::Usual, Group::HighPriority, Group::Temporary(3)] {
            let way = Way::new("a.wait.b", Duration::from_millis(500), group);
            assert_eq!(destination_of(&way.first_stop()), Some("a.wait.b"));
            assert!([way.exchange(), way.first_stop(), way.back()].iter().all(|name| is_on_a_way(name)));
        }
        assert_eq!(destination_of("q.wait.1000"), Some("q"));
        assert_eq!(["q.wait.failing", "q.wait.s", "q.wait.1s.dlq", "q"].map(destination_of), [None; 4]);
    }
}
