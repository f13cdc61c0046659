//! Durable queues in a SQLite file, without a server.
//!
//! Connect with [`open`](crate::open) or a [`Connector`](crate::Connector), and a URL that starts with `sqlite://`. The
//! [guide](crate::guide::brokers::sqlite) introduces this broker, and its reference follows here.
//!
#![cfg_attr(
    all(doc, not(doctest), feature = "json"),
    doc = include_str!("../testing/guide/links.md"),
    doc = include_str!("../../docs/reference/sqlite.md")
)]

mod backend;
mod browse;
mod changes;
mod checks;
mod clock;
mod connection;
mod database;
mod driver;
mod errors;
mod exclusive;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod keyed;
mod limits;
mod lock_waits;
mod message;
mod options;
mod priorities;
mod progress;
mod publisher;
mod queues;
mod retention;
mod schedules;
mod schema;
mod thread;
mod transaction;
mod waiters;
mod wal;
mod worker;

pub(crate) use self::backend::connect;
use self::message::Token;
pub(crate) use self::options::encode_path;
use crate::error::{Error, ErrorKind, Result};
use crate::handler::Context;

const LOG: &str = "windlass::sqlite";

/// The number in `windlass_schema`. Released processes refuse a higher one, so only a change that must keep them out
/// raises it.
const VERSION: u32 = 1;

/// The SQL script that creates the tables of windlass, for your own migrations. It can run again, and alters no table:
/// [`open`](crate::open) adds the columns that the tables and views of an older file lack.
pub const SCHEMA: &str = include_str!("sqlite/migrations/1_tables.sql");

/// Lets a handler ack its message in its own transaction. Returns the argument for `INSERT INTO windlass_ack VALUES (?)`.
///
/// From then on, only that statement deletes the message. See the [manual](crate::guide::brokers::sqlite#exactly-once) for an example.
///
/// # Errors
///
/// `Unsupported` if the message does not come from SQLite.
pub fn claim(context: &Context) -> Result<String> {
    context.note_own_ack();
    let token = context.message().metadata::<Token>();
    token.map(Token::claim).ok_or_else(|| {
        Error::new(ErrorKind::Unsupported, "claim").with_message(
            "the message does not come from SQLite; \
                                                                  use `sqlite::claim` only in the handler \
                                                                  of a SQLite queue",
        )
    })
}
