//! Records in the cluster that a topic is a keyed queue, so that each process that reads it keeps the order.
//!
//! The record is a second, empty topic. Finding it needs only `Describe`, and it neither expires nor belongs to a group. Kafka
//! accepts no settings of our own on a topic, and deletes the commits of an idle group.

use std::collections::HashSet;

use parking_lot::Mutex;

use super::LOG;
use super::clients::Clients;
use super::names::{Role, marker_of};
use crate::error::{ErrorKind, Result};

/// The topics for which this program has called `create_keyed_queue`. Its user may be unable to create or see their markers.
#[derive(Default)]
pub(super) struct KeyedTopics(Mutex<HashSet<String>>);

impl KeyedTopics {
    pub(super) fn insert(&self, topic: &str) {
        self.0.lock().insert(topic.into());
    }

    pub(super) fn remove(&self, topic: &str) {
        self.0.lock().remove(topic);
    }
}

impl Clients {
    /// Returns true if the topic is known to be a keyed queue.
    pub(super) async fn is_keyed(&self, topic: &str) -> Result<bool> {
        if self.keyed.0.lock().contains(topic) {
            return Ok(true);
        }
        let marker = marker_of(topic);
        match self.publisher.look_up(&marker, Role::Main).await {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            // Kafka refuses whether or not the marker exists, and most topics have none.
            Err(error) if error.kind() == ErrorKind::Refused => {
                tracing::info!(
                    target: LOG, topic, marker,
                    "the topic is treated as a plain queue; if it is a keyed one, grant `Describe` on its marker topic"
                );
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}
