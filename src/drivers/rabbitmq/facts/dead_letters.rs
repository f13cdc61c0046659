//! Decides where the dead letters of a source go: through the dead-letter exchange of their queue, or to a queue. Does
//! no I/O. The AMQP 0-9-1 driver and the memory broker use it.
//!
//! A *dead letter* is a message on which a consumer has given up. RabbitMQ silently drops a rejected message that it
//! cannot route, so the source publishes a copy instead, and has to choose the place itself.
//!
//! - The *origin* is the queue that the source consumes.
//! - The *rule* is the origin's `x-dead-letter-exchange`, with its optional `x-dead-letter-routing-key`. The *default
//!   exchange* has an empty name, and delivers to the queue that the key names.
//! - The *routes* are the exchanges, queues and bindings that this program has declared. AMQP shows neither policies
//!   nor the bindings of other programs, so the broker may have more.
//!
//! The source options `dead_letter_queue` (`is_chosen`) and `native_dead_letters` (`is_native`) combine with the rule:
//!
//! | `is_chosen` | `is_native` | the origin's rule | `rule` is | a letter is first offered to | must exist at the start |
//! |---|---|---|---|---|---|
//! | no | no | none | `None` | `queue` | nothing |
//! | no | yes | none | `None` | `queue` | see `lacks_native_destination` |
//! | no | no | default exchange | kept | the queue in the key | nothing |
//! | no | yes | default exchange | kept | the queue in the key | the queue in the key |
//! | no | either | named exchange | kept | the exchange | nothing |
//! | yes | no | any | `None` | `queue` | `queue` |
//! | yes | yes | none, or default exchange | `None` | `queue` | `queue` |
//! | yes | yes | named exchange | kept | the exchange | `queue` |
//!
//! In the last row, the program tells us that `queue` is the queue behind the exchange. In each row, `queue` gets the
//! letters that cannot follow the rule.
//!
//! For each letter, the caller must do this, in this order:
//!
//! 1. Call `route`, and publish there if it returns a route.
//! 2. Call `note`, with true only if that publish has reached a queue.
//! 3. Otherwise, publish to `queue`. A route is no promise that any queue is bound, so the letter would be lost without
//!    this step.
//! 4. Call `destination` to report the place. It reads what `note` has stored.

use std::collections::BTreeSet;

use hashlink::LruCache;
use parking_lot::Mutex;

use crate::broker::topology::routing::{Routes, follow, matches};
use crate::broker::topology::standard::{DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY};
use crate::message::{Headers, Message};
use crate::source::{Destination, SourceOptions};

/// The number of dead letters for which `note` keeps its result. `destination` is called right after a letter is
/// settled, so older ones are not needed. For a forgotten letter, it only reports the wrong place.
const REMEMBERED: usize = 4_096;

/// The destination of the dead letters of a source.
pub(crate) struct DeadLetterPlan {
    origin: String,
    /// The chosen queue, or else the default, usually `<origin>.dlq`. Gets the dead letters that do not follow `rule`.
    /// With both `is_chosen` and `is_native`, it is also taken to be the queue behind the rule's exchange.
    pub(crate) queue: String,
    /// True if the program has named `queue`, so that it is never created.
    pub(crate) is_chosen: bool,
    /// True if the program has asked to follow the origin's dead-letter exchange, even if it has not declared the
    /// origin itself. If its user may publish no copy, the driver may then reject the message instead. Always false if
    /// the origin is itself a dead-letter queue.
    pub(crate) is_native: bool,
    /// `None` if the origin has no rule, or if `new` has discarded it: see the table above.
    rule: Option<Rule>,
    /// The ids of the last dead letters that have followed `rule`.
    routed: Mutex<LruCache<String, ()>>,
}

/// The dead-letter exchange of a queue, and the key that replaces that of each message.
struct Rule {
    exchange: String,
    key: Option<String>,
}

impl Rule {
    fn of(arguments: &Headers) -> Option<Self> {
        let text = |name| arguments.get(name)?.as_str().map(str::to_owned);
        Some(Self { exchange: text(DEAD_LETTER_EXCHANGE)?, key: text(DEAD_LETTER_KEY) })
    }

    /// Returns the queue that the key names, if the exchange is the default one. `None` for a named exchange.
    fn queue(&self) -> Option<&str> {
        self.key.as_deref().filter(|_| self.exchange.is_empty())
    }

    fn key_for<'a>(&'a self, own_key: &'a str) -> &'a str {
        self.key.as_deref().unwrap_or(own_key)
    }

