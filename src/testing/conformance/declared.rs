//! Finds out what a source and its harness implement, so that a case tests only that.

use super::Harness;
use super::skips::Case;
use super::steps::{Source, soon};
use crate::error::ErrorKind;
use crate::source::{Health, engine_state};

pub(super) const NO_CLOSE: &str = "the source does not report `Health::Closed` after `close`";
pub(super) const NO_CUTS: &str = "the harness does not implement `cut_connections`";

pub(super) fn has_engine(source: &Source) -> bool {
    engine_state(&**source).is_some()
}

/// Returns true if a source of this kind reports that it is closed. Unless it is an engine, only closing another one shows that.
pub(super) async fn has_close<H: Harness>(harness: &Case<H>, source: &Source) -> bool {
    if has_engine(source) {
        return true;
    }
    let other = soon("opening a source", harness.source()).await.expect("open a source");
    soon("closing", other.close()).await.expect("close");
    other.health() == Health::Closed
}

/// Returns true if `extend` must notice a stale delivery. Without leases, its default may succeed.
pub(super) fn has_extend(source: &Source) -> bool {
    has_engine(source) || source.capabilities().lease.is_some()
}

/// Cuts the connections. Returns false if the harness cannot do that.
pub(super) async fn try_cut<H: Harness>(harness: &Case<H>) -> bool {
    match soon("cutting the connections", harness.cut_connections()).await {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::Unsupported => false,
        Err(error) => panic!("cannot cut the connections: {error}"),
    }
}
