use crate::broker::Broker;
use crate::drivers::memory::MemoryBroker;
use crate::error::{Error, ErrorKind, Result};

/// Connects to the broker of this URL. Tries for up to 30 s while the broker does not answer.
///
/// ```no_run
/// # async fn connect() -> windlass::Result<()> {
/// let broker = windlass::open("amqp://user:password@host/virtual-host").await?;
/// # Ok(())
/// # }
/// ```
///
/// | URL | broker | feature and module |
/// |---|---|---|
/// | `memory:` | a new, empty broker in this process | [`memory`](crate::memory), always on |
/// | `amqp://`, `amqps://` | RabbitMQ | `rabbitmq` |
/// | `amqp10://`, `amqps10://` | RabbitMQ 4.3 and later, over AMQP 1.0 | `amqp10` |
/// | `postgres://`, `postgresql://` | PostgreSQL | `postgres` |
/// | `redis://`, `rediss://` | Redis | `redis` |
/// | `sqs:`, `sqs://region` | Amazon SQS, which connects at the first use | `sqs` |
///
/// # Errors
///
/// `Invalid` for an unknown URL, and the errors of the broker. No error contains the password.
pub async fn open(url: &str) -> Result<Broker> {
    match url.split_once(':') {
        Some(("memory", "")) => Ok(MemoryBroker::new().broker()),
        #[cfg(feature = "rabbitmq")]
        Some(("amqp" | "amqps", _)) => {
            crate::drivers::rabbitmq::RabbitMq::new(crate::drivers::rabbitmq::Config::from_uri(url)?)
                .connect()
                .await
        }
        #[cfg(feature = "amqp10")]
        Some(("amqp10" | "amqps10", _)) => crate::drivers::amqp10::connect(url).await,
        #[cfg(feature = "postgres")]
        Some(("postgres" | "postgresql", _)) => {
            crate::drivers::postgres::Postgres::from_url(url)?.connect().await
        }
        #[cfg(feature = "redis")]
        Some(("redis" | "rediss", _)) => crate::drivers::redis::Redis::new(url).connect().await,
        #[cfg(feature = "sqs")]
        Some(("sqs", _)) => Box::pin(crate::drivers::sqs::open(url)).await,
        _ => Err(Error::new(ErrorKind::Invalid, "open").with_message(explain(url))),
    }
}

/// Returns the reason why this program cannot open the URL.
fn explain(url: &str) -> String {
    let (scheme, rest) = url.split_once(':').unwrap_or_default();
    let feature = match scheme {
        "amqp" | "amqps" => "rabbitmq",
        "amqp10" | "amqps10" => "amqp10",
        "postgres" | "postgresql" => "postgres",
        "redis" | "rediss" => "redis",
        "sqs" => "sqs",
        _ => {
            return "unknown URL; use `memory:`, `amqp://`, `amqp10://`, `postgres://`, `redis://` or `sqs:`"
                .into();
        }
    };
    let slashes = if rest.starts_with("//") { "//" } else { "" };
    format!("this program cannot open `{scheme}:{slashes}` URLs; turn on the feature `{feature}` of windlass")
}
