//! The wait queues through which a retry or a delayed message returns to its queue, with its routing key and its
//! priority.
//!
//! RabbitMQ cannot delay a message over AMQP 0-9-1. But it *dead-letters* one whose TTL has ended, that is, publishes
//! it to an exchange that its queue names. So a *wait queue* is a queue with a TTL and no consumers, and passes each
//! message on after that time.
//!
//! A message expires only at the head of its queue, where a long delay would hold up shorter ones. So each wait queue
//! has one delay, and a message passes those that add up to its own. A [`DelayPath`] is that chain, and [`builder`]
//! declares it. This one delays by 33 s, and has its queues in brackets:
//!
//! ```text
//! q.wait.v2.in ──▶ [q.wait.v2.32s] ──▶ q.wait.v2.32s ──▶ [q.wait.v2.1s] ──▶ q.wait.v2.1s
//!                                                                                │ alternate exchange
//!                                                      [q] ◀── q.wait.v2.back ◀──┘
//! ```
//!
//! - The *entrance*, `in`, is a `headers` exchange. It finds the first wait queue in a header of the message.
//! - Each wait queue dead-letters to its *exit*, a `headers` exchange of the same name. That finds the next wait queue
//!   in another header, through a binding that is called a *link*.
//! - If no link matches, RabbitMQ passes the message to the exit's alternate exchange, `back`, which is bound to `q`
//!   alone.
//!
//! No step reads the routing key, or changes it. The default exchange would be simpler, but needs the name of the queue
//! as the key. Other consumers would see that, and the queue's own dead-letter exchange might have no binding for it.
//!
//! The names, the settings and the headers are a stored format, which other versions of windlass use at the same time.
//! *Format 7* is the previous one, and its names lack `v2`. Its exchanges are auto-delete, which is [not safe](Part),
//! so this version sends no messages there, and only lets the waiting ones arrive.

mod builder;
mod delays;

use std::time::{Duration, SystemTime};

pub(crate) use self::builder::{Commands, DECLARE_WAIT_QUEUE, DelayPathBuilder, Sender};
use self::delays::Delay;
use super::facts::LONGEST_NAME;
use super::restore::Object;
use crate::broker::topology::standard::{AT_LEAST_ONCE, DEAD_LETTER_EXCHANGE};
use crate::broker::topology::{BindingSpec, ExchangeSpec, QueueSpec};
use crate::clock::{Clock, SystemClock};
use crate::codec::queue::is_dead_letter_queue;
use crate::message::{HeaderValue, Headers, Message};
use crate::source::DeadLetter;

/// The header with the delay of the first wait queue. With the delay of a wait queue as a suffix, it has that of the
/// next one. The other headers of a path must start with this name, because `take_path_headers` removes them by it.
const NEXT: &str = "windlass-wait";

/// The header with the original exchange, which is empty for the default one. Each message on a path has it.
///
/// `windlass-exchange` has the same, but a process of version 0.1.4 overwrites that with the exchange of the delivery.
const FROM: &str = "windlass-wait-from";

/// The headers with the delay, and with the time of the publish since the Unix epoch. Both are in milliseconds.
const DELAY: &str = "windlass-wait-for";
const SINCE: &str = "windlass-wait-since";

/// A message that is this early counts as due, because its publisher has another clock.
const CLOCK_SKEW: Duration = Duration::from_millis(100);

/// The last parts of the names of the exchange before the wait queues, and of the one after them.
const ENTRANCE: &str = "in";
const BACK: &str = "back";

/// A temporary wait queue is deleted after its delay and this time, in milliseconds. `LONGEST` in `delays.rs` subtracts
/// the same number.
const UNUSED: u64 = 60_000;

