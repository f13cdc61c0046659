//! Publishing with SQL: the time that counts, and the types of the arguments.

use tokio_postgres::types::Type;

use crate::{connect, migrate, new_database};

#[tokio::test]
async fn messages_are_ordered_by_their_calls_and_not_by_the_starts_of_their_transactions() {
    let (_, url) = new_database("call_order").await;
    let (early, late) = (migrate(&url).await, connect(&url).await);
    early.batch_execute("BEGIN").await.unwrap();
    late.batch_execute("SELECT windlass.publish('orders', '1')").await.unwrap();
    let rest = "SELECT windlass.publish('orders', '2');
        INSERT INTO windlass.messages (queue, body) VALUES ('orders', '3'); COMMIT";
    early.batch_execute(rest).await.unwrap();
    let messages = windlass::open(&url).await.unwrap().browse("orders", 3).await.unwrap();
    assert_eq!(Vec::from_iter(messages.iter().map(|message| message.body().clone())), ["1", "2", "3"]);
}

#[tokio::test]
async fn a_delay_counts_from_the_call() {
    let client = migrate(&new_database("call_delay").await.1).await;
    let publish = "BEGIN; CREATE TABLE work AS SELECT clock_timestamp() AS ended;
        SELECT windlass.publish('orders', 'a', delay_seconds => 3); COMMIT";
    client.batch_execute(publish).await.unwrap();
    client.query_one("SELECT FROM windlass.messages, work WHERE due_at >= ended + '3 s'", &[]).await.unwrap();
}

#[tokio::test]
async fn publish_value_takes_the_types_that_clients_send() {
    const ID: &str = "00000000-0000-0000-0000-000000000007";
    let client = migrate(&new_database("types").await.1).await;
    client.batch_execute("CREATE DOMAIN blob AS bytea").await.unwrap();
    let take = "DELETE FROM windlass.messages RETURNING body, id, properties::text, due_at <= now()";
    let bodies: [(_, &[u8]); 7] = [
        (r"'a\b'", br"a\b"),
        (r"'ä\x'::text", r"ä\x".as_bytes()),
        ("'a'::varchar", b"a"),
        (r#"'{"a":"\n"}'::jsonb"#, br#"{"a": "\n"}"#),
        ("'[1,2]'::json", b"[1,2]"),
        (r"'\x00ff'::bytea", b"\x00\xff"),
        (r"'\x00ff'::blob", b"\x00\xff"),
    ];
    for (body, bytes) in bodies {
        for rest in [
            format!("'{ID}', '{{}}', NULL"),
            format!("'{ID}'::uuid, '{{}}'::text, NULL::float8"),
            format!("'{ID}'::uuid, '{{}}'::jsonb, NULL::int8"),
            format!("properties => '{{}}'::jsonb, id => '{ID}'"),
        ] {
            client
                .batch_execute(&format!("SELECT windlass.publish_value('orders', {body}, {rest})"))
                .await
                .unwrap();
            let row = client.query_one(take, &[]).await.unwrap();
            assert_eq!(
                (row.get(0), row.get(1), row.get(2), row.get(3)),
                (bytes, ID, "{}", true),
                "{body}, {rest}"
            );
        }
    }
    for rest in ["", ", NULL::uuid", ", 7", ", properties => '{}'::jsonb", ", delay_seconds => 1"] {
        client.batch_execute(&format!("SELECT windlass.publish_value('orders', 'a'{rest})")).await.unwrap();
    }
    let typed = [(&"a" as _, Type::TEXT), (&None::<f64> as _, Type::FLOAT8)];
    client
        .query_typed("SELECT windlass.publish_value('orders', $1, delay_seconds => $2)", &typed)
        .await
        .unwrap();
    client.execute("SELECT windlass.publish_value($1, $2, $3)", &[&"orders", &"a", &"id"]).await.unwrap();
}

#[tokio::test]
async fn publish_takes_bytes_without_a_type_and_a_null_delay() {
    let client = migrate(&new_database("bytes").await.1).await;
    let publish = "SELECT windlass.publish('orders', $1, delay_seconds => $2)";
    client.execute(publish, &[&&b"\xff"[..], &None::<f64>]).await.unwrap();
    let row = client.query_one("SELECT body, due_at <= now() FROM windlass.messages", &[]).await.unwrap();
    assert_eq!((row.get(0), row.get(1)), (&b"\xff"[..], true));
}
