//! Waits until replicas have the messages that a connection has added.
//!
//! Unless the URL has a number, one replica must have a message while the server has any. Replicas come and go, as after a
//! failover, so a socket asks for them again from time to time, and whenever none has answered.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, FromRedisValue, InfoDict, cmd};

use super::errors::{classify, is_denial, optional};
use super::lua::milliseconds;
use super::session::{REPLY_TIMEOUT, Session};
use crate::clock::{Clock, SystemClock, after, within};
use crate::error::{Error, ErrorKind, Result};

/// The time after which a socket asks again whether its server still has no replica.
const REPLICA_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A wait for all earlier writes of the socket.
type Wait = Shared<BoxFuture<'static, Result<()>>>;

/// The last news about the replicas of a server.
#[derive(Clone, Copy)]
enum ReplicaStatus {
    Online,
    AbsentUntil(Instant),
    /// The server refuses `INFO` or `WAIT`. Each further attempt would be an entry in its `ACL LOG`.
    Hidden,
}

impl ReplicaStatus {
    fn of(info: Option<&InfoDict>) -> Self {
        let Some(info) = info else { return Self::Hidden };
        let mut replicas = (0..).map_while(|index| info.get::<String>(&format!("slave{index}")));
        // A replica that is still loading its first copy cannot take over.
        match replicas.any(|replica| replica.contains("state=online")) {
            true => Self::Online,
            false => Self::AbsentUntil(after(SystemClock.now(), REPLICA_CHECK_INTERVAL)),
        }
    }
}

/// The waits of one socket.
///
/// A `WAIT` blocks all later commands. So only one runs at a time, and the publishes that end meanwhile share the next.
pub(super) struct Replicas {
    server: Arc<Primary>,
    /// The latest wait, and true once it was sent.
    latest: Mutex<Option<(Wait, Arc<AtomicBool>)>>,
}

impl Replicas {
    pub(super) fn new(redis: MultiplexedConnection) -> Self {
        let status = Mutex::new(ReplicaStatus::AbsentUntil(SystemClock.now()));
        Self { server: Arc::new(Primary { redis, status }), latest: Mutex::default() }
    }

    /// Takes a reply to `INFO`, or `None` if the server has refused that.
    pub(super) fn note(&self, info: Option<&InfoDict>) {
        *self.server.status.lock() = ReplicaStatus::of(info);
    }

    /// Returns `Unconfirmed` unless the `wanted` replicas get all answered writes within `limit`. Cancel safe.
    pub(super) async fn confirm(&self, wanted: Option<u16>, timeout: Duration) -> Result<()> {
        if !wanted.map_or_else(|| self.server.may_have_replica(), |count| count > 0) {
            return Ok(());
        }
        self.next(wanted, timeout).await.map_err(|error| match error.kind() {
            ErrorKind::Unconfirmed => error,
            _ => Error::new(ErrorKind::Unconfirmed, "publish").with_source(error),
        })
    }

    /// Returns a wait that has not been sent yet.
    fn next(&self, wanted: Option<u16>, timeout: Duration) -> Wait {
        let mut latest = self.latest.lock();
        let previous = match latest.as_ref() {
            Some((wait, is_sent)) if !is_sent.load(Ordering::SeqCst) => return wait.clone(),
            sent => sent.map(|(wait, _)| wait.clone()),
        };
        let (server, is_sent) = (Arc::clone(&self.server), Arc::new(AtomicBool::new(false)));
        let sending = Arc::clone(&is_sent);
        let wait = async move {
            if let Some(previous) = previous {
                // The publishes that share it report its result.
                let _ = previous.await;
            }
            sending.store(true, Ordering::SeqCst);
            match wanted {
                Some(count) => server.wait_for(count, timeout).await,
                None => server.wait_for_any(timeout).await,
            }
        };
        let wait = wait.boxed().shared();
        *latest = Some((wait.clone(), is_sent));
        wait
    }
}

/// The server at the other end of the socket.
struct Primary {
    redis: MultiplexedConnection,
    status: Mutex<ReplicaStatus>,
}

impl Primary {
    fn status(&self) -> ReplicaStatus {
        *self.status.lock()
    }

    fn may_have_replica(&self) -> bool {
        match self.status() {
            ReplicaStatus::Online => true,
            ReplicaStatus::AbsentUntil(end) => end <= SystemClock.now(),
            ReplicaStatus::Hidden => false,
        }
    }

    async fn wait_for(&self, wanted: u16, timeout: Duration) -> Result<()> {
        let count: u16 =
            self.ask(cmd("WAIT").arg(wanted).arg(milliseconds(timeout)), timeout + REPLY_TIMEOUT).await?;
        if count >= wanted {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Unconfirmed, "publish").with_message(format!(
            "the primary has the message, but only {count} of {wanted} replicas got it within {timeout:?}; check \
             the replicas, or set `wait_for_replicas={count}`"
        )))
    }

    /// Waits for one replica, unless the server has none or does not allow that.
    async fn wait_for_any(&self, timeout: Duration) -> Result<()> {
        let is_known = matches!(self.status(), ReplicaStatus::Online);
        if !(is_known || self.may_have_replica() && self.find_replica().await?) {
            return Ok(());
        }
        match self.wait_for(1, timeout).await {
            Err(error) if is_denial(&error) => *self.status.lock() = ReplicaStatus::Hidden,
            Err(error) if error.kind() == ErrorKind::Unconfirmed && !self.find_replica().await? => {}
            waited => waited?,
        }
        Ok(())
    }

    /// Returns true if a replica is online now.
    async fn find_replica(&self) -> Result<bool> {
        let info = match self.ask::<InfoDict>(cmd("INFO").arg("replication"), REPLY_TIMEOUT).await {
            Err(error) if is_denial(&error) => None,
            info => Some(info?),
        };
        // A former primary has no replicas either, and is about to drop the writes that it was alone with.
        if info.as_ref().is_some_and(|info| info.get::<String>("role").as_deref() == Some("slave")) {
            let text = "the server has become a replica, so the new primary may lack the message";
            return Err(Error::new(ErrorKind::Unconfirmed, "publish").with_message(text));
        }
        let status = ReplicaStatus::of(info.as_ref());
        *self.status.lock() = status;
        Ok(matches!(status, ReplicaStatus::Online))
    }

    async fn ask<T: FromRedisValue>(&self, command: &Cmd, timeout: Duration) -> Result<T> {
        let reply = within(&SystemClock, timeout, command.query_async(&mut self.redis.clone())).await;
        reply.ok_or_else(|| Error::new(ErrorKind::Timeout, "wait"))?.map_err(|error| classify("wait", error))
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
