//! The methods that only built-in backends have. [`Backend`](super::Backend) is released, so it gains none.

use std::time::Duration;

use futures::future::BoxFuture;

use super::{Change, Grant, Hold, Key, LiveFacts, Migration, Pause, Reservation, Survey};
use crate::error::Result;
use crate::message::Message;
use crate::source::SourceOptions;
use crate::topology::Topology;

/// Leads from a built-in [`Backend`](super::Backend) to its private methods. Other crates cannot name it.
#[allow(missing_debug_implementations, unnameable_types)]
pub struct Builtin<'a>(pub(crate) &'a dyn PrivateMethods);

/// The methods of `BuiltinBackend` with the same names describe these.
pub(crate) trait PrivateMethods: Sync {
    fn live_facts(&self) -> LiveFacts;
    fn serial_size(&self) -> Option<usize>;
    fn broadcast_to<'a>(
        &'a self,
        exchange: &'a str,
        key: &'a str,
        message: Message,
    ) -> BoxFuture<'a, Result<()>>;
    fn declare<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Result<()>>;
    fn create_keyed_queue<'a>(
        &'a self,
        queue: &'a str,
        max_per_key: u32,
    ) -> BoxFuture<'a, Result<Option<u32>>>;
    fn convert_queue<'a>(&'a self, queue: &'a str, max_per_key: Option<u32>) -> BoxFuture<'a, Result<()>>;
    fn max_per_key<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Option<u32>>>;
    fn reserve<'a>(&'a self, limit: &'a str, request: Reservation) -> BoxFuture<'a, Result<Grant>>;
    fn pause_limit<'a>(&'a self, limit: &'a str, request: Pause) -> BoxFuture<'a, Result<i64>>;
    fn migrate(&self, lock_wait: Duration) -> BoxFuture<'_, Result<Option<Migration>>>;
    fn ping(&self) -> BoxFuture<'_, Result<()>>;
    fn survey<'a>(&'a self, queue: &'a str, options: &'a SourceOptions) -> BoxFuture<'a, Result<Survey>>;
    fn empty<'a>(&'a self, queue: &'a str, options: &'a SourceOptions) -> BoxFuture<'a, Result<()>>;
    fn find_limits<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Vec<&'static str>>>;
    fn redrive_caveats<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
    ) -> BoxFuture<'a, Result<Option<Vec<&'static str>>>>;

    fn change<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
        change: Change,
        keys: &'a [Key],
    ) -> BoxFuture<'a, Result<u64>>;

    fn hold<'a>(
        &'a self,
        queue: &'a str,
        options: &'a SourceOptions,
        step: Hold,
        key: &'a Key,
    ) -> BoxFuture<'a, Result<bool>>;
}
