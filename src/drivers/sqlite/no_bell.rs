//! Stands in for `bell.rs` on systems without inotify. The worker polls there.

use std::io::{ErrorKind, Result};
use std::path::Path;
use std::sync::Arc;

use super::worker::Jobs;


pub(super) enum Bell {}

impl Bell {
    pub(super) fn new(_: &Path, _: Arc<Jobs>) -> Result<Self> {
        Err(ErrorKind::Unsupported.into())
    }

    pub(super) fn has_rung(&self) -> bool {
        match *self {}
    }

    pub(super) fn arm(&self) -> Result<()> {
        match *self {}
    }
}
