//! The errors that users meet first. `errors.txt` keeps their texts, so that reviewers see each change.

use std::future::ready;

use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_sdk_sqs::config::{Credentials, SharedCredentialsProvider};
use futures::future::join_all;
use windlass::error::Chain;
use windlass::memory::MemoryBroker;
use windlass::source::{DeadLetter, Health, Nack};
use windlass::sqs::Sqs;
use windlass::{Broker, Context, HandlerError, QueueConsumer, Result};

use crate::support::rabbit::Node;
use crate::support::{Server, bounded, until, until_some};

fn text<T>(result: Result<T>) -> String {
    Chain(&result.err().expect("an error")).to_string()
}

/// Starts PostgreSQL with a role that needs a password.
async fn start_postgres() -> Server {
    let server = Server::start("POSTGRES_SERVER", &["-c", "fsync=off"]).await;
    let url = format!("postgres://postgres@127.0.0.1:{}/postgres", server.port());
    let connect = || async { tokio_postgres::connect(&url, tokio_postgres::NoTls).await.ok() };
    let (client, connection) = until_some("PostgreSQL is ready", connect).await;
    tokio::spawn(connection);
    let script = "CREATE ROLE service LOGIN PASSWORD 'secret';
        COPY (VALUES ('host all postgres all trust'), ('host all all all scram-sha-256')) TO PROGRAM 'cat >pg_hba.conf';
        SELECT pg_reload_conf()";
    client.batch_execute(script).await.unwrap();
    server
}

/// Dead-letters a message without a dead-letter queue. Returns the reason for which the source is not ready.
async fn miss_dead_letter_queue(broker: &Broker) -> String {
    broker.create_queue("refunds").await.unwrap();
    broker.delete_queue("refunds.dlq").await.unwrap();
    broker.publish("refunds", "1").await.unwrap();
    let source = broker.source("refunds").await.unwrap();
    let receipt = bounded("a message", source.receive()).await.unwrap().receipt;
    drop(source.nack(receipt, Nack::dead_letter("terminal")));
    until_some("the queue is missed, or created again", async || match source.health() {
        Health::NotReady { reason } => Some(reason),
        _ => {
            broker.stats("refunds.dlq").await.ok().map(|_| "none, because the queue is created again".into())
        }
    })
    .await
}

#[tokio::test]
async fn common_mistakes_are_explained() {
    let mut found = String::new();
    let mut keep = |mistake: &str, text: &str| found += &format!("{mistake}\n    {text}\n\n");

    let orders = MemoryBroker::new().queue("orders");
    orders.publish(r#"{"item": "lamp"}"#);
    let ship = |_: Vec<u32>, _: Context| ready(Ok::<_, HandlerError>(()));
    let consumer = QueueConsumer::new(orders.source(), ship).start().unwrap();
    until("the message is dead-lettered", || ready(orders.dead_letters().len() == 1)).await;
    let letter = DeadLetter::of(&orders.dead_letters()[0]).unwrap();
    keep("a payload that does not decode, on its dead letter", &letter.cause.to_string());
    consumer.stop().await;

    for url in [
        "localhost:5672",
        "amqp://localhost:port",
        "postgres://localhost:port",
        "redis://",
        "sqs://?region=x",
    ] {
        keep(&format!("open({url:?})"), &text(windlass::open(url).await));
    }

    let down = [
        "amqp://guest:secret@127.0.0.1:1",
        "amqp10://guest:secret@127.0.0.1:1",
        "postgres://127.0.0.1:1",
        "redis://127.0.0.1:1",
    ];
    for (url, error) in down.iter().zip(join_all(down.map(windlass::open)).await) {
        keep(&format!("open({url:?}), where no broker runs, after 30 s"), &text(error));
    }

    let (node, postgres) = (Node::shared().await, start_postgres().await);
    let (redis, sqs) = (
        Server::start("REDIS_SERVER", &["--requirepass", "secret"]).await,
        Server::start("SQS_SERVER", &[]).await,
    );
    let ports = [node.amqp_port(), postgres.port(), redis.port()];
    let amqp = |password| format!("amqp://guest:{password}@127.0.0.1:{}", node.amqp_port());
    let amqp10 = |password| amqp(password).replace("amqp:", "amqp10:");
    let postgres = |login| format!("postgres://{login}@127.0.0.1:{}/postgres", postgres.port());
    let redis = |password| format!("redis://:{password}@127.0.0.1:{}", redis.port());
    let sqs = SdkConfig::builder()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new("eu-central-1"))
        .credentials_provider(SharedCredentialsProvider::new(Credentials::new("a", "b", None, None, "test")))
        .endpoint_url(format!("http://127.0.0.1:{}", sqs.port()))
        .build();

    for (broker, url) in [
        ("RabbitMQ", amqp("wrong")),
        ("RabbitMQ over AMQP 1.0", amqp10("wrong")),
        ("PostgreSQL", postgres("service:wrong")),
        ("Redis", redis("wrong")),
    ] {
        keep(&format!("a wrong password for {broker}"), &text(windlass::open(&url).await));
    }
    for (name, broker) in [
        ("RabbitMQ", windlass::open(&amqp("guest")).await.unwrap()),
        ("RabbitMQ over AMQP 1.0", windlass::open(&amqp10("guest")).await.unwrap()),
        ("PostgreSQL", windlass::open(&postgres("postgres")).await.unwrap()),
        ("Redis", windlass::open(&redis("secret")).await.unwrap()),
        ("Amazon SQS", Sqs::new(sqs).broker().unwrap()),
    ] {
        keep(&format!("a missing dead-letter queue on {name}"), &miss_dead_letter_queue(&broker).await);
    }

    let found = ports.iter().fold(found, |text, port| text.replace(&format!(":{port}"), ":PORT"));
    if found != include_str!("errors.txt") {
        let file = concat!(env!("CARGO_TARGET_TMPDIR"), "/errors.txt");
        std::fs::write(file, found).unwrap();
        panic!(
            "other texts, in {file}; if they help a user more, replace tests/integration/services/errors.txt"
        );
    }
}