/// A group of wait queues. A message stays in one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Group {
    Usual,
    /// For messages with a high priority before RabbitMQ 4.3. There, a quorum queue tests only the next message in
    /// delivery order for its expiry. In a shared wait queue, a later one with a high priority would hold the others
    /// back.
    HighPriority,
    /// For a queue that ends with its consumers, and whose name may never be used again, so that nobody would delete
    /// its wait queues. The broker deletes these some time after their last use. They have no exchanges, so a message
    /// keeps its route only in its headers.
    ///
    /// The number keeps the wait queues of each connection apart, because earlier ones may be on a node that is down.
    /// Callers without such a number use 0.
    Temporary(u64),
}

impl Group {
    const LASTING: [Self; 2] = [Self::Usual, Self::HighPriority];

    /// Returns the name of a wait queue or an exchange of `queue`.
    fn name(self, queue: &str, label: impl std::fmt::Display) -> String {
        match self {
            Self::Usual => format!("{queue}.wait.v2.{label}"),
            Self::HighPriority => format!("{queue}.wait.v2-high.{label}"),
            Self::Temporary(connection) => format!("{queue}.wait.v2-{connection}.{label}"),
        }
    }

    /// Like [`name`](Self::name), for a [lasting](Self::LASTING) group in stored format 7.
    fn format_7_name(self, queue: &str, label: impl std::fmt::Display) -> String {
        let infix = if self == Self::HighPriority { "high." } else { "" };
        format!("{queue}.wait.{infix}{label}")
    }
}

/// The exchanges, queues and bindings of a path that are declared together.
///
/// Their settings are a stored format: the broker refuses a process that declares one with other arguments.
///
/// None of the exchanges is auto-delete. If one is deleted while it is being bound, RabbitMQ 4.3.6 to 4.3.8 store a
/// record with which the virtual host cannot start: <https://github.com/rabbitmq/rabbitmq-server/issues/18393>.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Part {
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
    /// Returns the time for which the builder assumes that a declared part still exists. It then declares it again.
    fn trusted_for(self) -> Duration {
        match self {
            // RabbitMQ deletes it with its messages at `x-expires`, and counts a declaration as a use, but not a
            // publish. So this must stay far below `UNUSED`.
            Self::Queue(Group::Temporary(_), _) => Duration::from_secs(1),
            // A publish or a new link fails if the queue is missing, so this only bounds the memory.
            Self::Queue(..) => Duration::from_secs(86_400),
            // A publish that enters a wait queue is confirmed even if these later steps are missing.
            Self::Destination | Self::Back | Self::Link { .. } => Duration::from_secs(60),
        }
    }
}

/// The wait queues that a message passes, longest delay first, and the queue that it then joins.
pub(crate) struct DelayPath<'a> {
    queue: &'a str,
    group: Group,
    delay: Duration,
    delays: Vec<Delay>,
}

impl<'a> DelayPath<'a> {
    pub(crate) fn new(queue: &'a str, delay: Duration, group: Group) -> Self {
        let delays = match group {
            _ if delay.is_zero() => Vec::new(),
            // One wait queue for the whole delay, because a second one could expire before the message reaches it.
            Group::Temporary(_) => vec![Delay::at_least(delay)],
            Group::Usual | Group::HighPriority => Delay::split(delay),
        };
        Self { queue, group, delay, delays }
    }

    /// Returns the path without a delay, which only keeps the routing key.
    pub(crate) fn back_to(queue: &'a str) -> Self {
        Self::new(queue, Duration::ZERO, Group::Usual)
    }

    /// Returns true if a message that is published again to `queue` without a delay must go through `back` to keep its
    /// routing key. The default exchange would replace that with the name of the queue. The broker dead-letters a
    /// message with its key, so the queue's dead-letter exchange could then find no binding, and drop it.
    ///
    /// A dead letter does not need that, because it is at the end of its way, and keeps its route in its headers. Nor
    /// is it possible if the name of `back` would be too long.
    pub(crate) fn is_needed(queue: &str, copy: &Message) -> bool {
        copy.has_own_key_in(queue)
            && !is_dead_letter_queue(queue)
            && DeadLetter::of(copy).is_none()
            && DelayPath::back_to(queue).back().len() <= LONGEST_NAME
    }

