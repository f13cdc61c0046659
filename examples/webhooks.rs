//! Delivers webhooks: at most 100 a second, 3 at once for each tenant, and none to a tenant during its `Retry-After`.
//!
//! The limits and the pauses live in the broker, so they hold for any number of replicas.
//!
//! Run it with `cargo run --package windlass-integration --example webhooks`.
//! `tests/integration/services/webhooks.rs` tests `serve` on a controlled clock.

#![allow(clippy::print_stdout)]

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use axum::routing::get;
use windlass::broker::SharedLimit;
use windlass::handler::WithState;
use windlass::source::Health;
use windlass::{Broker, ConsumerHandle, Context, HandlerError, Queue, QueueConsumer};

const SECOND: Duration = Duration::from_secs(1);

pub(crate) const WEBHOOKS: Queue<Webhook> = Queue::new("webhooks");

#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Webhook {
    pub(crate) url: String,
    pub(crate) body: String,
}

/// The status of a response, and its header `Retry-After`.
pub(crate) type Response = (u16, Option<Duration>);

/// Your HTTP client.
pub(crate) trait Client: Send + Sync + 'static {
    fn post(&self, webhook: &Webhook) -> impl Future<Output = std::io::Result<Response>> + Send;
}

/// The state that all calls share.
struct Sender<C> {
    broker: Broker,
    /// The rate of all tenants together.
    limit: SharedLimit,
    client: Arc<C>,
}

async fn deliver(
    sender: Arc<Sender<impl Client>>,
    webhook: Webhook,
    context: Context,
) -> Result<(), HandlerError> {
    // The pause is that of a limit with the tenant's name, so it holds up no other tenant.
    let tenant = context.message().key().unwrap_or_default();
    let own_limit = sender.broker.shared_limit(&format!("webhooks/{tenant}"), 100, SECOND).await?;
    if let Some(left) = own_limit.paused_for().await? {
        return Err(HandlerError::later(left)); // uses no attempt
    }
    // On the consumer, this limit would also count the messages that were just postponed.
    sender.limit.acquire().await?;

    let (status, retry_after) = sender.client.post(&webhook).await?;
    context.set_field("status", status);
    match (status, retry_after) {
        (200..300, _) => Ok(()),
        (429 | 503, Some(delay)) => Err(HandlerError::later(own_limit.pause(delay).await?)),
        (404 | 410, _) => Err(HandlerError::terminal("the receiver is gone")),
        _ => Err(HandlerError::failed(format!("status {status}"))),
    }
}

/// Starts the consumer. Returns it with the routes of the service.
pub(crate) async fn serve(
    broker: &Broker,
    client: Arc<impl Client>,
) -> anyhow::Result<(ConsumerHandle, axum::Router)> {
    broker.create_keyed_queue(WEBHOOKS.name(), 3).await?;
    let limit = broker.shared_limit("webhooks", 100, SECOND).await?;
    let sender = Arc::new(Sender { broker: broker.clone(), limit, client });
    let consumer = QueueConsumer::open(broker, &WEBHOOKS, WithState::new(sender, deliver))
        .await?
        .max_concurrent(32)
        .timeout(Duration::from_secs(10))
        .on_event(|event| println!("{event}"))
        .start()?;
    let watched = consumer.clone();
    let health = async move || match watched.health() {
        Health::Ready => StatusCode::OK,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    Ok((consumer, axum::Router::new().route("/health", get(health))))
}

/// A client that prints webhooks instead of sending them.
struct Printer;

impl Client for Printer {
    async fn post(&self, webhook: &Webhook) -> std::io::Result<Response> {
        println!("POST {} {}", webhook.url, webhook.body);
        Ok((204, None))
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_env_filter("info,lapin=off").with_writer(std::io::stderr).init();
    let broker = windlass::open(&std::env::var("BROKER_URL").unwrap_or_else(|_| "memory:".into())).await?;
    let (consumer, routes) = serve(&broker, Arc::new(Printer)).await?;
    let webhook = Webhook { url: "https://acme.example/hooks".into(), body: "paid".into() };
    broker.publish(WEBHOOKS.name(), WEBHOOKS.message(&webhook)?.with_key("acme")).await?;

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    println!("See http://{}/health, and press Ctrl-C to stop.", listener.local_addr()?);
    tokio::select! {
        ended = windlass::run([consumer]) => drop(ended?),
        served = axum::serve(listener, routes) => served?,
    }
    Ok(broker.close().await?)
}
