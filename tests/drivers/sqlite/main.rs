//! Tests of the driver for SQLite. Each has its own file, and needs no server.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod broker;
mod clock;
mod conformance;
mod copies;
mod dead_letters;
mod disk;
mod exit;
mod files;
mod guide;
mod inbox;
mod keyed;
mod latest;
mod locks;
mod mixed;
mod once;
mod opening;
mod owners;
mod priorities;
mod processes;
mod space;
mod stored;
#[path = "../../support/mod.rs"]
mod support;
mod topics;
mod transactions;
mod typed_rows;

use windlass::{Broker, Error, ErrorKind, Result};

use self::support::sqlite::File;

/// Returns a new file with the queue `orders`, and a broker for it.
async fn set_up() -> (File, Broker) {
    set_up_with("").await
}

async fn set_up_with(parameters: &str) -> (File, Broker) {
    let file = File::new();
    let broker = file.open(parameters).await;
    broker.create_queue("orders").await.unwrap();
    (file, broker)
}

async fn ids(broker: &Broker, queue: &str) -> Vec<String> {
    broker.browse(queue, 10_000).await.unwrap().iter().map(|message| message.id().to_owned()).collect()
}

#[track_caller]
fn assert_fails<T>(result: Result<T>, kind: ErrorKind, text: &str) -> Error {
    let Err(error) = result else { panic!("no error with `{text}`") };
    assert!(error.kind() == kind && error.to_string().contains(text), "expected `{text}`: {error:?}");
    error
}
