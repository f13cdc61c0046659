//! The crash test with a real database, and without any point.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::Mutex;
use tokio_postgres::{Client, NoTls};
use windlass::crash_test::{CrashTest, FailedRun, Report};
use windlass::error::BoxError;
use windlass::handler::WithState;
use windlass::inbox::Inbox;
use windlass::outbox::{self, Outbox};
use windlass::{Broker, Context, QueueConsumer};

use crate::{connect, new_database};

#[derive(Clone, Copy)]
enum Style {
    Transaction,
    TwoStatements,
    CheckThenAct,
}

const REMEMBER: &str = "INSERT INTO seen VALUES ($1) ON CONFLICT DO NOTHING";
const ADD: &str = "UPDATE total SET amount = amount + $1";

async fn add(
    client: Arc<Mutex<Client>>,
    style: Style,
    amount: i64,
    context: Context,
) -> Result<(), BoxError> {
    let (mut client, id) = (client.lock().await, context.message().id());
    match style {
        Style::Transaction => {
            let transaction = client.transaction().await?;
            if transaction.execute(REMEMBER, &[&id]).await? == 1 {
                transaction.execute(ADD, &[&amount]).await?;
            }
            windlass::crash_test::point("before the commit").await;
            transaction.commit().await?;
        }
        Style::TwoStatements => {
            if client.execute(REMEMBER, &[&id]).await? == 1 {
                client.execute(ADD, &[&amount]).await?;
            }
        }
        Style::CheckThenAct => {
            if client.query_opt("SELECT FROM seen WHERE id = $1", &[&id]).await?.is_none() {
                client
                    .execute(
                        &format!("WITH remembered AS ({REMEMBER}) {}", ADD.replace("$1", "$2")),
                        &[&id, &amount],
                    )
                    .await?;
            }
        }
    }
    Ok(())
}

/// With `shares_client`, all instances use one connection of the test. Otherwise, each opens its own.
async fn check(name: &str, style: Style, shares_client: bool) -> Result<Report, FailedRun> {
    let (_, url) = new_database(name).await;
    let client = Arc::new(Mutex::new(connect(&url).await));
    let tables = "CREATE TABLE seen (id text PRIMARY KEY); CREATE TABLE total AS SELECT 0::bigint AS amount";
    client.lock().await.batch_execute(tables).await.unwrap();
    let setup = async move || {
        client.lock().await.batch_execute("DELETE FROM seen; UPDATE total SET amount = 0").await.unwrap();
        Arc::clone(&client)
    };
    let start = async move |broker: Broker, mut client: Arc<Mutex<Client>>| -> Result<_, BoxError> {
        if !shares_client {
            let (own, connection) = tokio_postgres::connect(&url, NoTls).await?;
            tokio::spawn(connection);
            client = Arc::new(Mutex::new(own));
        }
        let handler = move |amount, context| add(Arc::clone(&client), style, amount, context);
        Ok(QueueConsumer::new(broker.source("orders").await?, handler).start()?)
    };
    let test = CrashTest::new(setup, start).publish("orders", "1").publish("orders", "2").seeds(20);
    test.try_check(async |client, _| {
        let total: i64 = client.lock().await.query_one("SELECT amount FROM total", &[]).await?.get(0);
        assert_eq!(total, 3);
        Ok::<_, tokio_postgres::Error>(())
    })
    .await
}

#[tokio::test]
async fn a_transaction_passes_with_connections_from_the_start_function() {
    let report = check("crash_own", Style::Transaction, false).await.unwrap();
    assert!(report.points >= 8 && report.crashes >= report.points, "{report}");
}

#[tokio::test]
async fn a_transaction_passes_with_a_connection_of_the_test() {
    let report = check("crash_shared", Style::Transaction, true).await.unwrap();
    // Another thread drives this connection, so a reply can be there without a wait. Only the point of each message is certain.
    assert!(report.points >= 2 && report.crashes >= 2, "{report}");
}

#[tokio::test]
async fn a_crash_between_two_statements_is_found() {
    let failure = check("crash_two", Style::TwoStatements, false).await.unwrap_err();
    assert!(matches!(failure.faults(), [fault] if fault.contains("crashes after wait")), "{failure}");
}

#[tokio::test]
async fn check_then_act_is_found() {
    let failure = check("crash_check", Style::CheckThenAct, false).await.unwrap_err();
    assert!(matches!(failure.faults(), [fault] if fault.contains("instance")), "{failure}");
}

async fn ship(client: Arc<Mutex<Client>>, amount: i64, context: Context) -> Result<(), BoxError> {
    let (key, row) = (Inbox::new("shipping").key(&context)?, Outbox::new("outbox").row("parcels", "box")?);
    let mut client = client.lock().await;
    let transaction = client.transaction().await?;
    if transaction.execute(Inbox::POSTGRES, &[&key]).await? == 1 {
        transaction.execute(ADD, &[&amount]).await?;
        transaction
            .execute(Outbox::POSTGRES, &[&row.queue(), &row.body(), &row.id(), &row.properties()])
            .await?;
    }
    Ok(transaction.commit().await?)
}

#[tokio::test]
async fn a_service_with_an_inbox_an_outbox_and_its_relay_passes() {
    let (_, url) = new_database("crash_relay").await;
    windlass::open(&url).await.unwrap().create_queue("outbox").await.unwrap();
    let client = Arc::new(connect(&url).await);
    client.batch_execute(Inbox::POSTGRES_SCHEMA).await.unwrap();
    client.batch_execute("CREATE TABLE total AS SELECT 0::bigint AS amount").await.unwrap();
    let setup = async move || {
        let empty = "DELETE FROM windlass_inbox; DELETE FROM windlass.messages; UPDATE total SET amount = 0";
        client.batch_execute(empty).await.unwrap();
        Arc::clone(&client)
    };
    let start = async move |broker: Broker, _| -> Result<_, BoxError> {
        let (client, connection) = tokio_postgres::connect(&url, NoTls).await?;
        tokio::spawn(connection);
        let handler = WithState::new(Arc::new(Mutex::new(client)), ship);
        let outbox = windlass::open(&format!("{url}?lease_ms=1000")).await?.source("outbox").await?;
        let relay = outbox::relay(outbox, broker.clone()).start()?;
        Ok((QueueConsumer::new(broker.source("orders").await?, handler).start()?, relay))
    };
    let is_relayed = async |client: Arc<Client>| {
        client.query("SELECT FROM windlass.messages", &[]).await.unwrap().is_empty()
    };
    let test =
        CrashTest::new(setup, start).publish("orders", "3").queue("parcels").until(is_relayed).seeds(3);
    let report = test
        .check(async |client, queues| {
            let total: i64 = client.query_one("SELECT amount FROM total", &[]).await.unwrap().get(0);
            let ids =
                BTreeSet::from_iter(queues.messages("parcels").iter().map(|parcel| parcel.id().to_owned()));
            assert_eq!((total, ids.len()), (3, 1));
        })
        .await;
    assert!(report.crashes >= 5, "{report}");
}
