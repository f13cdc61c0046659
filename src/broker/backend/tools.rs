//! The contract between the tools for operators and a backend.

use std::time::{Duration, SystemTime};

use futures::future::{BoxFuture, ready};

use super::refusals::{fail, unsupported};
use super::request::View;
use super::survey::{Purpose, Survey};
use crate::error::Result;

/// The part of a [`Backend`](super::Backend) that only the tools for operators call: the [overview](crate::overview), and
/// those for [dead letters](crate::dead_letters) and [waiting messages](crate::live).
///
/// **This contract may change in any minor release**, such as from 0.2 to 0.3.
///
/// Implement it for your backend, return `self` from [`Backend::tools`](super::Backend::tools), and declare in
/// [`BrokerFacts::live`](super::BrokerFacts::live) which changes it supports. Every method is optional.
pub trait Tools: Send + Sync {
    /// Counts like [`stats`](super::Backend::stats), and adds what else the broker knows about the queue. A missing
    /// permission for anything but the counts must only leave that fact unknown.
    ///
    /// Default: `None`, so that the tools call `stats`.
    fn survey<'a>(&'a self, view: View<'a>) -> Option<BoxFuture<'a, Result<Survey>>> {
        let _ = view;
        None
    }

    /// Returns the time for which the oldest ready message has waited. Must not deliver a message. Default: `None`.
    fn age_of_oldest<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<Option<Duration>>> {
        let _ = view;
        Box::pin(ready(Ok(None)))
    }

    /// Finds out whether a queue needs a consumer, if that costs too much for each [survey](Self::survey). The overview asks
    /// only about a queue that has messages and no consumer. Default: `None`, so that [`Survey::purpose`] stands.
    fn find_purpose<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<Option<Purpose>>> {
        let _ = view;
        Box::pin(ready(Ok(None)))
    }

    /// Returns the name of the queue that has the dead letters of a source. Default:
    /// [`dead_letters_of`](crate::source::SourceOptions::dead_letters_of) its options.
    fn dead_letter_queue<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<String>> {
        Box::pin(ready(Ok(view.options.dead_letters_of(view.queue))))
    }

    /// Returns the limit of a keyed queue, so that tools can warn before they break its order. Default: `None`.
    fn max_per_key<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Option<u32>>> {
        let _ = queue;
        Box::pin(ready(Ok(None)))
    }

    /// Returns the names of the settings with which a queue removes waiting messages, such as a TTL, so that tools can warn
    /// before they move messages there. Default: none.
    fn find_limits<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<Vec<&'static str>>> {
        let _ = view;
        Box::pin(ready(Ok(Vec::new())))
    }

    /// Returns the caveats of a redrive to this queue. Default: `None`, so that all [caveats](super::BrokerFacts::caveats) of
    /// the broker apply.
    fn redrive_caveats<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<Option<Vec<&'static str>>>> {
        let _ = view;
        Box::pin(ready(Ok(None)))
    }

    /// Changes the messages that a scan has [found](super::Visitor::visit_at) at up to 1,000 keys, and returns their number.
    /// Skips those that are in flight or gone by now. Default: `Unsupported`.
    fn change<'a>(
        &'a self,
        view: View<'a>,
        change: Change,
        keys: &'a [StorageKey],
    ) -> BoxFuture<'a, Result<u64>> {
        let _ = (view, change, keys);
        fail(unsupported("change messages"))
    }

    /// Leases, releases or deletes one dead letter, if the backend declares [`LiveFacts::has_dead_letters_in_place`].
    /// `view` is that of the dead-letter queue.
    ///
    /// Returns false if [`Hold::Take`] finds it gone or leased. The result of the other steps is ignored. Default:
    /// `Unsupported`.
    fn hold<'a>(&'a self, view: View<'a>, step: Hold, key: &'a StorageKey) -> BoxFuture<'a, Result<bool>> {
        let _ = (view, step, key);
        fail(unsupported("redrive"))
    }

    /// Returns the names of the queues in which the delayed messages of a queue wait, longest delay first. Default: none.
    fn wait_queues<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Vec<String>>> {
        let _ = queue;
        Box::pin(ready(Ok(Vec::new())))
    }

    /// Empties a queue with one command, for [`Emptying::AtOnce`], and returns the number of deleted messages. Default:
    /// `Unsupported`.
    fn empty<'a>(&'a self, view: View<'a>) -> BoxFuture<'a, Result<u64>> {
        let _ = view;
        fail(unsupported("empty queue"))
    }
}

/// The tools of a backend that implements none.
pub(super) struct NoTools;

impl Tools for NoTools {}

/// The messages that a [scan](super::Backend::scan) visits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The messages that wait for a consumer, or for their key.
    Ready,
    /// The messages that wait for a retry, or were published with a delay.
    Delayed,
    /// The messages that were fetched and not settled.
    InFlight,
}

/// Identifies a message that a scan has found, so that a tool can [change](Tools::change) it.
#[derive(Debug, Clone, PartialEq)]
pub enum StorageKey {
    /// The number under which the broker stores the message, such as that of its row.
    Number(i64),
    /// The name under which the broker stores the message.
    Text(Box<[u8]>),
    /// The message cannot be changed. The tools show this reason to the operator.
    Fixed(&'static str),
    /// A consumer has the message, since this time if the broker records it.
    InFlight(Option<SystemTime>),
}

impl StorageKey {
    /// Returns the number, unless this is another kind of key.
    pub fn number(&self) -> Option<i64> {
        if let Self::Number(number) = self { Some(*number) } else { None }
    }

