//! Publishes with tokio-postgres.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio_postgres::types::Type;
use tokio_postgres::{Error, Transaction};

use super::publish::{POSTGRES, PublishExt, seconds};
use super::row::Row;

impl<'a> PublishExt for &'a Transaction<'_> {
    type Output = BoxFuture<'a, Result<(), Error>>;

    fn publish_after(self, row: Row, delay: Duration) -> Self::Output {
        Box::pin(async move {
            let (queue, body, id, properties) = (row.queue(), row.body(), row.id(), row.properties());
            let delay = seconds(delay);
            // With its types, the statement needs one round trip, and leaves nothing behind in a pooler.
            let values = [
                (&queue as _, Type::TEXT),
                (&body as _, Type::BYTEA),
                (&id as _, Type::TEXT),
                (&properties as _, Type::TEXT),
                (&delay as _, Type::FLOAT8),
            ];
            self.query_typed(POSTGRES, &values).await.map(drop)
        })
    }
}