    /// Returns the exchange to publish to, or `None` to publish straight to the [first hop](Self::first_hop).
    pub(crate) fn exchange(&self) -> Option<String> {
        match self.delays.first() {
            _ if self.is_temporary() => None,
            Some(_) => Some(self.group.name(self.queue, ENTRANCE)),
            None => Some(self.back()),
        }
    }

    /// Returns the name of the first queue, or else of the exchange. The broker routes all messages with one name alike.
    pub(crate) fn first_hop(&self) -> String {
        match self.delays.first() {
            Some(delay) => self.group.name(self.queue, delay),
            None if self.is_temporary() => self.queue.to_owned(),
            None => self.back(),
        }
    }

    /// Returns the routing key to publish with.
    pub(crate) fn key<'b>(&'b self, message: &'b Message) -> &'b str {
        message.route().map_or(self.queue, |route| &route.key)
    }

    /// Returns a message with the headers that route it along this path.
    pub(crate) fn add_headers(&self, message: &Message) -> Message {
        let mut headers = message.headers().clone();
        headers.insert(FROM, message.route().map_or("", |route| &route.exchange));
        if !self.delay.is_zero() {
            let since = SystemClock.wall().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            for (name, time) in [(DELAY, self.delay), (SINCE, since)] {
                headers.insert(name, i64::try_from(time.as_millis()).unwrap_or(i64::MAX));
            }
        }
        let mut previous = None;
        for &delay in &self.delays {
            headers.insert(header_after(previous), delay.to_string());
            previous = Some(delay);
        }
        // No link has this value, so the last exit passes the message to `back`. Leaving the header out would not do:
        // another consumer may have copied one from an earlier wait.
        headers.insert(header_after(previous), BACK);
        message.clone().with_headers(headers)
    }

    fn is_temporary(&self) -> bool {
        matches!(self.group, Group::Temporary(_))
    }

    fn back(&self) -> String {
        Group::Usual.name(self.queue, BACK)
    }

    /// Returns the parts in the order of their declaration. A missing queue fails the first, and so gets no wait queues.
    fn parts(&self) -> impl Iterator<Item = Part> {
        let group = self.group;
        let first = if self.is_temporary() { Part::Destination } else { Part::Back };
        let queues = self.delays.iter().map(move |&delay| Part::Queue(group, delay));
        let links = self.delays.array_windows().map(move |&[from, to]| Part::Link { group, from, to });
        [first].into_iter().chain(queues).chain(links)
    }

