//! Publishes a message in your own database transaction, so that it exists if your data commits, and only then.
//!
//! The queue must be in the same PostgreSQL or SQLite database. For a queue on another broker, pass a row of an
//! [outbox] to the same call.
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

// Without these features, only the inbox is left.
#![cfg_attr(
    not(any(feature = "json", feature = "postgres", feature = "sqlite")),
    allow(rustdoc::broken_intra_doc_links)
)]

#[cfg_attr(doc, doc(hidden))] // shown as `windlass::inbox`
pub mod inbox;
#[cfg(any(feature = "json", feature = "postgres", feature = "sqlite"))]
#[cfg_attr(doc, doc(hidden))] // shown as `windlass::outbox`
pub mod outbox;
#[cfg(any(feature = "json", feature = "postgres", feature = "sqlite"))]
mod publish;
#[cfg(any(feature = "json", feature = "postgres", feature = "sqlite"))]
mod row;
#[cfg(feature = "sqlite")]
mod rusqlite;
#[cfg(feature = "sqlx")]
mod sqlx;
#[cfg(feature = "postgres")]
mod tokio_postgres;

#[cfg(any(feature = "json", feature = "postgres", feature = "sqlite"))]
pub use publish::PublishExt;
#[cfg(any(feature = "json", feature = "postgres", feature = "sqlite"))]
pub use row::Row;
