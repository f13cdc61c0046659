//! The clients that all sources and tools of a broker share.
//!
//! Hosted clusters limit connections and logins, so a client serves many topics. The state of a topic is a `Feed`.
//!
//! - A **member** joins the group, gives partitions to its feeds, and commits them. It fetches nothing. A topic with several partitions
//!   has its own member, so that the group balances it.
//! - A **fetcher** reads the partitions of many feeds, and joins no group. In a member, librdkafka would stop all partitions while one of them
//!   waits for a handler.
//! - The **inspector** answers all questions about topics and offsets. With it, the `watcher` finds out which topic an error means, and when a
//!   group for retries needs a member.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::admin::Admin;
use super::browse::Readers;
use super::cached::{Cached, LINGER};
use super::connection::Cluster;
use super::copies::Copies;
use super::fetcher::Fetchers;
use super::inspector::{Inspector, Plain};
use super::keyed::KeyedTopics;
use super::member::Members;
use super::patterns::{self, Patterns};
use super::publisher::{Client, Producer};
use super::selection::Selection;
use super::watcher::Watcher;
use crate::clock::{Clock, SystemClock};
use crate::error::Result;
use crate::source::SourceOptions;

/// Each client connects at its first use, and all but the two producers end when they are no longer used.
pub(super) struct Clients {
    pub(super) cluster: Arc<Cluster>,
    pub(super) publisher: Producer,
    pub(super) copies: Copies,
    pub(super) inspector: Cached<Plain>,
    /// The producer that checks permissions.
    pub(super) prober: Cached<Client>,
    pub(super) readers: Readers,
    pub(super) members: Members,
    pub(super) fetchers: Fetchers,
    pub(super) watcher: Mutex<Weak<Watcher>>,
    pub(super) patterns: Patterns,
    pub(super) keyed: KeyedTopics,
    /// The client, and the task that keeps it for a while.
    admin: tokio::sync::Mutex<(Weak<Admin>, Option<AbortOnDropHandle<()>>)>,
}

impl Clients {
    pub(super) fn new(cluster: &Arc<Cluster>) -> Arc<Self> {
        let options = &cluster.options;
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            publisher: Producer::new(cluster, "publish", options.publish_limit, options.publisher()),
            copies: Copies::new(cluster),
            inspector: Cached::default(),
            prober: Cached::default(),
            readers: Readers::default(),
            members: Members::default(),
            fetchers: Fetchers::default(),
            watcher: Mutex::default(),
            patterns: Patterns::default(),
            keyed: KeyedTopics::default(),
            admin: tokio::sync::Mutex::default(),
        })
    }

    /// Runs a task that blocks on its own thread.
    pub(super) async fn inspect<T: Send + 'static>(
        self: &Arc<Self>,
        operation: &'static str,
        task: impl FnOnce(Inspector<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let clients = Arc::clone(self);
        self.cluster.threads.call(move |stop| task(Inspector::new(&clients, operation, stop))).await
    }

    /// Returns the queues that a name stands for now.
    pub(super) async fn select(
        self: &Arc<Self>,
        selection: &Selection,
        options: &SourceOptions,
    ) -> Result<BTreeSet<String>> {
        match selection {
            Selection::List(queues) => Ok(queues.clone()),
            Selection::Pattern(pattern) => patterns::find(self, pattern, options).await,
        }
    }

    pub(super) async fn admin(&self) -> Result<Arc<Admin>> {
        let mut cached = self.admin.lock().await;
        if let Some(admin) = cached.0.upgrade() {
            return Ok(admin);
        }
        let admin = Arc::new(Admin::open(&self.cluster).await?);
        let kept = Arc::clone(&admin);
        let keeping = tokio::spawn(async move {
            SystemClock.sleep(LINGER).await;
            drop(kept);
        });
        *cached = (Arc::downgrade(&admin), Some(AbortOnDropHandle::new(keeping)));
        Ok(admin)
    }

    pub(super) async fn close(&self) {
        self.publisher.close();
        self.copies.producer.close();
        if let Ok(mut admin) = self.admin.try_lock() {
            admin.1 = None;
        }
        self.cluster.threads.close().await;
    }
}
