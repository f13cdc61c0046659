//! Keeps the prepared statements of one session.

use std::collections::HashMap;

use futures::future::join;
use parking_lot::{Mutex, MutexGuard};
use tokio_postgres::{Client, Row, Statement};

use super::connection::Values;

#[derive(Default)]
pub(super) struct Prepared(Mutex<HashMap<&'static str, Statement>>);

impl Prepared {
    fn lock(&self) -> MutexGuard<'_, HashMap<&'static str, Statement>> {
        self.0.lock()
    }

    /// Runs a statement, and prepares it for later calls. Sends all requests when it is first polled.
    pub(super) async fn query(
        &self,
        client: &Client,
        text: &'static str,
        values: &Values<'_>,
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        let statement = self.lock().get(text).cloned();
        if let Some(statement) = statement {
            let rows =
                client.query(&statement, &Vec::from_iter(values.iter().map(|(value, _)| *value))).await;
            // The server may have forgotten the statement.
            return rows.inspect_err(|_| drop(self.lock().remove(text)));
        }
        let types = Vec::from_iter(values.iter().map(|(_, kind)| kind.clone()));
        let (statement, rows) =
            Box::pin(join(client.prepare_typed(text, &types), client.query_typed(text, values))).await;
        self.lock().insert(text, statement?);
        rows
    }
}
