//! Reconstructs the past of a received message: its original route, and the reason why it is in a dead-letter queue.
//!
//! The *route* is the exchange and the routing key by which the message first reached its consumer's queue. Handlers
//! dispatch on it, and it decides where a dead letter goes. But a delivery shows only the last hop, which each retry
//! and each dead-lettering replaces. So the route has to be recovered from these traces:
//!
//! - A *death* is an entry in `x-death`, which the broker writes when it dead-letters a message. It has the queue, the
//!   reason, and the exchange and key by which the message had reached that queue.
//! - The *stored route* is in the headers `windlass-exchange` and `windlass-routing-key`. windlass writes them when it
//!   publishes a message again, because it must omit `x-death`.
//! - A *record* is the `DeadLetter` in windlass's own headers: the cause, the queue and the time of a failure.
//!
//! Not every death is a failure. A *timer* is a queue in which a message waits until it expires, to be dead-lettered to
//! its real queue. Other programs use timers to delay or retry messages. windlass's own are the *wait queues*, which
//! form a *delay path* with their exchanges (see `delay.rs`).
//!
//! `from.has_dead_letters` means that the queue which is being read is itself a dead-letter queue.

use std::time::{Duration, SystemTime};

use super::ReadFrom;
use super::properties::{set_deadline, take_placement, withhold_expiration};
use crate::clock::{Clock, SystemClock};
use crate::codec::queue::is_dead_letter_queue;
use crate::drivers::rabbitmq::delay::{destination_of, is_path_exchange, rest_of_delay, take_path_headers};
use crate::drivers::rabbitmq::facts::cause_of_death;
use crate::message::amqp::Properties;
use crate::message::{HeaderValue, Headers, Message, Route};
use crate::source::DeadLetter;

pub(super) const EXCHANGE: &str = "windlass-exchange";
pub(super) const ROUTING_KEY: &str = "windlass-routing-key";

/// The longest time between a consumer's record and the broker's entry for the same event. It allows for clock skew.
const SAME_EVENT: Duration = Duration::from_secs(600);

/// An entry that the broker adds when it dead-letters a message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Death {
    pub(crate) queue: String,
    /// `rejected`, `expired`, `maxlen` or `delivery_limit`.
    pub(crate) reason: String,
    /// The exchange through which the message had reached the queue.
    pub(crate) exchange: String,
    pub(crate) key: String,
    /// The first time that this queue dead-lettered the message for this reason, in seconds since the Unix epoch.
    pub(crate) seconds: u64,
}

impl Death {
    /// Reads the header `x-death`, which has the newest entry first.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn all_in(headers: &Headers) -> Vec<Self> {
        let Some(HeaderValue::List(entries)) = headers.get("x-death") else { return Vec::new() };
        entries.iter().filter_map(Self::read).collect()
    }

    /// Reads an entry of `x-death`, or of `x-opt-deaths` in AMQP 1.0.
    pub(crate) fn read(entry: &HeaderValue) -> Option<Self> {
        let HeaderValue::Table(entry) = entry else { return None };
        let text = |value: Option<&HeaderValue>| value?.as_str().map(str::to_owned);
        Some(Self {
            queue: text(entry.get("queue"))?,
            reason: text(entry.get("reason"))?,
            exchange: text(entry.get("exchange")).unwrap_or_default(),
            key: match entry.get("routing-keys") {
                Some(HeaderValue::List(keys)) => text(keys.first()).unwrap_or_default(),
                _ => String::new(),
            },
            seconds: match entry.get("time").or_else(|| entry.get("first-time")) {
                Some(HeaderValue::Timestamp(seconds)) => *seconds,
                _ => 0,
            },
        })
    }

    /// Returns true if this entry is only the end of a delay, in a wait queue.
    fn ends_a_delay(&self) -> bool {
        self.is_expiry() && destination_of(&self.queue).is_some()
    }

    /// Returns false for a failure. An expiry can also be a timer, with which a producer delays its message.
    fn is_expiry(&self) -> bool {
        self.reason == "expired"
    }

    fn at(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH
            .checked_add(Duration::from_secs(self.seconds))
            .unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Returns true if `record` is from an earlier failure, after which another program has moved the message back with
    /// all its headers. This death is then the reason why the message is a dead letter now.
    fn outdates(&self, record: &DeadLetter) -> bool {
        let is_recent = self.at().duration_since(record.at).unwrap_or_default() <= SAME_EVENT;
        // The record of an unreadable message can lack queue and time.
        let is_same = record.queue.is_empty() || record.queue == self.queue && is_recent;
        // The record stays in two cases. This entry can be a rejection in the record's queue at about its time, and so
        // the same event, of which the record knows more. Or it is from a dead-letter queue, as after a TTL there, and
        // so says nothing about the failure.
        !(self.reason == "rejected" && is_same || is_dead_letter_queue(&self.queue))
    }
}

