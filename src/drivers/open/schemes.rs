//! Finds the driver for the scheme of a URL: a built-in one, or one that the program has registered.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};

use super::request::ConnectRequest;
use crate::broker::Broker;
use crate::error::{Error, ErrorKind, Result};
use crate::network::url::Url;

pub(super) type Connect = Arc<dyn Fn(ConnectRequest) -> BoxFuture<'static, Result<Broker>> + Send + Sync>;

/// Lets [`open`](crate::open) and [`Connector`](crate::Connector) reach your own driver, with URLs of this scheme.
///
/// The registration lasts until the process ends. Schemes ignore case. The URLs have the form
/// `scheme://user:password@host:port/path?name=value`, in which all parts after the scheme are optional.
///
/// `connect` opens one connection, and returns a broker from [`Broker::new`]. After a [transient](Error::is_transient)
/// error other than `NotFound`, it is called again until
/// [`startup_timeout_ms`](crate::connection::Settings::startup_timeout_ms) is over. Passwords are removed from its errors.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> windlass::Result<()> {
/// use windlass::memory::MemoryBroker;
///
/// // All code that opens `shared:` gets the same queues.
/// let memory = MemoryBroker::new();
/// windlass::register_scheme("shared", move |_| std::future::ready(Ok(memory.broker())))?;
///
/// windlass::open("shared:").await?.create_queue("orders").await?;
/// windlass::open("shared:").await?.publish("orders", "lamp").await?;
/// # Ok(())
/// # }
/// ```
///
/// The guide [writing a driver](crate::guide::reference::writing_a_driver#the-url) has an example with a login.
///
/// # Errors
///
/// `Invalid` if the scheme is malformed, built in, or already registered. A built-in scheme is refused even if its feature
/// is off.
pub fn register_scheme<F: Future<Output = Result<Broker>> + Send + 'static>(
    scheme: &str,
    connect: impl Fn(ConnectRequest) -> F + Send + Sync + 'static,
) -> Result<()> {
    let refuse = |text| Err(Error::new(ErrorKind::Invalid, "register scheme").with_message(text));
    let scheme = scheme.to_ascii_lowercase();
    if let Some(fault) = malformation(&scheme) {
        return refuse(format!(
            "{fault}; start with a letter, use only letters, digits, `+`, `-` and `.`, and omit `://`"
        ));
    }
    if feature(&scheme).is_some() {
        return refuse(format!(
            "the scheme `{scheme}` is built in, and cannot be replaced; choose another one"
        ));
    }
    match registered().entry(scheme) {
        Entry::Occupied(entry) => refuse(format!(
            "the scheme `{}` is already registered; register it only once, or choose another one",
            entry.key()
        )),
        Entry::Vacant(entry) => {
            entry.insert(Arc::new(move |request| Box::pin(connect(request))));
            Ok(())
        }
    }
}

/// Describes the fault of a scheme. Quotes only its start, because a URL with a password can end up here by mistake.
fn malformation(scheme: &str) -> Option<String> {
    let is_allowed =
        |index, c: char| c.is_ascii_alphabetic() || index > 0 && (c.is_ascii_digit() || "+-.".contains(c));
    match scheme.char_indices().find(|(index, c)| !is_allowed(*index, *c)) {
        Some((0, wrong)) => Some(format!("the scheme starts with {wrong:?}")),
        Some((index, wrong)) => Some(format!("the scheme has {wrong:?} after `{}`", &scheme[..index])),
        None => scheme.is_empty().then(|| "the scheme is empty".to_owned()),
    }
}

fn registered() -> MutexGuard<'static, BTreeMap<String, Connect>> {
    static REGISTERED: Mutex<BTreeMap<String, Connect>> = Mutex::new(BTreeMap::new());
    REGISTERED.lock()
}

/// Returns the function that the program has registered for a scheme. The error lists all schemes.
pub(super) fn find_registered(scheme: &str) -> Result<Connect> {
    let registered = registered();
    registered.get(scheme).cloned().ok_or_else(|| {
        let mut text =
            "unknown URL scheme; use `memory:`, `amqp://`, `amqp10://`, `postgres://`, `sqlite://`, \
             `redis://`, `bullmq://`, `kafka://`, `nats://` or `sqs:`"
                .to_owned();
        if !registered.is_empty() {
            let schemes: Vec<_> = registered.keys().map(|scheme| format!("`{scheme}://`")).collect();
            text += &format!(", or a registered scheme: {}", schemes.join(", "));
        }
        Error::new(ErrorKind::Invalid, "open").with_message(text)
    })
}

/// Returns the feature with the built-in driver for a scheme.
pub(super) fn feature(scheme: &str) -> Option<&'static str> {
    Some(match scheme {
        "memory" => "memory",
        "amqp" | "amqps" => "rabbitmq",
        "amqp10" | "amqps10" => "amqp10",
        "postgres" | "postgresql" => "postgres",
        "redis" | "rediss" | "valkey" | "valkeys" | "redis+sentinel" | "rediss+sentinel" => "redis",
        "bullmq" | "bullmqs" | "bullmq+sentinel" | "bullmqs+sentinel" => "bullmq",
        "kafka" => "kafka",
        "nats" | "tls" => "nats",
        "sqlite" => "sqlite",
        "sqs" => "sqs",
        _ => return None,
    })
}

/// Returns the virtual host as the driver reads it, or `None` if the URL is not for RabbitMQ.
pub(super) fn virtual_host(url: &Url) -> Option<&str> {
    let name = match feature(&url.scheme)? {
        "rabbitmq" => &url.path,
        "amqp10" => url.path.get(url.extra_slashes..).unwrap_or_default(),
        _ => return None,
    };
    Some(if name.is_empty() { "/" } else { name })
}
