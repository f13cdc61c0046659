//! Publishes a message in your own database transaction, so that it exists if your data commits, and only then.
//!
//! The queue must be in the same PostgreSQL or SQLite database. For a queue on another broker, pass a row of an
//! [outbox](crate::outbox) to the same call.
//!
//! ```
//! # #[cfg(all(feature = "json", feature = "postgres"))]
//! # mod example {
//! use windlass::Queue;
//! use windlass::transaction::PublishExt;
//!
//! const WELCOME: Queue<String> = Queue::new("jobs").with_kind("welcome");
//!
//! async fn sign_up(database: &mut tokio_postgres::Client, mail: String) -> anyhow::Result<()> {
//!     let transaction = database.transaction().await?;
//!     transaction.execute("INSERT INTO users VALUES ($1)", &[&mail]).await?;
//!     transaction.publish(WELCOME.row(&mail)?.with_priority(9)).await?;
//!     Ok(transaction.commit().await?)
//! }
//! # }
//! ```
//!
//! | client | feature | call `publish` on |
//! |---|---|---|
//! | tokio-postgres, and deadpool | `postgres` | a `Transaction` |
//! | sqlx 0.9, with PostgreSQL or SQLite | `sqlx` | a `Transaction`, or its connection |
//! | rusqlite | `sqlite` | a `Transaction`, or its connection; without `.await` |
//!
//! With any other client, such as diesel, pass the values of a [`Row`] to the statement
//! [`Outbox::POSTGRES`](crate::outbox::Outbox::POSTGRES) or [`Outbox::SQLITE`](crate::outbox::Outbox::SQLITE).

#[doc(hidden)] // shown as `windlass::inbox`
pub mod inbox;
#[doc(hidden)] // shown as `windlass::outbox`
pub mod outbox;
mod row;
#[cfg(feature = "sqlite")]
mod rusqlite;
#[cfg(feature = "sqlx")]
mod sqlx;
#[cfg(feature = "postgres")]
mod tokio_postgres;

use std::time::Duration;

pub use row::Row;

#[cfg(any(feature = "postgres", feature = "sqlx"))]
const POSTGRES: &str = "SELECT windlass.publish($1, $2, $3, $4, $5)";

#[cfg(any(feature = "sqlite", feature = "sqlx"))]
const SQLITE: &str =
    "INSERT INTO windlass_publish (queue, body, id, properties, delay_seconds) VALUES (?1, ?2, ?3, ?4, ?5)";

/// Adds `publish` to the transactions of database clients. The [module](self) has an example.
pub trait PublishExt: Sized {
    /// The result with the client's own error, or a future of it. It is an error if the queue does not exist.
    type Output;

    /// Stores a message, which consumers see once the transaction commits.
    fn publish(self, row: Row) -> Self::Output {
        self.publish_after(row, Duration::ZERO)
    }

    /// Stores a message that is delivered after a delay, at most 30 years. The delay counts from this call.
    fn publish_after(self, row: Row, delay: Duration) -> Self::Output;
}

#[cfg(any(feature = "postgres", feature = "sqlite", feature = "sqlx"))]
fn seconds(delay: Duration) -> f64 {
    delay.min(crate::clock::LONGEST_WAIT).as_secs_f64()
}
