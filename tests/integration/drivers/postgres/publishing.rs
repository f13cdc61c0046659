//! Publishes that share a transaction, and the notifications that follow them.

use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;
use tokio_postgres::{AsyncMessage, Client, NoTls};
use windlass::broker::Once;
use windlass::{ErrorKind, Message};

use crate::support::bounded;
use crate::{migrate, new_database};

async fn count(client: &Client, expression: &str) -> i64 {
    client.query_one(&format!("SELECT {expression} FROM windlass.messages"), &[]).await.unwrap().get(0)
}

#[tokio::test]
async fn concurrent_publishes_share_transactions_and_keep_their_own_values() {
    let (_, url) = new_database("together").await;
    let (owner, broker) = (migrate(&url).await, windlass::open(&url).await.unwrap());
    let publishes = (0..600_i64).map(|number| {
        let message = Message::new(number.to_string()).with_id(number.to_string());
        let message = if number % 2 == 0 { message.with_header("number", number) } else { message };
        let queue = ["orders", "orders.dlq", "orders"][number as usize % 3];
        broker.publish_after(queue, message, Duration::from_secs(if number % 3 == 2 { 3_600 } else { 0 }))
    });
    join_all(publishes).await.into_iter().for_each(Result::unwrap);
    assert!(count(&owner, "count(DISTINCT xmin::text)").await <= 100);
    assert_eq!(broker.stats("orders").await.unwrap().delayed, Some(200));
    for (queue, first) in [("orders", 0), ("orders.dlq", 1)] {
        let messages = broker.browse(queue, 600).await.unwrap();
        assert_eq!(messages.len(), 200);
        for (message, number) in messages.iter().zip((first..600_i64).step_by(3)) {
            assert_eq!((message.id(), &**message.body()), (&*number.to_string(), message.id().as_bytes()));
            assert_eq!(message.headers().get("number"), (number % 2 == 0).then(|| number.into()).as_ref());
        }
    }
}

#[tokio::test]
async fn each_bad_message_of_a_batch_fails_alone() {
    let (user, url) = new_database("alone").await;
    let owner = migrate(&url).await;
    let rules = "GRANT USAGE ON SCHEMA windlass TO alone; GRANT INSERT ON windlass.messages TO alone;
        ALTER TABLE windlass.messages ADD CHECK (body <> 'forbidden'), ADD UNIQUE (id)";
    owner.batch_execute(rules).await.unwrap();
    let broker = windlass::open(&user).await.unwrap();
    let case = |number| match number {
        7 | 8 | 150 => ("missing", Message::new("{}"), Some(ErrorKind::Unroutable)),
        20 => ("orders", Message::new("forbidden"), Some(ErrorKind::Refused)),
        21 => ("orders", Message::new("{}").with_id("a\0b"), Some(ErrorKind::Invalid)),
        0 => ("orders", Message::new("{}").with_id("twice"), None),
        199 => ("orders", Message::new("{}").with_id("twice"), Some(ErrorKind::Refused)),
        _ => ("orders", Message::new("{}"), None),
    };
    let publishes = (0..200).map(case).map(async |(queue, message, expected)| {
        assert_eq!(broker.publish(queue, message).await.err().map(|error| error.kind()), expected);
    });
    join_all(publishes).await;
    assert_eq!(count(&owner, "count(*)").await, 194);
}