/// Returns the headers with the stored route, for a message that is published to `exchange`. Returns none unless that
/// is the default exchange, whose name is empty, and which needs the name of the queue as the key. A caller that wants
/// them for another exchange passes `""`.
pub(crate) fn route_headers<'a>(
    message: &'a Message,
    exchange: &str,
) -> impl Iterator<Item = (&'static str, &'a str)> + use<'a> {
    let route = message.route().filter(|_| exchange.is_empty());
    route.into_iter().flat_map(|route| [(EXCHANGE, &*route.exchange), (ROUTING_KEY, &*route.key)])
}

/// Completes a received message with its headers, its properties, its route, and the record of a dead letter.
///
/// `properties` has the exchange and the key of the delivery, and `deaths` has the newest entry first.
pub(crate) fn add_history(
    mut message: Message,
    mut headers: Headers,
    mut properties: Properties,
    deaths: &[Death],
    from: ReadFrom<'_>,
) -> Message {
    // The message has just left a wait queue of this queue, perhaps too early. This reads the headers of the delay
    // path, so it must come before `take_path_headers`, which removes them.
    if deaths.first().is_some_and(|death| destination_of(&death.queue) == Some(from.queue)) {
        properties.for_copies.rest_of_delay = rest_of_delay(&headers, SystemClock.wall());
    }
    let exchange_before_path = take_path_headers(&mut headers);
    // Handlers must not see the exchanges of a delay path. With an empty name, `take_route` uses the stored route.
    if exchange_before_path.is_some() && is_path_exchange(&properties.exchange) {
        properties.exchange.clear();
    }
    if let Some(route) = take_route(&mut headers, &properties, exchange_before_path.as_deref(), deaths, from)
    {
        properties.exchange.clone_from(&route.exchange);
        properties.routing_key.clone_from(&route.key);
        message = message.with_route(route);
    }
    if let Some(delay) = deaths.first().filter(|death| death.ends_a_delay()) {
        message = message.with_ready_at(Some(delay.at()));
    }
    // In a dead-letter queue or a wait queue, the message is only stored, so it gets no deadline here.
    if from.has_dead_letters || destination_of(from.queue).is_some() {
        withhold_expiration(&mut properties, &mut headers);
    } else {
        set_deadline(&properties, &mut headers, &SystemClock);
    }
    take_placement(&mut properties, &mut headers);
    properties.for_copies.has_exceeded_limit = deaths.iter().any(|death| death.reason == "delivery_limit");
    if !headers.is_empty() {
        message = message.with_headers(headers);
    }
    message = message.with_metadata(properties);
    // This comes last, because it reads the headers of the message.
    if from.has_dead_letters { record_death(message, deaths) } else { message }
}

/// Removes the [`route_headers`], and returns the route by which a message has first reached the queue of its consumer.
/// `None` if it came through the default exchange.
///
/// `exchange_before_path` is the exchange in the [delay headers](take_path_headers) of a message that has any.
///
/// The first step finds the earliest hop that the message shows:
///
/// | `first_arrival` | `republished_route` | the hop | because |
/// |---|---|---|---|
/// | an expiry | Spring's, with a named exchange | Spring's | Spring has copied the entry of a timer before the failure |
/// | any other case with an entry | any | the entry | the broker has moved the message since it arrived |
/// | none | any route | that route | the delivery shows only how a consumer has published the dead letter |
/// | none | none | the delivery | nothing has moved the message |
///
/// A hop through a named exchange is the route. It beats the stored route, which another program may have copied to a
/// new message with all other headers. But windlass publishes its own retries and dead letters through the default
/// exchange or a delay path. For such a hop, the second step returns the stored route.
fn take_route(
    headers: &mut Headers,
    delivered: &Properties,
    exchange_before_path: Option<&str>,
    deaths: &[Death],
    from: ReadFrom<'_>,
) -> Option<Route> {
    let stored_exchange = headers.remove(EXCHANGE);
    let stored_key = headers.remove(ROUTING_KEY);
    // True for an exchange of windlass's delay path. The name alone could be that of a user's exchange, so the message
    // must also have had the headers of a path.
    let is_own = |exchange: &str| exchange_before_path.is_some() && is_path_exchange(exchange);
    let (exchange, key) =
        match (first_arrival(deaths, &delivered.exchange, from), republished_route(headers, from)) {
            // The entry is that of a timer before the failure.
            (Some(death), Some(route)) if death.is_expiry() && !route.0.is_empty() => route,
            (Some(death), _) => (&*death.exchange, &*death.key),
            (None, Some(route)) => route,
            (None, None) => (&*delivered.exchange, &*delivered.routing_key),
        };
    if !exchange.is_empty() && !is_own(exchange) {
        return Some(Route::new(exchange, key));
    }
    // The second step. Over AMQP 1.0, a retry stores headers as annotations, in which an empty text removes the header
    // (see `attempts.rs`). So a missing key is an empty one.
    let key = stored_key.as_ref().and_then(HeaderValue::as_str).unwrap_or_default();
    let exchange = match stored_exchange.as_ref()?.as_str()? {
        // A process of version 0.1.4 stores the exchange of the delivery as the route, even that of a delay path. The
        // headers of the path still have the original, which is empty for the default exchange.
        exchange if is_own(exchange) => exchange_before_path.filter(|exchange| !exchange.is_empty())?,
        exchange => exchange,
    };
    Some(Route::new(exchange, key))
}