    /// Returns true if `routes` show a queue that gets a message with this key.
    fn reaches_a_queue(&self, routes: &impl Routes, own_key: &str, headers: &Headers) -> bool {
        let key = self.key_for(own_key);
        if self.exchange.is_empty() {
            return routes.queue(key).is_some();
        }
        !follow(routes, &self.exchange, key, headers).queues.is_empty()
    }
}

/// What becomes of a message behind a dead-letter exchange, as far as the routes show.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// The routes show neither a loop nor a loss. That includes an exchange behind which they show no queue at all.
    Kept,
    /// It can return to the origin, and so would fail there for ever. That happens in a *retry loop*, which other
    /// clients build from a dead-letter exchange and a queue whose TTL sends each message back.
    Returns,
    /// It reaches a queue with a TTL, whose own dead-letter exchange leads to no known queue. So it would be deleted
    /// when it expires.
    Dropped,
}

impl DeadLetterPlan {
    /// `default` is the queue for dead letters unless an option names one. `arguments` are those of `origin` in the
    /// program's topology, or with `native_dead_letters` those on the broker.
    pub(crate) fn new(
        origin: &str,
        default: String,
        options: &SourceOptions,
        arguments: Option<&Headers>,
    ) -> Self {
        // True if the origin is itself the dead-letter queue, as when a program consumes `orders.dlq`. Its letters then
        // stay in `queue`, so both its rule and `native_dead_letters` are ignored.
        let has_dead_letters = options.dead_letters_of(origin) == origin;
        let is_chosen = options.dead_letter_queue.is_some();
        let is_native = options.native_dead_letters && !has_dead_letters;
        // A chosen queue replaces the rule, unless `native_dead_letters` asks for a named exchange. A rule for the
        // default exchange counts only if its key names another queue than the origin, to which the letter would
        // otherwise return.
        let applies = |rule: &Rule| match rule.exchange.as_str() {
            "" => !is_chosen && rule.queue().is_some_and(|queue| queue != origin),
            _ => !is_chosen || is_native,
        };
        Self {
            origin: origin.to_owned(),
            queue: options.dead_letter_queue.clone().unwrap_or(default),
            is_chosen,
            is_native,
            rule: arguments.filter(|_| !has_dead_letters).and_then(Rule::of).filter(applies),
            routed: Mutex::new(LruCache::new(REMEMBERED)),
        }
    }

    /// Returns the dead-letter queue that an option relies on. The source must not open while it is missing.
    pub(crate) fn required_queue(&self) -> Option<&str> {
        let named = self.rule.as_ref().and_then(Rule::queue).filter(|_| self.is_native);
        if self.is_chosen { Some(&self.queue) } else { named }
    }

    /// Returns true if `native_dead_letters` is set, but neither an argument nor an option shows a destination. The
    /// exchange may come from a policy, or be hidden from this user. The RabbitMQ driver then opens the source only if
    /// `queue` exists.
    pub(crate) fn lacks_native_destination(&self) -> bool {
        self.is_native && !self.is_chosen && self.rule.is_none()
    }