#[tokio::test]
async fn a_notification_follows_the_commit_and_a_burst_has_few() {
    let (_, url) = new_database("notified").await;
    let (owner, broker) = (migrate(&url).await, windlass::open(&url).await.unwrap());
    let (listener, mut connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
    let (heard, mut queues) = mpsc::unbounded_channel();
    tokio::spawn(stream::poll_fn(move |context| connection.poll_message(context)).for_each(move |message| {
        if let Ok(AsyncMessage::Notification(notification)) = message {
            heard.send(notification.payload().to_owned()).unwrap();
        }
        std::future::ready(())
    }));
    listener.batch_execute("LISTEN windlass").await.unwrap();

    broker.publish_after("orders.dlq", "{}", Duration::from_secs(3_600)).await.unwrap();
    let first = async {
        assert_eq!(bounded("a notification", queues.recv()).await.unwrap(), "orders");
        assert_eq!(count(&owner, "count(*)").await, 2);
    };
    tokio::join!(broker.publish("orders", "{}"), first).0.unwrap();

    broker.publish_all("orders", vec!["{}"; 2_000]).try_collect::<()>().await.unwrap();
    broker.publish("orders.dlq", "{}").await.unwrap();
    broker.close().await.unwrap();
    let mut burst = 0;
    while bounded("a notification", queues.recv()).await.unwrap() == "orders" {
        burst += 1;
    }
    assert!((1..100).contains(&burst), "{burst}");
}

#[tokio::test]
async fn publishing_needs_no_permission_to_notify() {
    let (user, url) = new_database("silenced").await;
    let owner = migrate(&url).await;
    let grants = "GRANT USAGE ON SCHEMA windlass TO silenced; GRANT INSERT ON windlass.messages TO silenced;
        REVOKE EXECUTE ON FUNCTION pg_notify FROM PUBLIC";
    owner.batch_execute(grants).await.unwrap();
    let broker = windlass::open(&user).await.unwrap();
    for _ in 0..20 {
        broker.publish("orders", "{}").await.unwrap();
    }
    assert_eq!(count(&owner, "count(*)").await, 20);
}

#[tokio::test]
async fn a_direct_connection_prepares_its_insert_and_recovers_if_the_server_forgets_it() {
    let (_, url) = new_database("prepared").await;
    let (owner, broker) = (migrate(&url).await, windlass::open(&url).await.unwrap());
    let trigger = "CREATE TABLE seen (prepared bigint);
        CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO seen SELECT count(*) FROM pg_prepared_statements WHERE statement LIKE '%INSERT%';
            IF NEW.body = 'forget' THEN EXECUTE 'DEALLOCATE ALL'; END IF;
            RETURN NULL;
        END $$;
        CREATE TRIGGER record AFTER INSERT ON windlass.messages FOR EACH ROW EXECUTE FUNCTION record()";
    owner.batch_execute(trigger).await.unwrap();
    for body in ["a", "b", "c", "forget"] {
        broker.publish("orders", body).await.unwrap();
    }
    assert_eq!(owner.query_one("SELECT max(prepared) FROM seen", &[]).await.unwrap().get::<_, i64>(0), 1);
    let error = broker.publish("orders", "refused").await.unwrap_err();
    assert!(format!("{error:?}").contains("prepared statement"), "{error:?}");
    broker.publish("orders", "d").await.unwrap();
}

#[tokio::test]
async fn a_publish_waits_for_the_disk_unless_its_url_says_otherwise() {
    let (_, url) = new_database("unsynced").await;
    let client = migrate(&url).await;
    let record = "CREATE TABLE levels (level text);
        CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO public.levels VALUES (current_setting('synchronous_commit')); RETURN NULL;
        END $$;
        CREATE TRIGGER record AFTER INSERT ON windlass.messages FOR EACH ROW EXECUTE FUNCTION record()";
    client.batch_execute(record).await.unwrap();
    for (of_database, query, expected) in
        [("off", "", "on"), ("local", "", "local"), ("on", "?options=-c%20synchronous_commit%3Doff", "off")]
    {
        let set = format!("ALTER DATABASE unsynced SET synchronous_commit = {of_database}");
        client.batch_execute(&set).await.unwrap();
        let broker = windlass::open(&format!("{url}{query}")).await.unwrap();
        let _subscriber = broker.subscribe(expected).await.unwrap();
        broker.publish("orders", "a").await.unwrap();
        broker.publish_once("orders", "a", Once::new(expected, Duration::from_secs(60))).await.unwrap();
        broker.broadcast(expected, "a").await.unwrap();
        let rows = client.query("DELETE FROM levels RETURNING level", &[]).await.unwrap();
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.get::<_, &str>(0))), [expected; 3]);
        broker.close().await.unwrap();
    }
}