/// Returns the death whose exchange and key show how the message first reached its consumer's queue, or `None` if the
/// deaths do not show that. `exchange` is that of the delivery. The first row that fits applies:
///
/// | the queue that is read | the deaths | the message is | result |
/// |---|---|---|---|
/// | any | none | not dead-lettered | `None` |
/// | ordinary | the newest is here, and has `exchange` | published again by a program | `None` |
/// | ordinary | some are here | back from a retry loop | the oldest of those |
/// | ordinary | none is here, and the newest is an expiry | new here, after a timer | `None` |
/// | ordinary | none is here, and the newest is a failure | a dead letter | as in the next row |
/// | dead-letter queue | any | a dead letter | the oldest in the consumer's queue |
fn first_arrival<'a>(deaths: &'a [Death], exchange: &str, from: ReadFrom<'_>) -> Option<&'a Death> {
    let newest = deaths.first()?;
    if !from.has_dead_letters {
        // If the broker had brought the message back, the newest death would be in the queue that returned it. So a
        // program has published it again with its old headers, and the key that it has chosen on the same exchange
        // counts.
        if newest.queue == from.queue && newest.exchange == exchange {
            return None;
        }
        let own = oldest(deaths.iter().filter(|death| death.queue == from.queue));
        // If neither holds, the broker has moved a failed message here from another queue. So this is a dead-letter
        // queue, whatever its name.
        if own.is_some() || newest.is_expiry() {
            return own;
        }
    }
    // For a dead letter, the consumer's queue has to be guessed. It is that of the first failure, because expiries
    // before and after it are timers. If the message has only expired, it is the last queue in which it did, since
    // earlier ones were timers. Dead-letter queues do not count for that, unless there is no other.
    let failure = oldest(deaths.iter().filter(|death| !death.is_expiry()));
    let expiry = deaths.iter().find(|death| !is_dead_letter_queue(&death.queue));
    let origin = &failure.or(expiry).unwrap_or(newest).queue;
    oldest(deaths.iter().filter(|death| death.queue == *origin))
}

/// Takes entries with the newest first. Times have whole seconds, so ties are common, and `rev` gives them to the older
/// entry.
fn oldest<'a>(deaths: impl DoubleEndedIterator<Item = &'a Death>) -> Option<&'a Death> {
    deaths.rev().min_by_key(|death| death.seconds)
}

/// Returns the exchange and the key for a dead letter that a consumer has published itself, perhaps through a
/// dead-letter exchange. The broker writes no death for that. `None` for any other message.
fn republished_route<'a>(headers: &'a Headers, from: ReadFrom<'_>) -> Option<(&'a str, &'a str)> {
    if !from.has_dead_letters {
        return None;
    }
    if DeadLetter::HEADERS.iter().any(|name| headers.get(name).is_some()) {
        // windlass has published it. The empty exchange makes `take_route` use the stored route.
        return Some(("", ""));
    }
    // Spring's `RepublishMessageRecoverer` writes these.
    headers.get("x-original-exchange")?.as_str().zip(headers.get("x-original-routingKey")?.as_str())
}

/// Adds a [`DeadLetter`] record to a message that the broker or another framework has moved to a dead-letter queue.
///
/// It takes the first of these: the error headers of another framework, unless the broker has seen a failure; the
/// record that the message has, unless it is outdated; the newest death outside of windlass's wait queues.
fn record_death(message: Message, deaths: &[Death]) -> Message {
    let death = deaths.iter().find(|death| !death.ends_a_delay());
    // A framework that publishes a dead letter itself copies `x-death`. So an expiry there is an earlier timer or
    // retry, and not the cause.
    if death.is_none_or(Death::is_expiry)
        && let Some(record) = DeadLetter::of_other_framework(&message)
    {
        return record.write_to(&message);
    }
    let Some(death) = death else { return message };
    if DeadLetter::of(&message).is_some_and(|record| !death.outdates(&record)) {
        return message;
    }
    DeadLetter::new(cause_of_death(&death.reason), message.attempt(), &death.queue, death.at())
        .write_to(&message)
}

