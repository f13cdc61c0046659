//! The part of a router that a consumer needs before a call: the route of each message.
//!
//! A router is a handler, but the events and the dead letter of a message name its kind. So a hidden method of `Handler`
//! returns the table of routes, which wrappers pass on by `inner_handler`.

use std::fmt;
use std::num::NonZeroUsize;
use std::ptr::NonNull;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "json")]
use rustc_hash::FxHashMap;

use super::concurrency::Concurrency;
use super::guard::caught;
use super::retry_policy::RetryPolicy;
use crate::error::text::cut;
use crate::message::Message;

/// The payload type of a [`Router`](crate::Router), whose routes decode the body themselves.
#[cfg(feature = "json")]
#[derive(Debug, Clone, Copy, Default)]
pub struct Undecoded;

#[cfg(feature = "json")]
impl<'de> serde::Deserialize<'de> for Undecoded {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        serde::de::IgnoredAny::deserialize(deserializer).map(|_| Self)
    }
}

/// The rule of a router.
pub(crate) trait FindRoute: Send + Sync {
    /// Returns the route of a message, and its kind if that has no route.
    fn find_route(&self, routes: &Routes, message: &Message) -> (usize, Option<Arc<str>>);
}

/// The kinds of a router. Each has a route with a number from 1. All other messages have the route [`Self::OTHER`].
///
/// `handlers` and `limits` are indexed by that number, and `kinds` by the number minus 1. Only `add` may lengthen them.
#[doc(hidden)]
#[derive(Clone)]
pub struct Routes {
    rule: Arc<dyn FindRoute>,
    #[cfg(feature = "json")]
    numbers: FxHashMap<Arc<str>, usize>,
    /// The kind of each route from 1.
    kinds: Vec<Arc<str>>,
    /// The name of the handler of each route from 0. That route has one if there is a fallback.
    handlers: Vec<Option<Arc<str>>>,
    /// The concurrency limit of each route from 0.
    pub(crate) limits: Vec<Option<Concurrency>>,
    /// The policies of all routes, also of nested routers. Only for checks at the start, because each call notes its own.
    pub(crate) policies: Vec<Arc<RoutePolicy>>,
    /// The reason why a consumer must not start.
    mistake: Option<String>,
    /// The reason for a typed queue without a kind. Unlike `mistake`, it also comes from nested routers.
    pub(crate) missing_kind: Option<String>,
}

/// The route that a consumer has found, so that the router need not search again.
///
/// It is the address of the route's kind. That also identifies the router, because a route can lead to another one.
#[derive(Clone, Copy)]
pub(crate) struct Found(#[cfg_attr(not(feature = "json"), allow(dead_code))] NonZeroUsize);

/// The methods for the router.
#[cfg(feature = "json")]
impl Routes {
    pub(crate) fn new(rule: Arc<dyn FindRoute>) -> Self {
        Self {
            rule,
            numbers: FxHashMap::default(),
            kinds: Vec::new(),
            handlers: vec![None],
            limits: vec![None],
            policies: Vec::new(),
            mistake: None,
            missing_kind: None,
        }
    }

    pub(crate) fn add(&mut self, kind: Arc<str>, handler: &str, limit: Option<Concurrency>) {
        if self.numbers.insert(Arc::clone(&kind), self.handlers.len()).is_some() {
            self.mistake = Some(format!("the router has two routes for the kind {kind:?}; remove one"));
        }
        // It would match nothing, and `ignore_unknown` would delete the messages that it was meant for.
        if kind.split('.').any(|word| matches!(word, "*" | "#" | ">")) {
            self.mistake = Some(format!(
                "the kind {kind:?} contains a wildcard, but routes match only exact kinds; use `Router::by` \
                 to map these messages to one kind"
            ));
        }
        self.kinds.push(kind);
        self.handlers.push(Some(handler.into()));
        self.limits.push(limit);
    }

    pub(crate) fn set_fallback(&mut self, handler: &str, limit: Option<Concurrency>) {
        self.handlers[Self::OTHER] = Some(handler.into());
        self.limits[Self::OTHER] = limit;
    }

    /// Returns the route of a kind, if it has one.
    #[inline]
    pub(crate) fn number(&self, kind: &str) -> Option<usize> {
        self.numbers.get(kind).copied()
    }

    /// Returns the route, if it is one of these.
    pub(crate) fn recall(&self, Found(address): Found) -> Option<usize> {
        let place = address.get().checked_sub(self.kinds.as_ptr().addr())? / size_of::<Arc<str>>();
        (place < self.kinds.len()).then_some(place + 1)
    }
}

impl Routes {
    pub(crate) const OTHER: usize = 0;

    pub(crate) fn mistake(&self) -> Option<&str> {
        let is_empty = self.handlers.iter().all(Option::is_none);
        let mistake = self.mistake.as_deref().or(self.missing_kind.as_deref());
        mistake.or(is_empty.then_some("the router has no routes; add one with `route`"))
    }

    pub(crate) fn kind(&self, route: usize) -> Option<&Arc<str>> {
        self.kinds.get(route.checked_sub(1)?)
    }

    pub(crate) fn handler(&self, route: usize) -> Option<&Arc<str>> {
        self.handlers.get(route)?.as_ref()
    }

    /// Returns the route of a message, and its kind if that has no route. The router reports a failure at the call.
    pub(crate) fn find_early(&self, message: &Message) -> (usize, Option<Arc<str>>) {
        caught(|| self.rule.find_route(self, message)).unwrap_or((Self::OTHER, None))
    }

    pub(crate) fn found(&self, route: usize) -> Option<Found> {
        self.kind(route).map(|kind| Found(NonNull::from(kind).addr()))
    }
}

/// Cuts a kind as a dead letter does. It comes from the producer, and can be as long as a body.
pub(crate) fn cut_kind(kind: &str) -> &str {
    cut(kind, 255)
}

impl fmt::Debug for Routes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.kinds).finish()
    }
}

/// The settings with which one route replaces those of its consumer. `None` leaves a setting to the consumer.
#[derive(Debug, Clone, Default)]
#[cfg_attr(not(feature = "json"), allow(unreachable_pub))]
pub struct RoutePolicy {
    pub(crate) retries: Option<RetryPolicy>,
    pub(crate) timeout: Option<Duration>,
}

#[cfg(feature = "json")]
impl RoutePolicy {
    /// Fills in what this route leaves open from the route that leads to its router.
    pub(crate) fn within(&self, outer: &Self) -> Self {
        Self {
            retries: self.retries.clone().or_else(|| outer.retries.clone()),
            timeout: self.timeout.or(outer.timeout),
        }
    }
}
