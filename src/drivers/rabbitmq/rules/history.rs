//! The past of a message: the route by which it has reached its queue, and the queues that have dead-lettered it.
//!
//! A *death* is an entry that the broker writes when it dead-letters a message, and a *record* is the `DeadLetter` in
//! windlass's own headers. A *timer* is a queue in which a message waits until it expires, so that its death is a delay
//! and no failure. The *route* is the exchange and the routing key of the original publish, which retries and
//! dead-lettering replace.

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

    /// Returns true if `record` is from an earlier failure, after which another program has moved the message back.
    fn outdates(&self, record: &DeadLetter) -> bool {
        let is_recent = self.at().duration_since(record.at).unwrap_or_default() <= SAME_EVENT;
        // The record of an unreadable message can lack queue and time.
        let is_same = record.queue.is_empty() || record.queue == self.queue && is_recent;
        // The record stays if this entry is the rejection that it describes, or a later death in a dead-letter queue.
        !(self.reason == "rejected" && is_same || is_dead_letter_queue(&self.queue))
    }
}

/// Returns the headers that keep the route of a message that is published to `exchange`. Only the default exchange,
/// whose name is empty, needs them.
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
    if deaths.first().is_some_and(|death| destination_of(&death.queue) == Some(from.queue)) {
        properties.for_copies.rest_of_delay = rest_of_delay(&headers, SystemClock.wall());
    }
    let exchange_before_path = take_path_headers(&mut headers);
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
    if from.has_dead_letters { record_death(message, deaths) } else { message }
}

/// Removes the [`route_headers`], and returns the route by which a message has first reached the queue of its consumer.
///
/// `exchange_before_path` is the exchange in the [delay headers](take_path_headers) of a message that has any.
fn take_route(
    headers: &mut Headers,
    delivered: &Properties,
    exchange_before_path: Option<&str>,
    deaths: &[Death],
    from: ReadFrom<'_>,
) -> Option<Route> {
    let stored_exchange = headers.remove(EXCHANGE);
    let stored_key = headers.remove(ROUTING_KEY);
    // Like the default exchange, those of a delay path only stand for the stored route.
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
    // An annotation cannot have an empty value, so an empty key can be missing.
    let key = stored_key.as_ref().and_then(HeaderValue::as_str).unwrap_or_default();
    let exchange = match stored_exchange.as_ref()?.as_str()? {
        exchange if is_own(exchange) => exchange_before_path.filter(|exchange| !exchange.is_empty())?,
        exchange => exchange,
    };
    Some(Route::new(exchange, key))
}

/// Returns the entry with the route of a retry or a dead letter. `None` for any other message, also behind a timer.
fn first_arrival<'a>(deaths: &'a [Death], exchange: &str, from: ReadFrom<'_>) -> Option<&'a Death> {
    let newest = deaths.first()?;
    if !from.has_dead_letters {
        // No queue has returned it since it left this one. So a program has published it with these headers, and has
        // chosen a key of the same exchange.
        if newest.queue == from.queue && newest.exchange == exchange {
            return None;
        }
        let own = oldest(deaths.iter().filter(|death| death.queue == from.queue));
        // Otherwise, the broker moves failed messages here, so this is a dead-letter queue, whatever its name.
        if own.is_some() || newest.is_expiry() {
            return own;
        }
    }
    // The consumer's queue is that of the first failure. Without one, it is the last queue in which the message has
    // expired, not counting dead-letter queues.
    let failure = oldest(deaths.iter().filter(|death| !death.is_expiry()));
    let expiry = deaths.iter().find(|death| !is_dead_letter_queue(&death.queue));
    let origin = &failure.or(expiry).unwrap_or(newest).queue;
    oldest(deaths.iter().filter(|death| death.queue == *origin))
}

fn oldest<'a>(deaths: impl DoubleEndedIterator<Item = &'a Death>) -> Option<&'a Death> {
    deaths.rev().min_by_key(|death| death.seconds)
}

/// Returns the route of a dead letter that a consumer has published, perhaps through a dead-letter exchange.
fn republished_route<'a>(headers: &'a Headers, from: ReadFrom<'_>) -> Option<(&'a str, &'a str)> {
    if !from.has_dead_letters {
        return None;
    }
    if DeadLetter::HEADERS.iter().any(|name| headers.get(name).is_some()) {
        // Like a message from the default exchange, it has its route in our headers.
        return Some(("", ""));
    }
    // Spring's `RepublishMessageRecoverer` writes these.
    headers.get("x-original-exchange")?.as_str().zip(headers.get("x-original-routingKey")?.as_str())
}

/// Adds a [`DeadLetter`] record to a message that the broker or another framework has moved to a dead-letter queue.
fn record_death(message: Message, deaths: &[Death]) -> Message {
    let death = deaths.iter().find(|death| !death.ends_a_delay());
    // Another framework copies the entries of earlier timers and retries.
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
