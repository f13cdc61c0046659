//! Copies, with SQL on both ends.

use serde_json::{Value, json};
use tokio_postgres::Client;
use windlass::Broker;

use crate::set_up;
use crate::support::copy_cases::{Peer, Seen, Way, copy_tests};

copy_tests! { async { let (broker, client, _) = set_up("copies").await; Sql { broker, client } }; }

struct Sql {
    broker: Broker,
    client: Client,
}

impl Peer for Sql {
    fn broker(&self) -> &Broker {
        &self.broker
    }

    async fn send(&self, queue: &str) -> usize {
        let headers = json!({
            "text": "ä", "null": null, "number": -7, "float": 0.1, "hash": u64::MAX, "digits": "7",
            "nested": [{ "flag": true, "hash": u64::MAX - 1 }], "bytes": { "$bytes": "AP8=" }, "time": { "$timestamp": 7 },
        });
        let properties =
            json!({ "content_type": "text/plain", "correlation_id": "request-7", "headers": headers });
        let insert = "INSERT INTO windlass.messages (queue, body, id, properties)
            SELECT $1, int4send(n), 'm-' || n % 10, CASE WHEN n % 2 = 0 THEN $2::text::json END FROM generate_series(1, 300) n";
        self.client.execute(insert, &[&queue, &properties.to_string()]).await.unwrap() as usize
    }

    async fn take(&self, queue: &str, way: Way, _: usize) -> Vec<Seen> {
        let queue = if way == Way::DeadLetter { format!("{queue}.dlq") } else { queue.to_owned() };
        let select = "SELECT body, id, properties::text FROM windlass.messages WHERE queue = $1 ORDER BY due_at, number";
        let see = |row: tokio_postgres::Row| {
            let mut seen =
                Seen::new(row.get::<_, &[u8]>(0)).with("id", row.get::<_, &str>(1)).ordered_by("queue");
            let mut properties: Value =
                serde_json::from_str(row.get::<_, Option<&str>>(2).unwrap_or("{}")).unwrap();
            let headers = properties.as_object_mut().unwrap().remove("headers").unwrap_or(json!({}));
            for (name, value) in [&properties, &headers].into_iter().flat_map(|all| all.as_object().unwrap())
            {
                seen = seen.with(name, value);
            }
            seen
        };
        self.client.query(select, &[&queue]).await.unwrap().into_iter().map(see).collect()
    }
}
