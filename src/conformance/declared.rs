//! Finds out what a source and its harness implement, so that a case tests only that.

use super::Harness;
use super::skips::Case;
use super::steps::{Source, soon};
use crate::error::ErrorKind;
use crate::source::defaults::Method;
use crate::source::{Receipt, innermost};

pub(super) const NO_CLOSE: &str = "the source does not implement `close`";
pub(super) const NO_CUTS: &str = "the harness does not implement `cut_connections`";

/// Returns true if sources of this kind implement `close`. Unless it is an engine, only closing another one shows that.
pub(super) async fn has_close<H: Harness>(harness: &Case<H>, source: &Source) -> bool {
    if innermost(&**source).internals().is_some() {
        return true;
    }
    let other = soon("opening a source", harness.source()).await.expect("open a source");
    let (closed, is_default) = Method::Close.observe(|| other.close());
    soon("closing", closed).await.expect("close");
    !is_default
}

pub(super) fn has_extend(source: &Source, receipt: &Receipt) -> bool {
    !Method::Extend.is_default(|| source.extend(receipt))
}

/// Cuts the connections. Returns false if the harness cannot do that.
pub(super) async fn try_cut<H: Harness>(harness: &Case<H>) -> bool {
    match soon("cutting the connections", harness.cut_connections()).await {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::Unsupported => false,
        Err(error) => panic!("cannot cut the connections: {error}"),
    }
}
