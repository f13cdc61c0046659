//! Stores shared rate limits, each in the key `windlass:limit:<name>`.

use redis::cmd;

use super::scripts;
use crate::broker::{Grant, Reservation};
use crate::drivers::redis_client::connection::Connection;
use crate::error::Result;

pub(super) async fn reserve(connection: &Connection, name: &str, request: Reservation) -> Result<Grant> {
    let key = format!("windlass:limit:{name}");
    let mut script = cmd("EVAL");
    script
        .arg(&*scripts::RESERVE)
        .arg(1)
        .arg(&key)
        .arg(request.calls)
        .arg(request.interval)
        .arg(Reservation::HORIZON);
    let reply = connection.run(Reservation::OPERATION, &key, &script).await;
    let (now, first, calls) = reply.map_err(|error| error.with_context("key", &key))?;
    Ok(Grant { now, first, calls })
}