    /// Returns the objects of a part, in the order of their declaration.
    fn objects(&self, part: Part) -> Vec<Object> {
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

    fn back_binding(&self) -> Object {
        Object::Binding(BindingSpec::queue(self.queue, self.back(), ""))
    }

    fn format_7_back(&self) -> String {
        Group::Usual.format_7_name(self.queue, BACK)
    }

    /// Returns the objects through which the wait queues of stored format 7 reach the queue.
    fn format_7_back_objects(&self) -> [Object; 2] {
        let name = self.format_7_back();
        [
            Object::Exchange(strict(ExchangeSpec::fanout(&name)).auto_delete(true)),
            Object::Binding(BindingSpec::queue(self.queue, name, "")),
        ]
    }

    fn name(&self, label: impl std::fmt::Display) -> String {
        self.group.name(self.queue, label)
    }

    /// Describes a wait queue that stays. With `AT_LEAST_ONCE`, the broker keeps a due message until the next queue has
    /// confirmed it. It has no consumers, so it needs no delivery limit.
    fn lasting_queue(&self, delay: Delay) -> QueueSpec {
        let queue = QueueSpec::quorum(self.name(delay))
            .argument("x-message-ttl", delay.millis as i64)
            .argument(DEAD_LETTER_EXCHANGE, self.name(delay));
        AT_LEAST_ONCE.into_iter().fold(queue, |queue, (name, value)| queue.argument(name, value))
    }

    /// Describes a wait queue that expires. It is classic, because a quorum queue would not count a declaration as a
    /// use. It dead-letters through the default exchange, because an exchange of its own would stay behind.
    fn temporary_queue(&self, delay: Delay) -> QueueSpec {
        QueueSpec::classic(self.name(delay))
            .argument("x-expires", (delay.millis + UNUSED) as i64)
            .argument("x-message-ttl", delay.millis as i64)
            .dead_letter_exchange("")
            .dead_letter_routing_key(self.queue)
    }

    /// Returns the binding that leads to the wait queue `to`, from the exit of `from`, or else from the entrance.
    fn link(&self, from: Option<Delay>, to: Delay) -> Object {
        let exchange = from.map_or_else(|| self.name(ENTRANCE), |from| self.name(from));
        let binding = BindingSpec::queue(self.name(to), exchange, "");
        Object::Binding(binding.argument("x-match", "all").argument(header_after(from), to.to_string()))
    }
}

/// The names that a group of wait queues can have.
pub(crate) struct CandidateNames {
    /// If this exchange is missing, so are the queues.
    pub(crate) entrance: String,
    /// Longest delay first. Each has an exchange of the same name.
    pub(crate) queues: Vec<String>,
    /// True for format 7, whose exchanges end with their queues. They must not be deleted by hand, because another
    /// process may just be binding them: see `Part`.
    is_auto_delete: bool,
}

/// Returns the names of all groups. AMQP lists nothing, so a driver asks for each name. Temporary wait queues expire by
/// themselves, and are left out.
pub(crate) fn possible_wait_queues(queue: &str) -> impl Iterator<Item = CandidateNames> {
    let formats = Group::LASTING.into_iter().flat_map(|group| [(group, false), (group, true)]);
    formats.map(move |(group, is_format_7)| {
        let name = |label: &dyn std::fmt::Display| match is_format_7 {
            true => group.format_7_name(queue, label),
            false => group.name(queue, label),
        };
        let queues = Delay::all().iter().map(|delay| name(delay)).collect();
        CandidateNames { entrance: name(&ENTRANCE), queues, is_auto_delete: is_format_7 }
    })
}

/// The wait queues of a queue, and the exchanges that can stay behind them.
pub(crate) struct FoundWaitQueues {
    pub(crate) queues: Vec<String>,
    /// In the order of their deletion. Each entrance follows its exits, because a group is found by its entrance, and
    /// so a deletion that was interrupted can find the rest.
    pub(crate) exchanges: Vec<String>,
}

impl FoundWaitQueues {
    pub(crate) fn new(queue: &str) -> Self {
        let back = Some(DelayPath::back_to(queue).back()).filter(|name| name.len() <= LONGEST_NAME);
        Self { queues: Vec::new(), exchanges: Vec::from_iter(back) }
    }

