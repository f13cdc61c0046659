//! Tells a large reply on a slow network from a silent server.
//!
//! If a fetch timed out while its reply arrives, its messages would stay hidden until their leases end.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::InspectReader;

use crate::clock::{Clock, SystemClock, after, within};
use crate::network::socket::Socket;

/// The time without data after which a reply no longer counts as arriving.
const MAX_GAP: Duration = Duration::from_secs(1);

/// The longest time by which arriving data extends a timeout.
const MAX_EXTENSION: Duration = Duration::from_secs(60);

/// The time at which a socket has last received data.
#[derive(Default)]
pub(super) struct ReadProgress(Arc<Mutex<Option<Instant>>>);

impl ReadProgress {
    pub(super) fn observe(&self, socket: Socket) -> impl AsyncRead + AsyncWrite + Unpin + use<> {
        let last_read = Arc::clone(&self.0);
        InspectReader::new(socket, move |_: &[u8]| {
            *last_read.lock() = Some(SystemClock.now());
        })
    }

    fn is_receiving(&self) -> bool {
        let last_read = *self.0.lock();
        last_read.is_some_and(|time| SystemClock.now() < after(time, MAX_GAP))
    }

    /// Waits for an overdue reply as long as data arrives. Replies come in order, so all data brings it closer.
    pub(super) async fn while_receiving<F: Future + Unpin>(&self, mut reply: F) -> Option<F::Output> {
        let end = after(SystemClock.now(), MAX_EXTENSION);
        while self.is_receiving() && SystemClock.now() < end {
            if let Some(reply) = within(&SystemClock, MAX_GAP, &mut reply).await {
                return Some(reply);
            }
        }
        None
    }
}
