//! A private server for each broker.

use std::any::Any;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio_postgres::NoTls;

use crate::consumer::{self, Measurement};
use crate::support::rabbit::{Node, Options};
use crate::support::{self, Direction, Proxy, until, until_some};
use crate::workload::Workload;

pub(crate) const BROKERS: [&str; 5] = ["amqp", "amqp10", "postgres", "redis", "memory"];

pub(crate) enum Server {
    /// A broker in the process of the consumer.
    Memory,
    Process {
        scheme: &'static str,
        port: u16,
        proxy: Option<Proxy>,
        _guard: Box<dyn Any>,
    },
}

impl Server {
    pub(crate) async fn start(scheme: &'static str, is_far: bool) -> Self {
        let (port, guard): (u16, Box<dyn Any>) = match scheme {
            "memory" => return Self::Memory,
            "amqp" | "amqp10" => {
                let node = Node::start(Options::new()).await;
                (node.amqp_port(), Box::new(node))
            }
            _ => {
                let server = support::Server::start(&format!("{}_SERVER", scheme.to_uppercase()), &[]).await;
                (server.port(), Box::new(server))
            }
        };
        let proxy = is_far.then(|| Proxy::start(port));
        if let Some(proxy) = &proxy {
            // The proxy waits for each 16 KiB, so the same delay toward the consumer would allow only 800 kB/s.
            proxy.delay(Direction::ToBroker, Duration::from_millis(20));
        }
        Self::Process { scheme, port, proxy, _guard: guard }
    }

    /// Fills a new queue, and measures the consumer of `program` on it.
    pub(crate) async fn run(&self, program: &Path, workload: &Workload) -> Measurement {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let queue = format!("bench-{}", NEXT.fetch_add(1, Ordering::Relaxed));
        let Self::Process { scheme, port, proxy, .. } = self else {
            return consumer::spawn(program, "memory:", &queue, workload).await;
        };
        // Only the consumer is measured, so filling the queue need not wait for the disk.
        let options = if *scheme == "postgres" { "?options=-csynchronous_commit%3Doff" } else { "" };
        let direct = url(scheme, *port) + options;
        let broker = until_some("the server is ready", async || windlass::open(&direct).await.ok()).await;
        workload.fill(&broker, &queue).await;
        if *scheme == "postgres" {
            // The deleted rows of earlier turns would slow down this one.
            let (client, connection) = tokio_postgres::connect(&direct, NoTls).await.unwrap();
            tokio::spawn(connection);
            client.batch_execute("VACUUM ANALYZE windlass.messages").await.unwrap();
        }
        let url = url(scheme, proxy.as_ref().map_or(*port, Proxy::port));
        let measurement = consumer::spawn(program, &url, &queue, workload).await;
        until("the queue is deleted", async || broker.delete_queue(&queue).await.is_ok()).await;
        broker.close().await.unwrap();
        measurement
    }
}

fn url(scheme: &str, port: u16) -> String {
    match scheme {
        "postgres" => format!("postgres://postgres@127.0.0.1:{port}/postgres"),
        "redis" => format!("redis://127.0.0.1:{port}"),
        _ => format!("{scheme}://guest:guest@127.0.0.1:{port}/%2f"),
    }
}