#[cfg(test)]
mod tests {
    use super::{
        Death, Duration, Properties, ReadFrom, add_history, record_death, route_headers, take_route,
    };
    use crate::drivers::rabbitmq::delay::{DelayPath, Group};
    use crate::message::{Headers, Message, Route};
    use crate::source::{Cause, DeadLetter};

    fn death(queue: &str, reason: &str, exchange: &str, seconds: u64) -> Death {
        Death {
            queue: queue.into(),
            reason: reason.into(),
            exchange: exchange.into(),
            key: "k".into(),
            seconds,
        }
    }

    #[test]
    fn the_route_is_that_of_the_first_arrival_in_the_queue_of_the_consumer() {
        let message = Message::new("").with_route(Route::new("stored", "k"));
        assert_eq!(route_headers(&message, "events").count(), 0);
        let timer = death("timer", "expired", "delays", 1);
        let rejected = death("a", "rejected", "events", 2);
        let expired = death("a", "expired", "events", 2);
        let waited = death("retry", "expired", "retries", 2);
        let copied = death("a", "rejected", "", 2);
        for (queue, exchange, deaths, expected) in [
            ("a", "", vec![], "stored"),
            ("a", "events", vec![], "events"),
            ("a", "events", vec![&timer], "events"),
            ("a", "back", vec![&waited, &rejected, &timer], "events"),
            ("b", "back", vec![&waited, &rejected], "back"),
            ("a.dlq", "dlx", vec![&copied], "stored"),
            ("a.dlq", "dlx", vec![&rejected, &waited, &timer], "events"),
            ("a.dlq", "dlx", vec![&waited, &rejected], "events"),
            ("a.dlq", "dlx", vec![&expired, &timer], "events"),
            ("failed", "dlx", vec![&rejected, &timer], "events"),
        ] {
            let mut headers: Headers = route_headers(&message, "").collect();
            let delivered =
                Properties { exchange: exchange.into(), routing_key: "k".into(), ..Properties::default() };
            let deaths = Vec::from_iter(deaths.into_iter().cloned());
            let from = ReadFrom { queue, has_dead_letters: queue.ends_with(".dlq") };
            let route = take_route(&mut headers, &delivered, None, &deaths, from);
            assert_eq!(route, Some(Route::new(expected, "k")), "{queue}: {deaths:?}");
            assert!(headers.is_empty());
        }
    }

    #[test]
    fn the_exchanges_of_a_delay_path_are_no_route() {
        let waited = death("a.wait.1s", "expired", "a.wait.in", 1);
        let expired = death("a", "expired", "a.wait.1s", 2);
        for original in [None, Some(Route::new("shop", "k"))] {
            let message = original.iter().cloned().fold(Message::new(""), Message::with_route);
            let with_headers =
                DelayPath::new("a", Duration::from_secs(1), Group::Usual).add_headers(&message);
            // A process of version 0.1.4 takes the exchange of the delivery for the route.
            let copied = message.clone().with_route(Route::new("a.wait.1s", "k"));
            for (queue, exchange, deaths, stored) in [
                ("a", "a.wait.back", vec![], &message),
                ("a", "a.wait.1s", vec![waited.clone()], &message),
                ("a.dlq", "dlx", vec![expired.clone(), waited.clone()], &message),
                ("a", "", vec![], &copied),
            ] {
                let mut headers = with_headers.headers().clone();
                route_headers(stored, "").for_each(|(name, value)| drop(headers.insert(name, value)));
                let delivered = Properties {
                    exchange: exchange.into(),
                    routing_key: "k".into(),
                    ..Properties::default()
                };
                let from = ReadFrom { queue, has_dead_letters: queue.ends_with(".dlq") };
                let received = add_history(Message::new(""), headers, delivered, &deaths, from);
                assert_eq!(received.route(), original.as_ref(), "{exchange}");
                assert!(!received.headers().names().any(|name| name.starts_with("windlass-wait")));
            }
        }
    }

    #[test]
    fn a_record_is_replaced_only_if_it_is_stale() {
        let at = death("", "", "", 1_000).at();
        let record = DeadLetter { cause: Cause::new("terminal"), attempts: 3, queue: "a".into(), at };
        for (queue, reason, seconds, expected) in [
            ("a", "rejected", 1_001, ("a", "terminal")),
            ("a.wait.500", "expired", 9_000, ("a", "terminal")),
            ("a.dlq", "expired", 9_000, ("a", "terminal")),
            ("a", "rejected", 9_000, ("a", "rejected")),
            ("a", "expired", 1_001, ("a", "expired")),
            ("b", "rejected", 1_001, ("b", "rejected")),
        ] {
            let message =
                record_death(record.write_to(&Message::new("")), &[death(queue, reason, "", seconds)]);
            let found = DeadLetter::of(&message).unwrap();
            assert_eq!((&*found.queue, found.cause.code()), expected);
        }
    }
}
