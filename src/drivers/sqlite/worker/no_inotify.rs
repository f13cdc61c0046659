//! Stands in for `inotify.rs` on other systems than Linux, and in unit tests. No watcher can be created, so the worker
//! polls.

use std::io::{ErrorKind, Result};
use std::path::Path;
use std::sync::Arc;

use super::Jobs;

pub(super) enum WalWatcher {}

impl WalWatcher {
    pub(super) fn new(_: &Path, _: Arc<Jobs>) -> Result<Self> {
        Err(ErrorKind::Unsupported.into())
    }

    pub(super) fn has_fired(&self) -> bool {
        match *self {}
    }

    pub(super) fn arm(&self) -> Result<()> {
        match *self {}
    }
}