    /// Adds a group whose entrance exists, with those of its queues that do.
    pub(crate) fn add(&mut self, group: CandidateNames, queues: Vec<String>) {
        self.queues.extend(queues);
        if !group.is_auto_delete {
            let names = group.queues.into_iter().chain([group.entrance]);
            self.exchanges.extend(names.filter(|name| name.len() <= LONGEST_NAME));
        }
    }
}

/// Returns the header that names the wait queue after this one, or the first.
fn header_after(previous: Option<Delay>) -> String {
    previous.map_or_else(|| NEXT.to_owned(), |delay| format!("{NEXT}-{delay}"))
}

/// Returns the rest of the delay of a message that has left its delay path too early. A policy can shorten the TTL of a wait
/// queue, and a message skips one that was deleted.
pub(super) fn rest_of_delay(headers: &Headers, now: SystemTime) -> Option<Duration> {
    let read = |name| u64::try_from(headers.get(name)?.as_i64()?).ok().map(Duration::from_millis);
    // If the publisher's clock is far ahead, this is 0. The message then waits its whole delay a second time, and no
    // longer.
    let waited = now.duration_since(SystemTime::UNIX_EPOCH).ok()?.saturating_sub(read(SINCE)?);
    Some(read(DELAY)?.saturating_sub(waited)).filter(|rest| *rest > CLOCK_SKEW)
}

/// Removes the headers of a delay path. Returns the original exchange, if the message has taken one.
pub(super) fn take_path_headers(headers: &mut Headers) -> Option<String> {
    let HeaderValue::Text(exchange) = headers.remove(FROM)? else { return None };
    for name in Vec::from_iter(headers.names().filter(|name| name.starts_with(NEXT)).map(str::to_owned)) {
        headers.remove(&name);
    }
    Some(exchange)
}

/// Returns true for the name of an exchange on a delay path.
pub(super) fn is_path_exchange(exchange: &str) -> bool {
    split_name(exchange).is_some_and(|(_, label)| [ENTRANCE, BACK].contains(&label) || Delay::is_label(label))
}

/// Returns `orders` for `orders.wait.v2.1s`, and `None` for a name that no wait queue has.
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

/// Makes an exchange its own alternate exchange, which amounts to having none, and overrides any from a policy. That
/// one would take the messages for which a binding is missing. The publish would then succeed, and nobody would repair
/// the binding.
fn strict(exchange: ExchangeSpec) -> ExchangeSpec {
    let name = exchange.name.clone();
    exchange.alternate_exchange(name)
}

#[cfg(test)]
mod tests {
    use super::{
        DelayPath, Duration, Group, Message, destination_of, is_path_exchange, rest_of_delay,
        take_path_headers,
    };
    use crate::clock::{Clock, SystemClock};
    use crate::message::Route;

    #[test]
    fn a_message_has_the_path_headers_only_until_it_arrives() {
        let message = Message::new("").with_header("own", 1).with_route(Route::new("shop", "order.paid"));
        let path = DelayPath::new("q", Duration::from_secs(33), Group::Usual);
        assert_eq!(
            [&*path.exchange().unwrap(), &path.first_hop(), path.key(&message)],
            ["q.wait.v2.in", "q.wait.v2.32s", "order.paid"]
        );

        let mut headers = path.add_headers(&message).headers().clone();
        let next = ["windlass-wait", "windlass-wait-32s", "windlass-wait-1s"];
        assert_eq!(next.map(|name| headers.get(name).unwrap().as_str().unwrap()), ["32s", "1s", "back"]);
        assert_eq!(take_path_headers(&mut headers).as_deref(), Some("shop"));
        assert_eq!(&headers, message.headers());
    }

    #[test]
    fn a_message_that_is_early_has_at_most_its_whole_delay_left() {
        const HOUR: Duration = Duration::from_secs(3_600);
        let before = SystemClock.wall();
        let message = DelayPath::new("q", HOUR, Group::Usual).add_headers(&Message::new(""));
        let rest = |now| rest_of_delay(message.headers(), now);
        assert_eq!([before - HOUR, SystemClock.wall() + HOUR].map(rest), [Some(HOUR), None]);
        assert!(rest(SystemClock.wall() + HOUR / 2).is_some_and(|rest| rest <= HOUR / 2));
        assert_eq!(
            rest_of_delay(DelayPath::back_to("q").add_headers(&Message::new("")).headers(), before),
            None
        );
    }

    #[test]
    fn names_lead_back_to_their_queue() {
        for group in [Group::Usual, Group::HighPriority, Group::Temporary(3)] {
            let path = DelayPath::new("a.wait.b", Duration::from_millis(500), group);
            assert_eq!(destination_of(&path.first_hop()), Some("a.wait.b"));
            assert!(
                [path.first_hop(), path.back()]
                    .iter()
                    .chain(&path.exchange())
                    .all(|name| is_path_exchange(name))
            );
        }
        assert_eq!(["q.wait.1000", "q.wait.1s", "q.wait.high.1s"].map(destination_of), [Some("q"); 3]);
        assert_eq!(["q.wait.failing", "q.wait.s", "q.wait.1s.dlq", "q"].map(destination_of), [None; 4]);
    }
}
