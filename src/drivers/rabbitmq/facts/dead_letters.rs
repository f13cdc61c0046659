//! Decides where the dead letters of a source go: through the dead-letter exchange of their queue, or to a queue. Does
//! no I/O.

use std::collections::BTreeSet;

use hashlink::LruCache;
use parking_lot::Mutex;

use crate::broker::topology::routing::{Routes, follow, matches};
use crate::broker::topology::standard::{DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY};
use crate::message::{Headers, Message};
use crate::source::{Destination, SourceOptions};

/// The number of dead letters whose destination is remembered. The log asks for it right after the settlement.
const REMEMBERED: usize = 4_096;

/// The destination of the dead letters of a source.
pub(crate) struct DeadLetterPlan {
    origin: String,
    /// Gets the dead letters that do not follow `rule`.
    pub(crate) queue: String,
    /// True if the program has named `queue`, so that it is never created.
    pub(crate) is_chosen: bool,
    /// True if the program has asked for the rule of the broker, also where no topology shows it.
    pub(crate) is_native: bool,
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

    /// Returns the queue that the key names for the default exchange.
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
    /// No queue passes it back, or into a dead end.
    Kept,
    /// It can return to the origin, as in a retry loop.
    Returns,
    /// After its TTL, a queue passes it to an exchange that leads to no known queue.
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
        let has_dead_letters = options.dead_letters_of(origin) == origin;
        let is_chosen = options.dead_letter_queue.is_some();
        let is_native = options.native_dead_letters && !has_dead_letters;
        // A chosen queue replaces the queue's own rule, unless `native_dead_letters` asks for its named exchange. A rule
        // for the default exchange must name another queue than the origin.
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

    /// Returns the dead-letter queue that must exist, because an option relies on it.
    pub(crate) fn required_queue(&self) -> Option<&str> {
        let named = self.rule.as_ref().and_then(Rule::queue).filter(|_| self.is_native);
        if self.is_chosen { Some(&self.queue) } else { named }
    }

    /// Returns true if `native_dead_letters` is set, but neither an argument nor an option shows a destination.
    pub(crate) fn lacks_native_destination(&self) -> bool {
        self.is_native && !self.is_chosen && self.rule.is_none()
    }

    /// Returns the dead-letter exchange, if dead letters may go there.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn exchange(&self) -> Option<&str> {
        self.rule.as_ref().map(|rule| rule.exchange.as_str())
    }

    /// Returns the exchange and the key with which to publish a dead letter. `None` if it goes to [`queue`](Self::queue).
    pub(crate) fn route<'a>(
        &'a self,
        letter: &'a Message,
        routes: &impl Routes,
    ) -> Option<(&'a str, &'a str)> {
        let rule = self.rule.as_ref().filter(|rule| rule.queue() != Some(&self.queue))?;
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

    /// Follows a message through each queue that may dead-letter it again.
    ///
    /// Any of those queues may return it, because its TTL need not be an argument: a policy can set it, too.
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

    /// Returns the queue in which tools look for dead letters: the one behind the exchange, if `routes` show exactly one.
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

    /// Returns keys that the messages of the origin can have. A pattern stands for the keys that it matches.
    fn possible_keys(&self, routes: &impl Routes, exchange: &str) -> BTreeSet<String> {
        let incoming = routes.bindings_of_queue(&self.origin);
        let can_arrive =
            |key: &str| incoming.iter().any(|binding| matches(routes, binding, key, &binding.arguments));
        let outgoing = routes.bindings_from(exchange);
        let bindings = outgoing.iter().filter(|binding| can_arrive(&binding.key)).chain(&incoming);
        bindings.map(|binding| binding.key.clone()).chain([self.origin.clone()]).collect()
    }

    /// Notes whether a dead letter has taken its [route](Self::route).
    pub(crate) fn note(&self, letter: &Message, is_routed: bool) {
        let mut routed = self.routed.lock();
        if is_routed {
            routed.insert(letter.id().to_owned(), ());
        } else {
            routed.remove(letter.id());
        }
    }

    /// Returns the place to which a dead letter has just gone. An option can name the queue behind the exchange.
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
