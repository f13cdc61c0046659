//! Stores each order once and sends its parcel, with an inbox and an outbox in one transaction of diesel.
//!
//! PostgreSQL has diesel-async here, and SQLite has the blocking connections. Both ways work for both databases.

diesel::table! {
    orders (item) {
        item -> Text,
    }
}

mod postgres {
    use clients::{INBOX, OUTBOX, PARCELS, TABLE};
    use diesel::sql_types::{Binary, Text};
    use diesel::{ExpressionMethods, QueryDsl, insert_into, sql_query};
    use diesel_async::pooled_connection::{AsyncDieselConnectionManager, deadpool};
    use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl, SimpleAsyncConnection};
    use windlass::handler::WithState;
    use windlass::inbox::Inbox;
    use windlass::outbox::Outbox;
    use windlass::{Broker, Context};

    use crate::orders;

    type Pool = deadpool::Pool<AsyncPgConnection>;

    async fn ship(pool: Pool, item: String, context: Context) -> anyhow::Result<()> {
        let (key, row) = (INBOX.key(&context)?, OUTBOX.row_for(&PARCELS, &item)?);
        let mut connection = pool.get().await?;
        connection
            .transaction(async move |connection| {
                if sql_query(Inbox::POSTGRES).bind::<Text, _>(key).execute(connection).await? == 0 {
                    return Ok(()); // a duplicate
                }
                insert_into(orders::table).values(orders::item.eq(item)).execute(connection).await?;
                sql_query(Outbox::POSTGRES)
                    .bind::<Text, _>(row.queue())
                    .bind::<Binary, _>(row.body())
                    .bind::<Text, _>(row.id())
                    .bind::<Text, _>(row.properties())
                    .execute(connection)
                    .await?;
                Ok(())
            })
            .await
    }

    /// Returns the number of stored orders.
    pub async fn run(url: &str, database: Broker) -> anyhow::Result<i64> {
        let pool = Pool::builder(AsyncDieselConnectionManager::new(url)).build()?;
        let mut connection = pool.get().await?;
        connection.batch_execute(Inbox::POSTGRES_SCHEMA).await?;
        connection.batch_execute(TABLE).await?;
        clients::run(database, WithState::new(pool, ship)).await?;
        Ok(orders::table.count().get_result(&mut connection).await?)
    }
}

mod sqlite {
    use clients::{INBOX, OUTBOX, PARCELS, TABLE};
    use diesel::connection::SimpleConnection;
    use diesel::prelude::*;
    use diesel::r2d2::{self, ConnectionManager};
    use diesel::sql_types::{Binary, Text};
    use diesel::{insert_into, sql_query};
    use windlass::handler::WithState;
    use windlass::inbox::Inbox;
    use windlass::outbox::Outbox;
    use windlass::{Broker, Context};

    use crate::orders;

    type Pool = r2d2::Pool<ConnectionManager<SqliteConnection>>;

    async fn ship(pool: Pool, item: String, context: Context) -> anyhow::Result<()> {
        let (key, row) = (INBOX.key(&context)?, OUTBOX.row_for(&PARCELS, &item)?);
        tokio::task::spawn_blocking(move || {
            let mut connection = pool.get()?;
            // By default, diesel fails at once if another connection writes.
            connection.batch_execute("PRAGMA busy_timeout = 5000")?;
            connection.immediate_transaction(|connection| {
                if sql_query(Inbox::SQLITE).bind::<Text, _>(key).execute(connection)? == 0 {
                    return Ok(()); // a duplicate
                }
                insert_into(orders::table).values(orders::item.eq(item)).execute(connection)?;
                sql_query(Outbox::SQLITE)
                    .bind::<Text, _>(row.queue())
                    .bind::<Binary, _>(row.body())
                    .bind::<Text, _>(row.id())
                    .bind::<Text, _>(row.properties())
                    .execute(connection)?;
                Ok(())
            })
        })
        .await?
    }

    /// Returns the number of stored orders.
    pub async fn run(path: &str, database: Broker) -> anyhow::Result<i64> {
        let pool = Pool::new(ConnectionManager::new(path))?;
        let mut connection = pool.get()?;
        connection.batch_execute("PRAGMA busy_timeout = 5000")?;
        connection.batch_execute(Inbox::SQLITE_SCHEMA)?;
        connection.batch_execute(TABLE)?;
        clients::run(database, WithState::new(pool, ship)).await?;
        Ok(orders::table.count().get_result(&mut connection)?)
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let url = std::env::var("DATABASE_URL")?;
    let database = clients::create_outbox(&url).await?;
    let count = match url.strip_prefix("sqlite://") {
        Some(path) => sqlite::run(path, database).await?,
        None => postgres::run(&url, database).await?,
    };
    println!("stored orders: {count}");
    Ok(())
}
