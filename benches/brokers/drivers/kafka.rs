//! Apache Kafka, and rdkafka. Each queue has its own group, so that no turn waits for the members of the last one.

use std::cell::OnceCell;
use std::ops::Range;

use futures::future::LocalBoxFuture;
use futures::{StreamExt, stream};
use rdkafka::admin::AdminOptions;
use rdkafka::consumer::{Consumer, StreamConsumer};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Message};
use windlass::Broker;

use super::{Driver, Plain, Server};
use crate::consumer::work;
use crate::support::Ports;
use crate::support::kafka::{Kafka, client_config};
use crate::tally::Tally;
use crate::traffic::{Handler, Traffic, body};

pub(super) const DRIVER: Driver = Driver {
    name: "kafka",
    start: Some(|line| Box::pin(start(line))),
    connect: Some(|address, topic| Box::pin(connect(address.port, topic))),
    peers: &[],
    max_rate: 400_000,
};

struct Cluster {
    kafka: Kafka,
    /// A listener that advertises the delay line. Clients of the first listener would bypass the line.
    far_port: u16,
}

async fn start(line: u16) -> Box<dyn Server> {
    let ports = Ports::claim().unwrap();
    let (listeners, far_port) = (listeners(&ports, line), ports.tls);
    let kafka = Kafka::start(ports, &[&listeners, "log.segment.delete.delay.ms=1000"]).await;
    Box::new(Cluster { kafka, far_port })
}

/// Returns the settings for a second listener on `ports.tls`, which advertises the port of a delay line.
pub(crate) fn listeners(ports: &Ports, line: u16) -> String {
    let (near, far, controller) = (ports.plain, ports.tls, ports.distribution);
    format!(
        "listeners=PLAINTEXT://127.0.0.1:{near},FAR://127.0.0.1:{far},CONTROLLER://127.0.0.1:{controller}\n\
         advertised.listeners=PLAINTEXT://127.0.0.1:{near},FAR://127.0.0.1:{line}\n\
         listener.security.protocol.map=PLAINTEXT:PLAINTEXT,FAR:PLAINTEXT,CONTROLLER:PLAINTEXT"
    )
}

impl Server for Cluster {
    fn port(&self) -> u16 {
        self.kafka.server.port()
    }

    fn port_behind_line(&self) -> u16 {
        self.far_port
    }

    fn url(&self, port: u16, queue: &str) -> String {
        format!("kafka://127.0.0.1:{port}?group={queue}")
    }

    /// Fills the topic with rdkafka, which sets the keys and the compression.
    fn create<'a>(&'a self, broker: &'a Broker, queue: &'a str, traffic: Traffic) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            self.kafka.create_topic(queue, traffic.partitions, &[]).await;
            broker.create_queue(queue).await.unwrap();
            // The peers also read the headers of their own publishers.
            if traffic.handler == Handler::Json {
                return traffic.publish(broker, queue, traffic.backlog()).await;
            }
            let mut config = self.kafka.config();
            config.set("compression.type", if traffic.is_compressed { "zstd" } else { "none" });
            config.set("enable.idempotence", "true").set("message.max.bytes", "1040000");
            let producer: FutureProducer = config.create().unwrap();
            let send = |(key, body): (Option<String>, Vec<u8>)| {
                let record = FutureRecord { key: key.as_ref(), ..FutureRecord::to(queue).payload(&body) };
                producer.send_result(record).map_err(|(error, _)| error).unwrap()
            };
            let mut sent = stream::iter(traffic.backlog()).map(send).buffered(50_000);
            while let Some(result) = sent.next().await {
                result.unwrap().map_err(|(error, _)| error).unwrap();
            }
        })
    }

    /// Leaves the topics for retries and dead letters, because deleting them takes longer than a turn.
    fn delete<'a>(&'a self, _: &'a Broker, queue: &'a str) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let admin = self.kafka.admin();
            admin.delete_topics(&[queue], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
        })
    }
}

struct Topic {
    config: ClientConfig,
    name: String,
    producer: OnceCell<FutureProducer>,
    /// Outlives `drain`, so that leaving the group is not measured.
    consumer: OnceCell<StreamConsumer>,
}

async fn connect(port: u16, name: String) -> Box<dyn Plain> {
    let config = client_config(port);
    Box::new(Topic { config, name, producer: OnceCell::new(), consumer: OnceCell::new() })
}

impl Plain for Topic {
    fn publish(&self, numbers: Range<usize>) -> LocalBoxFuture<'_, ()> {
        let producer = self.producer.get_or_init(|| {
            // With the default, each record would wait 5 ms for others.
            self.config.clone().set("enable.idempotence", "true").set("linger.ms", "0").create().unwrap()
        });
        let body = body(numbers.start);
        let sent = producer.send_result(FutureRecord::<(), _>::to(&self.name).payload(&body)).unwrap();
        Box::pin(async {
            sent.await.unwrap().unwrap();
        })
    }

    /// Handles one record at a time. The client commits in the background.
    fn drain(&self, traffic: Traffic, tally: &'static Tally) -> LocalBoxFuture<'_, ()> {
        let consumer = self.consumer.get_or_init(|| {
            let mut config = self.config.clone();
            config.set("group.id", &self.name).set("auto.offset.reset", "earliest");
            // With the default, the client pauses for a second whenever its buffer is full.
            config.set("fetch.queue.backoff.ms", "10").create().unwrap()
        });
        consumer.subscribe(&[&self.name]).unwrap();
        Box::pin(async move {
            let mut records = consumer.stream();
            while tally.missing() > 0 {
                let record = records.next().await.unwrap().unwrap();
                let body = record.payload().unwrap();
                work(traffic.handler, body).await;
                tally.add(body);
            }
        })
    }
}
