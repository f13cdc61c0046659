//! Redis for streams and for BullMQ, and the crate `redis` on a stream. BullMQ has no plain client.

use std::ops::Range;

use futures::future::LocalBoxFuture;
use redis::AsyncConnectionConfig;
use redis::aio::MultiplexedConnection;
use redis::streams::StreamReadReply;
use uuid::Uuid;
use windlass::Broker;

use super::{Driver, Plain, Server};
use crate::support;
use crate::tally::Tally;
use crate::traffic::{Traffic, body};

pub(super) const STREAMS: Driver = Driver {
    name: "redis",
    start: Some(|_| Box::pin(start("redis"))),
    connect: Some(|address, queue| Box::pin(Stream::connect(address.port, queue))),
    peers: &["apalis-redis", "bullmq"],
    max_rate: 100_000,
};

pub(super) const BULLMQ: Driver = Driver {
    name: "bullmq",
    start: Some(|_| Box::pin(start("bullmq"))),
    connect: None,
    peers: &["bullmq", "bullmq-16"],
    max_rate: 50_000,
};

async fn connect(port: u16) -> MultiplexedConnection {
    let client = redis::Client::open(format!("redis://127.0.0.1:{port}")).unwrap();
    let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
    client.get_multiplexed_async_connection_with_config(&config).await.unwrap()
}

struct Redis {
    scheme: &'static str,
    server: support::Server,
    client: MultiplexedConnection,
}

async fn start(scheme: &'static str) -> Box<dyn Server> {
    // A rewrite of the log would take a core from a random turn.
    let server = support::redis::start(&["--auto-aof-rewrite-percentage", "0"]).await;
    Box::new(Redis { scheme, client: connect(server.port()).await, server })
}

impl Server for Redis {
    fn port(&self) -> u16 {
        self.server.port()
    }

    fn url(&self, port: u16, _: &str) -> String {
        format!("{}://127.0.0.1:{port}", self.scheme)
    }

    fn delete<'a>(&'a self, _: &'a Broker, _: &'a str) -> LocalBoxFuture<'a, ()> {
        Box::pin(support::redis::run(&self.client, "FLUSHALL"))
    }

    /// Includes the commands inside scripts.
    fn requests(&self) -> LocalBoxFuture<'_, Option<(u64, &'static str)>> {
        Box::pin(async { Some((self.calls(|command| command != "info").await, "commands")) })
    }

    fn scripts(&self) -> LocalBoxFuture<'_, Option<u64>> {
        Box::pin(async { Some(self.calls(|command| command.starts_with("eval")).await) })
    }
}

impl Redis {
    /// Returns the number of calls of the commands that count.
    async fn calls(&self, counts: fn(&str) -> bool) -> u64 {
        let stats: String = support::redis::run(&self.client, "INFO commandstats").await;
        let calls = |line: &str| {
            let (command, figures) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
            figures.split(',').next()?.parse::<u64>().ok().filter(|_| counts(command))
        };
        stats.lines().filter_map(calls).sum()
    }
}

struct Stream {
    client: MultiplexedConnection,
    queue: String,
}

impl Stream {
    async fn connect(port: u16, queue: String) -> Box<dyn Plain> {
        Box::new(Self { client: connect(port).await, queue })
    }
}

impl Plain for Stream {
    fn max_batch(&self) -> usize {
        usize::MAX
    }

    fn publish(&self, numbers: Range<usize>) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let mut pipeline = redis::pipe();
            for number in numbers {
                let add = pipeline.cmd("XADD").arg(&self.queue).arg("*");
                add.arg("body").arg(body(number)).arg("id").arg(Uuid::new_v4().to_string());
            }
            pipeline.exec_async(&mut self.client.clone()).await.unwrap();
        })
    }

    /// Reads and deletes batches of 100.
    fn drain(&self, _: Traffic, tally: &'static Tally) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let (mut client, queue, mut read) = (self.client.clone(), &self.queue, redis::cmd("XREADGROUP"));
            read.arg(&["GROUP", "windlass", "plain", "COUNT", "100", "BLOCK", "0", "STREAMS", queue, ">"]);
            while tally.missing() > 0 {
                let reply: StreamReadReply = read.query_async(&mut client).await.unwrap();
                let mut ids = Vec::new();
                for entry in &reply.keys[0].ids {
                    let redis::Value::BulkString(body) = &entry.map["body"] else { panic!("{entry:?}") };
                    tally.add(body);
                    ids.push(&entry.id);
                }
                let mut settle = redis::pipe();
                settle.cmd("XACK").arg(queue).arg("windlass").arg(&ids).cmd("XDEL").arg(queue).arg(&ids);
                let settled: (usize, usize) = settle.query_async(&mut client).await.unwrap();
                assert_eq!(settled, (ids.len(), ids.len()));
            }
        })
    }
}
