//! Chooses the route of a message from the program's rule and from the header `windlass-kind`.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};

use super::kinds::Reading;
use crate::error::BoxError;
use crate::handler::routes::{FindRoute, Routes, shorten};
use crate::message::Message;

type Read = dyn Fn(&Message) -> Reading<'_> + Send + Sync;

pub(super) struct Rule {
    read: Arc<Read>,
    /// True if `windlass-kind` never replaces a kind that `read` has found.
    is_strict: bool,
    /// The routes for which such a replacement is logged.
    warned: Mutex<HashSet<usize>>,
}

pub(super) enum Choice<'a> {
    Route(usize),
    /// A producer has set this kind, which has no route.
    Unknown(Cow<'a, str>),
    /// The reason why the message has no kind.
    NoKind(BoxError),
}

impl Rule {
    pub(super) fn new(read: impl Fn(&Message) -> Reading<'_> + Send + Sync + 'static) -> Self {
        Self { read: Arc::new(read), is_strict: false, warned: Mutex::default() }
    }

    pub(super) fn strict(&self) -> Self {
        Self { read: Arc::clone(&self.read), is_strict: true, warned: Mutex::default() }
    }

    #[inline]
    pub(super) fn read<'a>(&self, message: &'a Message) -> Reading<'a> {
        (self.read)(message)
    }

    /// Returns true if the message has its kind from `with_kind` alone, and so is not in the format that the rule expects.
    pub(super) fn is_filled_in(&self, message: &Message) -> bool {
        message.kind().is_some() && matches!(self.read(message), Reading::Missing(_))
    }

    #[inline]
    pub(super) fn choose<'a>(
        &self,
        routes: &Routes,
        message: &'a Message,
        reading: Reading<'a>,
    ) -> Choice<'a> {
        let route = match &reading {
            Reading::Kind(text) | Reading::Placeholder { text, .. } => routes.number(text),
            Reading::Kinds(kinds) => kinds.iter().find_map(|kind| routes.number(kind)),
            Reading::Missing(_) | Reading::Unreadable(_) => None,
        };
        route.map_or_else(|| self.fill_in(routes, message, reading), Choice::Route)
    }

    /// Decides on a message for which the rule has found no route.
    fn fill_in<'a>(&self, routes: &Routes, message: &'a Message, reading: Reading<'a>) -> Choice<'a> {
        let published = message.kind().filter(|kind| !kind.is_empty());
        let published_route = message.kind().and_then(|kind| routes.number(kind));
        let kind = match reading {
            Reading::Kind(kind) => kind,
            Reading::Kinds(kinds) => kinds.into_iter().next().unwrap_or_default().into(),
            Reading::Placeholder { reason, .. } | Reading::Missing(reason) => {
                return match (published_route, published) {
                    (Some(route), _) => Choice::Route(route),
                    (None, Some(kind)) => Choice::Unknown(kind.into()),
                    (None, None) => Choice::NoKind(reason),
                };
            }
            // The hidden kind may have a route, so `windlass-kind` must not make the message an unknown one.
            Reading::Unreadable(reason) => {
                return published_route
                    .filter(|_| !self.is_strict)
                    .map_or(Choice::NoKind(reason), Choice::Route);
            }
        };
        // Up to version 0.1.2, `windlass-kind` came first. Programs may still rely on its route.
        let Some(route) = published_route.filter(|_| !self.is_strict) else { return Choice::Unknown(kind) };
        if self.warned.lock().unwrap_or_else(PoisonError::into_inner).insert(route) {
            tracing::warn!(
                target: "windlass::router", kind = shorten(&kind), windlass_kind = published,
                "the router has no route for the kind that it read from this message, so it fell back to the kind \
                 in the `windlass-kind` header; add a route for the first kind, or disable the fallback with \
                 `Router::strict_kinds`"
            );
        }
        Choice::Route(route)
    }
}

impl FindRoute for Rule {
    fn find_route(&self, routes: &Routes, message: &Message) -> (usize, Option<Arc<str>>) {
        match self.choose(routes, message, self.read(message)) {
            Choice::Route(route) => (route, None),
            Choice::Unknown(kind) => (Routes::OTHER, Some(shorten(&kind).into())),
            Choice::NoKind(_) => (Routes::OTHER, None),
        }
    }
}
