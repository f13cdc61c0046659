//! Keeps the order of pipelined publishes while a cluster redirects them.
//!
//! A server runs the commands of one socket in order. So a publish is sent on a link only when the one before it has
//! ended, or was sent on the same link.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::connection::Link;

/// The address in memory of the link on which a publish was sent last. The channel closes when the publish ends.
type Position = watch::Receiver<Option<usize>>;

/// The latest unfinished publish for each key.
#[derive(Default)]
pub(super) struct PublishOrder(Mutex<HashMap<String, Position>>);

impl PublishOrder {
    fn latest(&self) -> MutexGuard<'_, HashMap<String, Position>> {
        self.0.lock()
    }

    /// Puts a publish behind the others for this key.
    pub(super) fn join<'a>(&'a self, key: &'a str) -> Turn<'a> {
        let (own, position) = watch::channel(None);
        Turn { order: self, key, own, previous: self.latest().insert(key.to_owned(), position) }
    }
}

/// The place of one publish.
pub(super) struct Turn<'a> {
    order: &'a PublishOrder,
    key: &'a str,
    own: watch::Sender<Option<usize>>,
    previous: Option<Position>,
}

impl Turn<'_> {
    /// Waits until the publish may be sent on this link. The caller must then send it at once.
    ///
    /// The time limit of the publish bounds this wait. A shorter limit would give up the order without an error.
    pub(super) async fn wait(&self, link: &Arc<Link>) {
        let position = Some(Arc::as_ptr(link).addr());
        if let Some(mut previous) = self.previous.clone() {
            // An error means that the previous publish has ended.
            let _ = previous.wait_for(|other| *other == position).await;
        }
        self.own.send_replace(position);
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut latest = self.order.latest();
        if latest.get(self.key).is_some_and(|position| position.same_channel(&self.own.subscribe())) {
            latest.remove(self.key);
        }
    }
}
