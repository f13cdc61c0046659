//! Chooses the route of a message from the program's rule and from the header `windlass-kind`.

use std::borrow::Cow;
use std::sync::Arc;

use super::kinds::Reading;
use crate::error::BoxError;
use crate::handler::routes::{FindRoute, Routes, cut_kind};
use crate::message::Message;

type Read = dyn Fn(&Message) -> Reading<'_> + Send + Sync;

pub(super) struct Rule {
    read: Box<Read>,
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
        Self { read: Box::new(read) }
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
        route.map_or_else(|| Self::fill_in(routes, message, reading), Choice::Route)
    }

    /// Decides on a message for which the rule has found no route.
    fn fill_in<'a>(routes: &Routes, message: &'a Message, reading: Reading<'a>) -> Choice<'a> {
        match reading {
            Reading::Kind(kind) => Choice::Unknown(kind),
            Reading::Kinds(kinds) => Choice::Unknown(kinds.into_iter().next().unwrap_or_default().into()),
            Reading::Placeholder { reason, .. } | Reading::Missing(reason) => {
                let published = message.kind();
                match (published.and_then(|kind| routes.number(kind)), published) {
                    (Some(route), _) => Choice::Route(route),
                    (None, None | Some("")) => Choice::NoKind(reason),
                    (None, Some(kind)) => Choice::Unknown(kind.into()),
                }
            }
            // The hidden kind may differ from `windlass-kind`, so that header can neither route nor delete the message.
            Reading::Unreadable(reason) => Choice::NoKind(reason),
        }
    }
}

impl FindRoute for Rule {
    fn find_route(&self, routes: &Routes, message: &Message) -> (usize, Option<Arc<str>>) {
        match self.choose(routes, message, self.read(message)) {
            Choice::Route(route) => (route, None),
            Choice::Unknown(kind) => (Routes::OTHER, Some(cut_kind(&kind).into())),
            Choice::NoKind(_) => (Routes::OTHER, None),
        }
    }
}
