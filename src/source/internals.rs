//! Lets a consumer use an engine beyond the public contract.

use std::time::Instant;

use tokio::sync::watch;

/// The private interface of an engine. Other crates cannot name it.
///
/// A consumer may also poll `receive_batch` of an engine once and drop it, to take only the messages that are there.
#[allow(missing_debug_implementations, unnameable_types)]
pub struct Internals<'a> {
    pub(crate) blockage: &'a watch::Sender<Option<Blockage>>,
    /// Notifies when the length of the lease in the capabilities has changed.
    pub(crate) lease_changes: &'a watch::Sender<()>,
}

/// The reason why a source gets no messages although its fetches succeed.
#[derive(Clone)]
pub(crate) struct Blockage {
    pub(crate) cause: String,
    pub(crate) since: Instant,
}
