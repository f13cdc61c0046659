//! Publishes with sqlx. It names none of its drivers, so the program chooses which of them are built.

use std::time::Duration;

use futures::future::BoxFuture;
use sqlx_core::arguments::IntoArguments;
use sqlx_core::connection::Connection;
use sqlx_core::database::Database;
use sqlx_core::encode::Encode;
use sqlx_core::error::Error;
use sqlx_core::executor::Executor;
use sqlx_core::query::query;
use sqlx_core::types::Type;

use super::publish::{POSTGRES, PublishExt, SQLITE, seconds};
use super::row::Row;

impl<'a, C, D> PublishExt for &'a mut C
where
    C: Connection<Database = D>,
    D: Database<Arguments: IntoArguments<D>>,
    for<'c> &'c mut C: Executor<'c, Database = D>,
    for<'q> &'q str: Encode<'q, D> + Type<D>,
    for<'q> &'q [u8]: Encode<'q, D> + Type<D>,
    for<'q> f64: Encode<'q, D> + Type<D>,
{
    type Output = BoxFuture<'a, Result<(), Error>>;

    fn publish_after(self, row: Row, delay: Duration) -> Self::Output {
        Box::pin(async move {
            let statement = match D::NAME {
                "PostgreSQL" => POSTGRES,
                "SQLite" => SQLITE,
                other => {
                    let text =
                        format!("windlass has no queues in {other}; use a PostgreSQL or SQLite connection");
                    return Err(Error::InvalidArgument(text));
                }
            };
            let insert = query(statement).bind(row.queue()).bind(row.body()).bind(row.id());
            insert.bind(row.properties()).bind(seconds(delay)).execute(self).await.map(drop)
        })
    }
}
