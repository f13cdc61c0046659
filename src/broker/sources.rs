//! Keeps track of the open sources of a broker, to close them with it.

use std::sync::{Arc, Weak};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::error::{Error, ErrorKind, Result};
use crate::source::last_step::LastSteps;
use crate::source::{Health, MessageSource};

/// The sources that a connection has opened.
#[derive(Default)]
pub(super) struct OpenSources {
    open: Mutex<Vec<Weak<dyn MessageSource>>>,
    /// Cancelled under the lock of `open`.
    closed: CancellationToken,
    pub(super) last_steps: Arc<LastSteps>,
}

impl OpenSources {
    pub(super) fn check_open(&self, operation: &'static str) -> Result<()> {
        if self.closed.is_cancelled() { Err(Error::new(ErrorKind::Closed, operation)) } else { Ok(()) }
    }

    /// Waits until the connection begins to close.
    pub(super) async fn closing(&self) {
        self.closed.cancelled().await;
    }

    /// Adds a source, unless the connection was closed while the source was being opened.
    pub(super) fn add(&self, source: Arc<dyn MessageSource>) -> Result<Arc<dyn MessageSource>> {
        let mut open = self.open.lock();
        self.check_open("open")?;
        open.retain(|source| source.strong_count() > 0);
        open.push(Arc::downgrade(&source));
        Ok(source)
    }

    /// Returns true if a source of this queue is open.
    pub(super) fn contains(&self, queue: &str) -> bool {
        let open: Vec<_> = self.open.lock().iter().filter_map(Weak::upgrade).collect();
        open.iter().any(|source| source.queue_name() == queue && source.health() != Health::Closed)
    }

    /// Closes all sources. Returns the first error.
    pub(super) async fn close(&self) -> Result<()> {
        let open = {
            let open = self.open.lock();
            self.closed.cancel();
            open.clone() // for a second call, which waits for the same sources
        };
        let sources = open.into_iter().filter_map(|source| source.upgrade());
        join_all(sources.map(|source| async move { source.close().await })).await.into_iter().collect()
    }
}
