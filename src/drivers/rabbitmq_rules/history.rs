//! The past of a message: the route with which it was published, and the queues that have dead-lettered it.

use std::time::{Duration, SystemTime};

use crate::message::amqp::Properties;
use crate::message::{HeaderValue, Headers, Message, Route};
use crate::queue::is_dead_letter_queue;
use crate::source::{Cause, DeadLetter};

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

    /// Returns true if this entry is only the end of a delay, in a queue `<queue>.wait.<milliseconds>`.
    fn ends_a_delay(&self) -> bool {
        let delay = self.queue.rsplit_once(".wait.").map(|(_, delay)| delay);
        self.reason == "expired" && delay.is_some_and(|delay| delay.parse::<u64>().is_ok())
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

/// Removes the [`route_headers`], and returns the first route of a delivery with this exchange and this key.
pub(crate) fn take_route(
    headers: &mut Headers,
    exchange: &str,
    key: &str,
    deaths: &[Death],
) -> Option<Route> {
    let stored = (headers.remove(EXCHANGE), headers.remove(ROUTING_KEY));
    // A message that the broker has moved arrives with the route of that move.
    let first = deaths.iter().rev().min_by_key(|death| death.seconds);
    let (exchange, key) = first.map_or((exchange, key), |death| (&death.exchange, &death.key));
    if !exchange.is_empty() {
        return Some(Route::new(exchange, key));
    }
    // An annotation cannot have an empty value, so an empty key can be missing.
    let key = stored.1.as_ref().and_then(HeaderValue::as_str).unwrap_or_default();
    Some(Route::new(stored.0?.as_str()?, key))
}

/// Adds a [`DeadLetter`] record to a message from a dead-letter queue, if the broker has moved it there without one.
pub(crate) fn record_death(message: Message, deaths: &[Death]) -> Message {
    let Some(death) = deaths.iter().find(|death| !death.ends_a_delay()) else { return message };
    if DeadLetter::of(&message).is_some_and(|record| !death.outdates(&record)) {
        return message;
    }
    let cause = Cause::new(death.reason.clone()).with_detail("dead-lettered by RabbitMQ");
    let record =
        DeadLetter { cause, attempts: message.attempt(), queue: death.queue.clone(), at: death.at() };
    match message.metadata::<Properties>().filter(|_| death.reason == "expired").cloned() {
        // After a redrive, it would only expire again.
        Some(mut own) => {
            own.for_copies.expiration = None;
            record.write_to(&message.with_metadata(own))
        }
        None => record.write_to(&message),
    }
}

#[cfg(test)]
mod tests {
    use super::{Death, record_death, route_headers, take_route};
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
    fn the_first_route_is_found() {
        let message = Message::new("").with_route(Route::new("stored", "k"));
        assert_eq!(route_headers(&message, "events").count(), 0);
        for (delivered, deaths, first) in [
            ("", vec![], "stored"),
            ("events", vec![], "events"),
            ("dlx", vec![death("a", "rejected", "", 1)], "stored"),
            ("dlx", vec![death("b", "expired", "retry", 1), death("a", "rejected", "events", 1)], "events"),
            ("dlx", vec![death("a", "rejected", "events", 1), death("b", "expired", "retry", 2)], "events"),
        ] {
            let mut headers: Headers = route_headers(&message, "").collect();
            assert_eq!(take_route(&mut headers, delivered, "k", &deaths), Some(Route::new(first, "k")));
            assert!(headers.is_empty());
        }
        assert_eq!(take_route(&mut Headers::new(), "dlx", "k", &[death("a", "expired", "", 1)]), None);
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
