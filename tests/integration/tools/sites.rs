//! A server of each kind, with a connection and the program for it.

use futures::TryStreamExt;
use futures::future::try_join_all;
use serde_json::Value;
use windlass::admin::Admin;
use windlass::connection::Settings;
use windlass::source::{Cause, Nack};
use windlass::{Broker, Connector, Message};

use crate::program::Program;
use crate::support::rabbit::Node;
use crate::support::sqlite::File;
use crate::support::{Server, bounded, redis, until_some};

/// Creates a test on each broker for each of these cases, which take a [`Site`].
macro_rules! on_each_broker {
    ($($case:ident),+ $(,)?) => {
        $(mod $case {
            crate::sites::on_each_broker!(@ $case: rabbitmq, amqp10, postgres, sqlite, redis, bullmq, nats, sqs);
            crate::sites::on_each_broker!(@ $case: kafka);
        })+
    };
    (@ $case:ident: $($broker:ident),+) => {
        $(#[tokio::test(flavor = "multi_thread")]
        async fn $broker() {
            Box::pin(super::$case(crate::sites::Site::$broker().await)).await;
        })+
    };
}
pub(crate) use on_each_broker;

/// Like [`on_each_broker`], for the cases of a tool. `tests/run` leaves `other_brokers` to `tests/run long tools`.
macro_rules! tool_on_each_broker {
    ($($case:ident),+ $(,)?) => {
        $(mod $case {
            crate::sites::on_each_broker!(@ $case: rabbitmq, postgres, sqlite);

            // The tests in `other_brokers` find their case in this module.
            use super::$case;

            mod other_brokers {
                crate::sites::on_each_broker!(@ $case: amqp10, redis, bullmq, nats, sqs, kafka);
            }
        })+
    };
}
pub(crate) use tool_on_each_broker;

pub(crate) struct Site {
    pub(crate) url: String,
    pub(crate) broker: Broker,
    pub(crate) program: Program,
    /// `None` for a server that the tests share, and for SQLite.
    pub(crate) server: Option<Server>,
}

impl Site {
    async fn at(url: String, server: Option<Server>) -> Self {
        let broker = until_some("the server is ready", async || windlass::open(&url).await.ok()).await;
        Self { program: Program::new(&url), url, broker, server }
    }

    pub(crate) async fn rabbitmq() -> Self {
        Self::on_node("amqp").await
    }

    pub(crate) async fn amqp10() -> Self {
        Self::on_node("amqp10").await
    }

    /// Uses a new virtual host.
    async fn on_node(scheme: &str) -> Self {
        let (node, vhost) = (Node::shared().await, uuid::Uuid::new_v4().to_string());
        node.add_vhost(&vhost).await;
        let site =
            Self::at(format!("{scheme}://guest:guest@127.0.0.1:{}/{vhost}", node.amqp_port()), None).await;
        let program = site.program.with("WINDLASS_ADMIN_URL", &node.management().url());
        Self {
            program: program.with("WINDLASS_ADMIN_USER", "guest").with("WINDLASS_ADMIN_PASSWORD", "guest"),
            ..site
        }
    }

    pub(crate) async fn postgres() -> Self {
        let server = Server::start("POSTGRES_SERVER", &["-c", "fsync=off", "-c", "datestyle=SQL,DMY"]).await;
        Self::at(format!("postgres://postgres@127.0.0.1:{}/postgres", server.port()), Some(server)).await
    }

    pub(crate) async fn sqlite() -> Self {
        Self::at(File::of_thread().url() + "?mode=rwc", None).await
    }

    pub(crate) async fn redis() -> Self {
        let server = redis::start(&[]).await;
        Self::at(redis::url(&server), Some(server)).await
    }

    pub(crate) async fn bullmq() -> Self {
        let server = redis::start(&[]).await;
        Self::at(format!("bullmq://127.0.0.1:{}", server.port()), Some(server)).await
    }

    pub(crate) async fn nats() -> Self {
        let server = Server::start("NATS_SERVER", &[]).await;
        Self::at(format!("nats://127.0.0.1:{}", server.port()), Some(server)).await
    }

    pub(crate) async fn sqs() -> Self {
        let server = Server::start("SQS_SERVER", &[]).await;
        let url = format!(
            "sqs://test:hidden@us-east-1?endpoint=http://127.0.0.1:{}&long_polls=false",
            server.port()
        );
        Self::at(url, Some(server)).await
    }

    pub(crate) async fn kafka() -> Self {
        Self::at(crate::support::kafka::Kafka::shared().await.url("on-call"), None).await
    }

    /// Returns the feature of the driver.
    pub(crate) fn name(&self) -> &str {
        match self.url.split(':').next().unwrap() {
            "amqp" => "rabbitmq",
            scheme => scheme,
        }
    }

    /// Connects like the CLI: on RabbitMQ, with the management API. On Kafka, its consumers have a group of their own.
    pub(crate) async fn on_call(&self) -> Broker {
        let mut connector = Connector::new(Settings::new(self.url.replace("on-call", "situations")));
        if self.broker.system() == "rabbitmq" {
            connector = connector.management_api(Admin::new(
                Node::shared().await.management().url(),
                "guest",
                "guest",
            ));
        }
        connector.connect().await.unwrap()
    }

    pub(crate) async fn status_until(
        &self,
        queue: &str,
        what: &str,
        is_met: impl Fn(&Value) -> bool,
    ) -> Value {
        let ask =
            async || Some(self.program.json(&format!("status {queue}")).await[0].take()).filter(&is_met);
        until_some(what, ask).await
    }

    pub(crate) async fn fill(&self, queue: &str, messages: impl IntoIterator<Item = Message>) {
        self.broker.create_queue(queue).await.unwrap();
        bounded("the messages are published", self.broker.publish_all(queue, messages).try_collect::<()>())
            .await
            .unwrap();
    }

    /// Creates a queue, and dead-letters each message with the cause that the function returns for it.
    pub(crate) async fn fail(&self, queue: &str, messages: Vec<Message>, cause: impl Fn(&Message) -> Cause) {
        let mut left = messages.len();
        self.fill(queue, messages).await;
        let source = self.broker.source(queue).await.unwrap();
        while left > 0 {
            let batch = bounded("messages arrive", source.receive_batch(left.min(500))).await.unwrap();
            left -= batch.len();
            let nacks = batch
                .into_iter()
                .map(|delivery| source.nack(delivery.receipt, Nack::dead_letter(cause(&delivery.message))));
            try_join_all(nacks).await.unwrap();
        }
        source.close().await.unwrap();
    }

    /// Waits until `status` shows these numbers of ready messages and dead letters.
    pub(crate) async fn expect_counts(&self, queue: &str, ready: u64, dead_letters: u64) {
        until_some(&format!("{queue} has {ready} messages and {dead_letters} dead letters"), async || {
            let status = &self.program.json(&format!("status {queue}")).await[0];
            // Kafka counts redriven messages as delayed ones.
            let found = status["ready"].as_u64()? + status["delayed"].as_u64().unwrap_or(0);
            (found == ready && status["dead_letters"] == dead_letters).then_some(())
        })
        .await;
    }
}

/// Returns messages whose ids are their numbers.
pub(crate) fn numbered(count: u64) -> Vec<Message> {
    (0..count)
        .map(|number| Message::new(format!(r#"{{"number": {number}}}"#)).with_id(number.to_string()))
        .collect()
}