    /// Returns the name, unless this is another kind of key.
    pub fn text(&self) -> Option<&[u8]> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }
}

impl From<String> for StorageKey {
    fn from(text: String) -> Self {
        Self::Text(text.into_bytes().into())
    }
}

/// A [change](Tools::change) of a waiting message.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Change {
    /// Deletes the message.
    Delete,
    /// Ends the delay, so that the message is ready.
    RunNow,
}

/// A step of [`Tools::hold`]. A redrive leases a dead letter in its queue, publishes a copy, and then deletes it.
///
/// Use the same lease as for a delivery, so that [`fetch`](crate::engine::Driver::fetch) and [`change`](Tools::change) skip the
/// dead letter meanwhile. Otherwise, a second redrive that reads the queue with a source copies it, too.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Hold {
    /// Leases the dead letter for [`Hold::MILLIS`], unless it is gone or leased.
    Take,
    /// Ends the lease, and leaves the dead letter in its queue.
    Release,
    /// Deletes the dead letter, after its copy was published.
    Delete,
}

impl Hold {
    /// The length of the lease, in milliseconds.
    pub const MILLIS: i64 = 60_000;
}

/// The things that a broker lets an operator do with [waiting messages](crate::live). A part of its
/// [facts](super::BrokerFacts). Start with one of the constants, and set the fields that differ.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct LiveFacts {
    /// The reason why waiting messages cannot be listed, for the operator. `None` if they can.
    pub no_listing: Option<&'static str>,
    /// The reason why no single message can be [changed](Tools::change), for the operator. `None` if it can.
    pub no_changes: Option<&'static str>,
    /// How a queue is emptied.
    pub emptying: Emptying,
    /// A side effect of deleting a message, which the tools show before they ask for a confirmation.
    pub removal_caveat: Option<&'static str>,
    /// A side effect of deleting a queue, which the tools show in the same way.
    pub deletion_caveat: Option<&'static str>,
    /// True if the backend implements [`Tools::hold`] and [`Tools::change`] for dead letters, and scans them with
    /// [`visit_at`](super::Visitor::visit_at). A redrive of a few ids, and a purge with a filter, then touch no other dead
    /// letter. Otherwise, and for all other commands, the tools read the queue with a source. False in each constant.
    pub has_dead_letters_in_place: bool,
    /// True if the broker can dead-letter a message through an exchange. That can lead to any queue, and change the routing key.
    pub has_dead_letter_exchanges: bool,
    /// False if the broker does not know which messages are in flight.
    pub lists_in_flight: bool,
    /// True if `stats` can miss messages, because it lags or lacks those in flight.
    pub has_partial_stats: bool,
    /// True if a new message can overtake older ones in any queue, even among dead letters.
    pub sorts_by_priority: bool,
    /// False if the tools must ignore [`Survey::totals`], because the broker has no such counters.
    pub has_totals: bool,
    /// Where retries wait.
    pub retries: RetryPlace,
}

/// The place in which a retry waits.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum RetryPlace {
    /// Among the delayed messages of its queue.
    Delayed,
    /// Among the delayed messages, which are all retries, because a publish cannot have a delay.
    OnlyDelayed,
    /// Among the messages in flight.
    InFlight,
    /// In further queues, which [`Tools::wait_queues`] names.
    WaitQueues,
}

/// How the tools delete all waiting messages of a queue.
#[derive(Debug, Clone, Copy)]
pub enum Emptying {
    /// The tools scan the queue, and [delete](Change::Delete) what they find.
    ByKeys,
    /// The broker has a [command](Tools::empty) for it.
    AtOnce {
        /// True if the command also deletes the messages that are delayed or in flight.
        takes_all: bool,
        /// What the command can delete beyond the messages that were counted.
        caveat: &'static str,
    },
    /// The tools cannot empty a queue, and show this reason.
    Never(&'static str),
}

impl LiveFacts {
    /// Operators can list, delete and run waiting messages, which needs [`Tools::change`].
    pub const ALL: Self = Self {
        no_listing: None,
        no_changes: None,
        emptying: Emptying::ByKeys,
        removal_caveat: None,
        deletion_caveat: None,
        has_dead_letters_in_place: false,
        has_dead_letter_exchanges: false,
        lists_in_flight: true,
        has_partial_stats: false,
        sorts_by_priority: false,
        has_totals: true,
        retries: RetryPlace::Delayed,
    };

    /// The backend can scan only for [ready](Part::Ready) messages, as `browse` and the tools for dead letters do.
    pub const NONE: Self = {
        const REASON: &str =
            "this broker's driver does not support the operation; use the broker's own tools";
        Self {
            no_listing: Some(REASON),
            no_changes: Some(REASON),
            emptying: Emptying::Never(REASON),
            lists_in_flight: false,
            ..Self::ALL
        }
    };

    /// The backend can scan each [`Part`] without disturbing consumers, so operators can list the messages of a queue.
    pub const LISTING: Self = Self { no_listing: None, lists_in_flight: true, ..Self::NONE };
}
