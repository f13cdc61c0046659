//! Stores each order once and sends its parcel, with an inbox and an outbox in one transaction of sqlx.

use clients::{INBOX, OUTBOX, PARCELS, TABLE};
use sqlx::{PgPool, SqlitePool};
use windlass::Context;
use windlass::handler::WithState;
use windlass::inbox::Inbox;
use windlass::transaction::PublishExt;

async fn ship_on_postgres(pool: PgPool, item: String, context: Context) -> anyhow::Result<()> {
    let (key, row) = (INBOX.key(&context)?, OUTBOX.row_for(&PARCELS, &item)?);
    let mut transaction = pool.begin().await?;
    if sqlx::query(Inbox::POSTGRES).bind(key).execute(&mut *transaction).await?.rows_affected() == 0 {
        return Ok(()); // a duplicate
    }
    sqlx::query("INSERT INTO orders (item) VALUES ($1)").bind(item).execute(&mut *transaction).await?;
    transaction.publish(row).await?;
    Ok(transaction.commit().await?)
}

async fn ship_on_sqlite(pool: SqlitePool, item: String, context: Context) -> anyhow::Result<()> {
    let (key, row) = (INBOX.key(&context)?, OUTBOX.row_for(&PARCELS, &item)?);
    let mut transaction = pool.begin().await?;
    if sqlx::query(Inbox::SQLITE).bind(key).execute(&mut *transaction).await?.rows_affected() == 0 {
        return Ok(()); // a duplicate
    }
    sqlx::query("INSERT INTO orders (item) VALUES (?1)").bind(item).execute(&mut *transaction).await?;
    transaction.publish(row).await?;
    Ok(transaction.commit().await?)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let url = std::env::var("DATABASE_URL")?;
    let database = clients::create_outbox(&url).await?;
    let count: i64 = if url.starts_with("sqlite:") {
        let pool = SqlitePool::connect(&url).await?;
        sqlx::raw_sql(Inbox::SQLITE_SCHEMA).execute(&pool).await?;
        sqlx::raw_sql(TABLE).execute(&pool).await?;
        clients::run(database, WithState::new(pool.clone(), ship_on_sqlite)).await?;
        sqlx::query_scalar("SELECT count(*) FROM orders").fetch_one(&pool).await?
    } else {
        let pool = PgPool::connect(&url).await?;
        sqlx::raw_sql(Inbox::POSTGRES_SCHEMA).execute(&pool).await?;
        sqlx::raw_sql(TABLE).execute(&pool).await?;
        clients::run(database, WithState::new(pool.clone(), ship_on_postgres)).await?;
        sqlx::query_scalar("SELECT count(*) FROM orders").fetch_one(&pool).await?
    };
    println!("stored orders: {count}");
    Ok(())
}
