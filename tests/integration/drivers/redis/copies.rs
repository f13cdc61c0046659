//! Copies, with plain commands on both ends.

use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use redis::cmd;
use windlass::Broker;
use windlass::json_lines::{self, Import};
use windlass::source::{Body, SourceOptions};

use crate::support::Server;
use crate::support::copy_cases::{Peer, Seen, Way};
use crate::{after, run};

mod with_a_field_for_the_body {
    crate::support::copy_cases::copy_tests! { super::Client::new(super::Body::Field("item".into())); }
}

mod with_all_fields_as_the_body {
    crate::support::copy_cases::copy_tests! { super::Client::new(super::Body::AllFields); }
}

mod with_the_standard_body {
    crate::support::copy_cases::copy_tests! { super::Client::new(super::Body::Standard); }
}

/// Returns the fields of the delayed messages.
const DELAYED: &str = "local all = {}
for i, packed in ipairs(redis.call('ZRANGE', KEYS[1], 0, -1)) do
  all[i] = { '', {} }
  for name, value in pairs(cmsgpack.unpack(packed)[2]) do table.insert(all[i][2], name) table.insert(all[i][2], value) end
end
return all";

struct Client {
    redis: MultiplexedConnection,
    broker: Broker,
    body: Body,
    _server: Server,
}

impl Client {
    async fn new(body: Body) -> Self {
        let (_server, redis, broker) = after(&[]).await;
        Self { redis, broker, body, _server }
    }
}

impl Peer for Client {
    fn broker(&self) -> &Broker {
        &self.broker
    }

    fn options(&self) -> SourceOptions {
        SourceOptions::default().with_body(self.body.clone())
    }

    async fn send(&self, queue: &str) -> usize {
        for number in 0..30 {
            let mut add = cmd("XADD").arg(queue).arg("*").arg(("item", number)).take();
            add.arg(("binary", &b"\xff\x00"[..])).arg((&b"n\xff"[..], "name"));
            add.arg(&["empty", "", "tag", "b", "tag", "a", "tag", "a", "id", "7"]);
            if self.body == Body::Standard {
                add.arg("body").arg(number);
            } else {
                add.arg(&["attempt", "last", "properties", "none"]);
            }
            add.exec_async(&mut self.redis.clone()).await.unwrap();
        }
        30
    }

    async fn take(&self, queue: &str, way: Way, _: usize) -> Vec<Seen> {
        let read = match way {
            Way::Retry => cmd("EVAL").arg(DELAYED).arg(1).arg(format!("{{{queue}}}.delayed")).take(),
            Way::DeadLetter => cmd("XRANGE").arg(format!("{{{queue}}}.dlq")).arg(&["-", "+"]).take(),
            _ => cmd("XRANGE").arg(queue).arg(&["-", "+"]).take(),
        };
        let entries: Vec<(String, Vec<(Bytes, Bytes)>)> =
            read.query_async(&mut self.redis.clone()).await.unwrap();
        let see = |(_, fields): (String, Vec<(Bytes, Bytes)>)| {
            let seen = Seen::new(fields.iter().find(|(name, _)| name == "item")).ordered_by("stream");
            let part = |name: &Bytes| format!("field {}", name.escape_ascii());
            fields.iter().fold(seen, |seen, (name, value)| seen.with(part(name), value))
        };
        entries.into_iter().map(see).collect()
    }

    fn impossible(&self, way: Way) -> Vec<(&'static str, &'static str)> {
        // While a message fails, windlass needs its own names, and keeps one value under each of the others.
        let displaced = match way {
            Way::Retry | Way::DeadLetter if self.body == Body::Standard => &["field tag"][..],
            Way::Retry | Way::DeadLetter => &["field tag", "field id", "field attempt", "field properties"],
            _ => &[],
        };
        displaced.iter().map(|part| (*part, "")).collect()
    }

    fn may_add(&self, part: &str) -> bool {
        ["windlass", "body", "properties", "attempt", "unsettled"].iter().any(|own| part.contains(own))
    }
}

#[tokio::test]
async fn an_edited_export_is_published_with_its_changes() {
    for body in [Body::Field("item".into()), Body::AllFields] {
        let client = Client::new(body).await;
        let (broker, options) = (&client.broker, client.options());
        broker.create_queues(["orders", "edited"]).await.unwrap();
        run::<()>(&client.redis, "XADD orders * item lamp").await;
        let line = json_lines::write(&broker.browse_with("orders", &options, 1).await.unwrap()[0]);
        let mut line: serde_json::Value = serde_json::from_str(&line).unwrap();
        line["body"] = "desk".into();
        Import::new(broker, "edited").run(line.to_string().as_bytes()).await.unwrap();
        assert_eq!(broker.browse("edited", 1).await.unwrap()[0].body(), "desk");
    }
}