    /// Returns the dead-letter exchange, if dead letters may go there.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn exchange(&self) -> Option<&str> {
        self.rule.as_ref().map(|rule| rule.exchange.as_str())
    }

    /// Returns the exchange and the key with which to publish a dead letter, or `None` if it goes to
    /// [`queue`](Self::queue). If the publish reaches no queue, the caller must fall back to `queue`, too.
    pub(crate) fn route<'a>(
        &'a self,
        letter: &'a Message,
        routes: &impl Routes,
    ) -> Option<(&'a str, &'a str)> {
        // The rule of a queue from `create_queue` names `queue` itself. `None` leads to the same place, but by the
        // caller's fallback, which creates that queue if it is missing.
        let rule = self.rule.as_ref().filter(|rule| rule.queue() != Some(&self.queue))?;
        // As the broker would, keep the original routing key. A message without a route came through the default
        // exchange, so its key was the name of the origin.
        let key = rule.key_for(letter.route().map_or(&self.origin, |route| &route.key));
        let is_kept = self.fate(routes, &rule.exchange, key, letter.headers()) == Fate::Kept;
        (is_kept && !self.is_retry_loop(routes, rule)).then_some((&rule.exchange, key))
    }

    /// Returns true if the rule leads any key back to the origin. The queues in that loop hold retries, so they are no place
    /// for a dead letter with another key, either.
    fn is_retry_loop(&self, routes: &impl Routes, rule: &Rule) -> bool {
        let no_headers = Headers::new();
        self.possible_keys(routes, &rule.exchange)
            .iter()
            .any(|key| self.fate(routes, &rule.exchange, rule.key_for(key), &no_headers) == Fate::Returns)
    }

    /// Follows a message from `exchange` to its queues, and on through the dead-letter exchange of each. `Returns`
    /// takes precedence over `Dropped`, and that over `Kept`.
    ///
    /// Each queue with such an exchange is followed, because a policy can give it a TTL that its arguments do not show.
    /// `Dropped` needs a TTL that they do show.
    fn fate(&self, routes: &impl Routes, exchange: &str, key: &str, headers: &Headers) -> Fate {
        let mut fate = Fate::Kept;
        let mut visited = BTreeSet::new();
        let mut pending = vec![(exchange.to_owned(), key.to_owned())];
        while let Some((exchange, key)) = pending.pop() {
            if !visited.insert((exchange.clone(), key.clone())) {
                continue;
            }
            for queue in follow(routes, &exchange, &key, headers).queues {
                if queue == self.origin {
                    return Fate::Returns;
                }
                let Some(spec) = routes.queue(&queue) else { continue };
                let Some(next) = Rule::of(&spec.arguments) else { continue };
                if spec.arguments.get("x-message-ttl").is_some()
                    && !next.reaches_a_queue(routes, &key, headers)
                {
                    fate = Fate::Dropped;
                }
                pending.push((next.exchange.clone(), next.key_for(&key).to_owned()));
            }
        }
        fate
    }

    /// Returns the queue in which tools, such as a listing or a redrive, look for dead letters. They read only one
    /// queue. That is the one behind the exchange, if no option names one and `routes` show exactly one. Otherwise, it
    /// is `queue`.
    pub(crate) fn queue_for_tools(&self, routes: &impl Routes) -> String {
        let rule = match &self.rule {
            Some(rule) if !self.is_chosen && !self.is_retry_loop(routes, rule) => rule,
            _ => return self.queue.clone(),
        };
        let no_headers = Headers::new();
        let mut queues = BTreeSet::new();
        for own_key in self.possible_keys(routes, &rule.exchange) {
            let key = rule.key_for(&own_key);
            if self.fate(routes, &rule.exchange, key, &no_headers) == Fate::Kept {
                queues.extend(follow(routes, &rule.exchange, key, &no_headers).queues);
            }
        }
        match Vec::from_iter(queues).as_slice() {
            [only] => only.clone(),
            _ => self.queue.clone(),
        }
    }

    /// Returns samples of the routing keys that messages in the origin can have, for the checks that have no message at
    /// hand:
    ///
    /// - the keys of the bindings of `exchange`, if a message with that key can reach the origin;
    /// - the keys of the origin's own bindings, where a pattern such as `order.*` is used as a key itself;
    /// - the name of the origin, which is the key of a message from the default exchange.
    fn possible_keys(&self, routes: &impl Routes, exchange: &str) -> BTreeSet<String> {
        let incoming = routes.bindings_of_queue(&self.origin);
        let can_arrive =
            |key: &str| incoming.iter().any(|binding| matches(routes, binding, key, &binding.arguments));
        let outgoing = routes.bindings_from(exchange);
        let bindings = outgoing.iter().filter(|binding| can_arrive(&binding.key)).chain(&incoming);
        bindings.map(|binding| binding.key.clone()).chain([self.origin.clone()]).collect()
    }

    /// Notes for `destination` whether a dead letter has reached a queue by its [route](Self::route). False clears an
    /// earlier result for the same message id.
    pub(crate) fn note(&self, letter: &Message, is_routed: bool) {
        let mut routed = self.routed.lock();
        if is_routed {
            routed.insert(letter.id().to_owned(), ());
        } else {
            routed.remove(letter.id());
        }
    }

    /// Returns the place to which a dead letter has just gone, for logs and reports. Call `note` first.
    ///
    /// With `is_chosen`, that is always `queue`: a letter that took the exchange has gone there, too, according to the
    /// program.
    pub(crate) fn destination(&self, letter: &Message) -> Destination {
        match &self.rule {
            Some(rule) if !self.is_chosen && self.routed.lock().contains_key(letter.id()) => {
                match rule.queue() {
                    Some(queue) => Destination::Queue(queue.to_owned()),
                    None => Destination::Exchange(rule.exchange.clone()),
                }
            }
            _ => Destination::Queue(self.queue.clone()),
        }
    }
}
