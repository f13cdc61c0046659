//! Waits until replicas have the messages that a connection has added.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::cmd;

use super::errors::{classify, is_denial, optional};
use super::lua::milliseconds;
use super::session::{LIMIT, Session};
use crate::clock::{SystemClock, within};
use crate::error::{Error, ErrorKind, Result};

/// A `WAIT`. Its result is the number of replicas that have all earlier writes of the socket.
type Wait = Shared<BoxFuture<'static, Result<u16>>>;

/// The waits of one socket.
///
/// A `WAIT` blocks all later commands. So only one runs at a time, and the publishes that end meanwhile share the next.
pub(super) struct Replicas {
    redis: MultiplexedConnection,
    /// The latest wait, and true once it was sent.
    latest: Mutex<Option<(Wait, Arc<AtomicBool>)>>,
}

impl Replicas {
    pub(super) fn new(redis: MultiplexedConnection) -> Self {
        Self { redis, latest: Mutex::default() }
    }

    /// Returns `Unconfirmed` unless `wanted` replicas get all answered writes within `limit`. Cancel safe.
    pub(super) async fn confirm(&self, wanted: u16, limit: Duration) -> Result<()> {
        let unconfirmed = || Error::new(ErrorKind::Unconfirmed, "publish");
        match self.next(wanted, limit).await {
            Ok(count) if count >= wanted => Ok(()),
            Ok(count) => Err(unconfirmed().with_message(format!(
                "the primary has the message, but only {count} of {wanted} replicas got it within {limit:?}; \
                 check the replicas, or lower `wait_for_replicas`"
            ))),
            Err(error) => Err(unconfirmed().with_source(error)),
        }
    }

    /// Returns a wait that has not been sent yet.
    fn next(&self, wanted: u16, limit: Duration) -> Wait {
        let mut latest = self.latest.lock();
        let previous = match latest.as_ref() {
            Some((wait, is_sent)) if !is_sent.load(Ordering::SeqCst) => return wait.clone(),
            sent => sent.map(|(wait, _)| wait.clone()),
        };
        let (mut redis, is_sent) = (self.redis.clone(), Arc::new(AtomicBool::new(false)));
        let sending = Arc::clone(&is_sent);
        let wait = async move {
            if let Some(previous) = previous {
                // The publishes that share it report its result.
                let _ = previous.await;
            }
            sending.store(true, Ordering::SeqCst);
            let command = cmd("WAIT").arg(wanted).arg(milliseconds(limit)).take();
            let reply = within(&SystemClock, limit + LIMIT, command.query_async::<u16>(&mut redis)).await;
            reply
                .ok_or_else(|| Error::new(ErrorKind::Timeout, "wait"))?
                .map_err(|error| classify("wait", error))
        };
        let wait = wait.boxed().shared();
        *latest = Some((wait.clone(), is_sent));
        wait
    }
}

/// Returns an error if the user may not wait for replicas. Otherwise, each publish would add its message, and then fail.
pub(super) async fn check_wait(session: &Session) -> Result<()> {
    match session.ask::<()>(cmd("WAIT").arg(0).arg(1)).await {
        Err(error) if is_denial(&error) => Err(error.with_message(
            "`wait_for_replicas` requires the `WAIT` command; add `+wait` to the user's ACL rules",
        )),
        // A replica refuses the command, but redirects to its primary in a cluster.
        result => optional(result).map(drop),
    }
}
