//! NATS JetStream, and async-nats.

use std::ops::Range;

use async_nats::Subject;
use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::{self, Context};
use futures::TryStreamExt;
use futures::future::{LocalBoxFuture, try_join_all};

use super::{Driver, Plain, Server};
use crate::support::nats::Nats;
use crate::tally::Tally;
use crate::traffic::{Traffic, body};

pub(super) const DRIVER: Driver = Driver {
    name: "nats",
    start: Some(|_| Box::pin(start())),
    connect: Some(|address, queue| Box::pin(connect(address.port, queue))),
    peers: &[],
    max_rate: 100_000,
};

async fn start() -> Box<dyn Server> {
    Box::new(Nats::start().await)
}

impl Server for Nats {
    fn port(&self) -> u16 {
        self.server.port()
    }

    fn url(&self, port: u16, _: &str) -> String {
        format!("nats://127.0.0.1:{port}")
    }
}

struct Stream {
    jetstream: Context,
    subject: Subject,
    consumer: PullConsumer,
}

async fn connect(port: u16, queue: String) -> Box<dyn Plain> {
    let client = Box::pin(async_nats::connect(format!("nats://127.0.0.1:{port}"))).await.unwrap();
    let jetstream = jetstream::new(client);
    let stream = jetstream.get_stream(&queue).await.unwrap();
    let subject = stream.cached_info().config.subjects[0].as_str().into();
    Box::new(Stream { subject, consumer: stream.get_consumer("windlass").await.unwrap(), jetstream })
}

impl Plain for Stream {
    fn publish(&self, numbers: Range<usize>) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let sent = self.jetstream.publish(self.subject.clone(), body(numbers.start).into());
            sent.await.unwrap().await.unwrap();
        })
    }

    /// Fetches batches of 100. Sends the acks of a batch together, and waits until the server has confirmed each.
    fn drain(&self, _: Traffic, tally: &'static Tally) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            while tally.missing() > 0 {
                let batch = self.consumer.fetch().max_messages(100).messages().await.unwrap();
                let batch: Vec<_> = batch.try_collect().await.unwrap();
                batch.iter().for_each(|message| tally.add(&message.payload));
                try_join_all(batch.iter().map(|message| message.double_ack())).await.unwrap();
            }
        })
    }

    fn listen(&self, tally: &'static Tally) -> LocalBoxFuture<'_, ()> {
        Box::pin(async {
            let mut messages = self.consumer.messages().await.unwrap();
            while let Some(message) = messages.try_next().await.unwrap() {
                tally.add(&message.payload);
                message.ack().await.unwrap();
            }
        })
    }
}
