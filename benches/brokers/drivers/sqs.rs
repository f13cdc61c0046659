//! A simulator of Amazon SQS, and the official SDK.

use std::ops::Range;

use aws_config::{BehaviorVersion, Region};
use aws_sdk_sqs::config::Credentials;
use aws_sdk_sqs::types::{DeleteMessageBatchRequestEntry, SendMessageBatchRequestEntry};
use aws_sdk_sqs::{Client, Config};
use futures::future::LocalBoxFuture;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{Driver, Plain, Server};
use crate::support;
use crate::tally::Tally;
use crate::traffic::{Traffic, body};

pub(super) const DRIVER: Driver = Driver {
    name: "sqs",
    start: Some(|_| Box::pin(start())),
    connect: Some(|address, queue| Box::pin(connect(address.port, queue))),
    peers: &[],
    max_rate: 10_000,
};

struct Sqs(support::Server);

async fn start() -> Box<dyn Server> {
    Box::new(Sqs(support::Server::start("SQS_SERVER", &[]).await))
}

impl Server for Sqs {
    fn port(&self) -> u16 {
        self.0.port()
    }

    fn url(&self, port: u16, _: &str) -> String {
        format!("sqs://test:test@us-east-1?endpoint=http://127.0.0.1:{port}")
    }
}

#[derive(Clone)]
struct Queue {
    client: Client,
    url: String,
}

async fn connect(port: u16, queue: String) -> Box<dyn Plain> {
    let config = Config::builder()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new("us-east-1"))
        .endpoint_url(format!("http://127.0.0.1:{port}"))
        .credentials_provider(Credentials::new("test", "test", None, None, "test"))
        .http_client(aws_smithy_http_client::Builder::new().build_http());
    let client = Client::from_conf(config.build());
    let url = client.get_queue_url().queue_name(queue).send().await.unwrap().queue_url.unwrap();
    Box::new(Queue { client, url })
}

impl Queue {
    /// Receives up to 10 messages with a long poll, and deletes them. Returns their number.
    async fn take_batch(&self, tally: &Tally) -> usize {
        let receive = self.client.receive_message().queue_url(&self.url).max_number_of_messages(10);
        let messages = receive.wait_time_seconds(20).send().await.unwrap().messages.unwrap_or_default();
        let mut deletes = Vec::new();
        for message in messages {
            tally.add(message.body.unwrap().as_bytes());
            let delete = DeleteMessageBatchRequestEntry::builder().id(deletes.len().to_string());
            deletes.push(delete.set_receipt_handle(message.receipt_handle).build().unwrap());
        }
        let count = deletes.len();
        if count > 0 {
            let delete = self.client.delete_message_batch().queue_url(&self.url).set_entries(Some(deletes));
            assert!(delete.send().await.unwrap().failed.is_empty());
        }
        count
    }
}

impl Plain for Queue {
    fn max_batch(&self) -> usize {
        10
    }

    fn publish(&self, numbers: Range<usize>) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let entries = numbers.map(|number| {
                let entry = SendMessageBatchRequestEntry::builder().id(number.to_string());
                entry.message_body(String::from_utf8(body(number)).unwrap()).build().unwrap()
            });
            let send =
                self.client.send_message_batch().queue_url(&self.url).set_entries(Some(entries.collect()));
            assert!(send.send().await.unwrap().failed.is_empty());
        })
    }

    fn drain(&self, traffic: Traffic, tally: &'static Tally) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let (mut left, mut loops) = (tally.missing(), JoinSet::new());
            let (sender, mut deleted) = mpsc::channel(traffic.loops);
            for _ in 0..traffic.loops {
                let (queue, sender) = (self.clone(), sender.clone());
                loops.spawn(async move { while sender.send(queue.take_batch(tally).await).await.is_ok() {} });
            }
            while left > 0 {
                tokio::select! {
                    Some(count) = deleted.recv() => left = left.saturating_sub(count),
                    ended = loops.join_next() => panic!("a loop has ended: {ended:?}"),
                }
            }
        })
    }
}
