//! Tests of the driver for Amazon SQS, on a private server. `SQS_SERVER` has its command.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod broker;
mod checks;
mod conformance;
mod connection;
mod copies;
mod credentials;
mod errors;
mod faults;
mod fifo;
mod gateway;
mod ledger;
mod messages;
mod mixed;
mod native;
mod on_call;
mod once;
mod permissions;
mod plain;
mod queues;
mod redrive_policy;
mod requests;
mod retry_limits;
mod stored;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_sdk_sqs::config::{Credentials, SharedCredentialsProvider};
use tokio::sync::OnceCell;
use windlass::source::Nack;
use windlass::sqs::Sqs;
use windlass::{Broker, Message, MessageSource, Result};
use windlass_integration as support;

use gateway::{Call, Gateway, Rule, error};
use support::{Server, receive, until};

/// Short, so that tests wait little, but long enough for a busy machine.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns the port of a server that all tests share.
async fn shared_server() -> u16 {
    static SERVER: OnceCell<Server> = OnceCell::const_new();
    SERVER.get_or_init(|| Server::start("SQS_SERVER", &[])).await.port()
}

impl Gateway {
    /// Starts a gateway in front of the shared server.
    async fn start(rule: impl FnMut(&Call) -> Rule + Send + 'static) -> Self {
        Self::before(shared_server().await, rule).await
    }

    async fn denying(is_denied: impl Fn(&Call) -> bool + Send + 'static) -> Self {
        let denial = || Rule::Reply(error(403, "AccessDeniedException"));
        Self::start(move |call| if is_denied(call) { denial() } else { Rule::Pass }).await
    }

    fn broker(&self) -> Broker {
        broker(self.port)
    }
}

/// Returns a configuration that reaches only this port.
fn config(port: u16) -> SdkConfig {
    let credentials = Credentials::new("test", "test", None, None, "test");
    SdkConfig::builder()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new("us-east-1"))
        .endpoint_url(format!("http://127.0.0.1:{port}"))
        .credentials_provider(SharedCredentialsProvider::new(credentials))
        .http_client(aws_smithy_http_client::Builder::new().build_http())
        .build()
}

fn broker(port: u16) -> Broker {
    Sqs::new(config(port)).visibility_timeout(VISIBILITY_TIMEOUT).broker().expect("there is a region")
}

/// Returns a URL that reaches only this port.
fn url(port: u16, parameters: &str) -> String {
    format!("sqs://test:hidden@us-east-1?endpoint=http://127.0.0.1:{port}&{parameters}")
}

/// Dead-letters one message with the cause `test`, and closes the source.
async fn dead_letter_next(source: Result<Arc<dyn MessageSource>>) -> Message {
    let source = source.unwrap();
    let delivery = receive(&source).await;
    source.nack(delivery.receipt, Nack::dead_letter("test")).await.unwrap();
    source.close().await.unwrap();
    delivery.message
}

/// Creates a queue with a new name. `name` has at most 60 characters.
async fn new_queue(broker: &Broker, name: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let queue = format!("{name}-{}", NEXT.fetch_add(1, Ordering::Relaxed));
    // A busy machine may hold up the server.
    until("the queue is created", async || broker.create_queue(&queue).await.is_ok()).await;
    queue
}
