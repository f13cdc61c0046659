//! Refuses an argument above `proto-max-bulk-len`, at which the server would close the connection.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use redis::cmd;

use super::connection::Link;
use super::errors::Reply;
use super::session::Request;
use crate::drivers::shared::publishing::size::check_size;
use crate::error::Result;

const SETTING: &str = "proto-max-bulk-len";

/// The limit that a server has reported last, or `usize::MAX` if it does not reveal it.
///
/// The limit is read in advance, because a question before each large message would let later messages overtake it.
pub(super) struct ArgumentLimit(AtomicUsize);

impl ArgumentLimit {
    pub(super) fn unknown() -> Self {
        Self(AtomicUsize::new(usize::MAX))
    }

    /// Asks the server for its limit, and remembers it.
    pub(super) async fn read(&self, operation: &'static str, link: &Link) -> Result<usize> {
        let command = cmd("CONFIG").arg("GET").arg(SETTING).take();
        let limit = match link.send::<redis::Value>(Request::new(operation, &command)).await {
            Ok(reply) => parse(reply),
            // The user lacks the permission, or the host has removed the command.
            Err(error) if Reply::of(&error).is_some() => None,
            Err(error) => return Err(error),
        };
        let limit = limit.unwrap_or(usize::MAX);
        self.0.store(limit, Ordering::Relaxed);
        Ok(limit)
    }

    /// Returns true if an argument of this size needs no [`check`](Self::check).
    pub(super) fn allows(&self, size: usize) -> bool {
        size <= self.0.load(Ordering::Relaxed)
    }

    /// Refuses an argument above the current limit of a server, which an operator may have raised.
    pub(super) async fn check(&self, operation: &'static str, link: &Link, size: usize) -> Result<()> {
        let limit = self.read(operation, link).await?;
        check_size(
            operation,
            size,
            limit,
            "send a smaller message, or raise the server's `proto-max-bulk-len`",
        )
    }
}

/// Returns `None` for the reply of a server or a proxy that has no such setting.
fn parse(reply: redis::Value) -> Option<usize> {
    let settings: HashMap<String, usize> = redis::from_redis_value(reply).ok()?;
    settings.get(SETTING).copied().filter(|limit| *limit > 0)
}
