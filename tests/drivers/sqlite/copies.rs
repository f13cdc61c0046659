//! Copies, with SQL on both ends.

use serde_json::{Value, json};
use windlass::Broker;

use crate::support::copy_cases::{Peer, Seen, Way, copy_tests};
use crate::{File, set_up};

copy_tests! { async { let (file, broker) = set_up().await; Sql { broker, file } }; }

struct Sql {
    broker: Broker,
    file: File,
}

impl Peer for Sql {
    fn broker(&self) -> &Broker {
        &self.broker
    }

    async fn send(&self, queue: &str) -> usize {
        let headers = json!({
            "text": "ä", "null": null, "number": -7, "float": 0.1, "hash": u64::MAX, "digits": "7",
            "nested": [{ "flag": true }], "bytes": { "$bytes": "AP8=" }, "time": { "$timestamp": 7 },
        });
        let properties =
            json!({ "content_type": "text/plain", "correlation_id": "request-7", "headers": headers });
        let insert = "WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers LIMIT 300)
            INSERT INTO windlass_publish (queue, body, id, properties)
            SELECT ?1, CAST(n AS BLOB), 'm-' || (n % 10), CASE WHEN n % 2 = 0 THEN ?2 END FROM numbers";
        self.file.connect().execute(insert, (queue, properties.to_string())).unwrap();
        300
    }

    async fn take(&self, queue: &str, way: Way, _: usize) -> Vec<Seen> {
        let queue = if way == Way::DeadLetter { format!("{queue}.dlq") } else { queue.to_owned() };
        let see = |(body, id, properties): (Vec<u8>, String, String)| {
            let mut properties: Value = serde_json::from_str(&properties).unwrap();
            let headers = properties.as_object_mut().unwrap().remove("headers").unwrap_or(json!({}));
            let fields = [&properties, &headers].into_iter().flat_map(|all| all.as_object().unwrap());
            let seen = Seen::new(&body[..]).with("id", &*id).ordered_by("queue");
            fields.fold(seen, |seen, (name, value)| seen.with(name, value))
        };
        let connection = self.file.connect();
        let select = "SELECT body, id, coalesce(properties, '{}') FROM windlass_messages WHERE queue = ?1
            ORDER BY due_at, number";
        let mut select = connection.prepare(select).unwrap();
        select.query_map([queue], |row| row.try_into().map(see)).unwrap().map(Result::unwrap).collect()
    }
}
