use std::error::Error as StdError;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use redis::aio::MultiplexedConnection;
use redis::cluster::{ClusterClient, ClusterClientBuilder};
use redis::cluster_async::ClusterConnection;
use redis::{
    AsyncConnectionConfig, Cmd, ConnectionAddr, ErrorKind as RedisKind, FromRedisValue, IntoConnectionInfo,
    ProtocolVersion, PushInfo, PushKind, RedisError, RedisResult, TlsCertificates,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::error::{Error, ErrorKind};

/// The time limit for connecting, and for each answer.
const LIMIT: Duration = Duration::from_secs(5);

/// The number of messages that are published at once. The others wait without a time limit, so that a burst does not
/// exceed it.
const MAX_PUBLISHES: usize = 32;

/// Connects to one server, or to all servers of a cluster.
#[derive(Clone)]
pub(super) enum Client {
    Server(Box<redis::Client>),
    Cluster(Box<ClusterClient>),
}

impl Client {
    pub(super) fn server(url: &str, certificates: Option<TlsCertificates>) -> RedisResult<Self> {
        let info = url.into_connection_info()?;
        // Only this version of the protocol reports lost connections to `set_push_sender`.
        let settings = info.redis_settings().clone().set_protocol(ProtocolVersion::RESP3);
        let info = info.set_redis_settings(settings);
        let client = match certificates {
            Some(certificates) => redis::Client::build_with_tls(info, certificates),
            None => redis::Client::open(info),
        };
        client.map(|client| Self::Server(Box::new(client)))
    }

    /// `nodes` is the answer to `CLUSTER NODES`.
    pub(super) fn cluster(
        url: &str,
        nodes: &str,
        certificates: Option<TlsCertificates>,
    ) -> RedisResult<Self> {
        let named = url.into_connection_info()?;
        // A line starts with an id and an address, such as `10.0.0.1:6379@16379`.
        let node = |line: &str| {
            let (host, port) = line.split([' ', '@']).nth(1)?.rsplit_once(':')?;
            let (host, port) = (Some(host.to_owned()).filter(|host| !host.is_empty())?, port.parse().ok()?);
            let address = match named.addr().clone() {
                ConnectionAddr::TcpTls { insecure, tls_params, .. } => {
                    ConnectionAddr::TcpTls { host, port, insecure, tls_params }
                }
                _ => ConnectionAddr::Tcp(host, port),
            };
            Some(named.clone().set_addr(address))
        };
        let nodes = std::iter::once(named.clone()).chain(nodes.lines().filter_map(node));
        let mut client = ClusterClientBuilder::new(nodes).connection_timeout(LIMIT).response_timeout(LIMIT);
        if let Some(certificates) = certificates {
            client = client.certs(certificates);
        }
        client.build().map(|client| Self::Cluster(Box::new(client)))
    }

    async fn connect(self) -> RedisResult<Link> {
        let lost = CancellationToken::new();
        let redis = match self {
            Self::Server(client) => {
                let lost = lost.clone();
                let config = AsyncConnectionConfig::new()
                    .set_connection_timeout(Some(LIMIT))
                    .set_response_timeout(Some(LIMIT))
                    .set_push_sender(move |push: PushInfo| {
                        if push.kind == PushKind::Disconnection {
                            lost.cancel();
                        }
                        Ok::<_, ()>(())
                    });
                Redis::Server(client.get_multiplexed_async_connection_with_config(&config).await?)
            }
            Self::Cluster(client) => Redis::Cluster(client.get_async_connection().await?),
        };
        Ok(Link { redis, lost, publishes: Arc::new(Semaphore::new(MAX_PUBLISHES)) })
    }
}

#[derive(Clone)]
enum Redis {
    Server(MultiplexedConnection),
    Cluster(ClusterConnection),
}

/// An open connection. Dropping its last clone closes it.
#[derive(Clone)]
pub(super) struct Link {
    redis: Redis,
    lost: CancellationToken,
    /// Has a permit for each message that may be published now.
    publishes: Arc<Semaphore>,
}

type Connecting = Shared<BoxFuture<'static, RedisResult<Link>>>;

/// A connection that opens when it is needed, and again after it was lost.
pub(super) struct Connection {
    client: Client,
    /// All callers share one attempt to connect.
    current: Mutex<Option<Connecting>>,
}

impl Connection {
    pub(super) fn new(client: Client) -> Self {
        Self { client, current: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Connecting>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Connects if necessary.
    pub(super) async fn open(&self) -> RedisResult<Link> {
        let connecting = {
            let mut current = self.lock();
            let is_usable = |connecting: &Connecting| match connecting.peek() {
                Some(Ok(link)) => !link.lost.is_cancelled(),
                Some(Err(_)) => false,
                None => true,
            };
            match current.as_ref().filter(|connecting| is_usable(connecting)) {
                Some(connecting) => connecting.clone(),
                None => {
                    // A task, because all callers may be dropped, and the time limit would end before the next one.
                    let task = AbortOnDropHandle::new(tokio::spawn(self.client.clone().connect()));
                    let connecting = async { task.await.map_err(io::Error::other)? };
                    current.insert(connecting.boxed().shared()).clone()
                }
            }
        };
        connecting.await
    }

    /// Connects if necessary, and waits until another message may be published.
    pub(super) async fn permit(&self) -> RedisResult<OwnedSemaphorePermit> {
        loop {
            let Link { lost, publishes, .. } = self.open().await?;
            if let Some(Ok(permit)) = lost.run_until_cancelled(publishes.acquire_owned()).await {
                return Ok(permit);
            }
        }
    }

    pub(super) async fn run<T: FromRedisValue>(&self, command: &Cmd) -> RedisResult<T> {
        let Link { mut redis, lost, .. } = self.open().await?;
        let result = match &mut redis {
            Redis::Server(redis) => command.query_async(redis).await,
            Redis::Cluster(redis) => command.query_async(redis).await,
        };
        if result.as_ref().is_err_and(|error| error.is_io_error() || is_read_only(error)) {
            lost.cancel();
        }
        result
    }

    /// Returns true if the client may send a command again after a lost connection.
    pub(super) fn repeats(&self) -> bool {
        matches!(self.client, Client::Cluster(_))
    }

    pub(super) fn close(&self) {
        *self.lock() = None;
    }
}

/// Maps an error of the client to its kind.
pub(super) fn classify(operation: &'static str, error: RedisError) -> Error {
    let kind = match (error.kind(), error.code()) {
        _ if error.is_timeout() => ErrorKind::Timeout,
        (RedisKind::Io | RedisKind::ClusterConnectionNotFound, _) => ErrorKind::Disconnected,
        (RedisKind::InvalidClientConfig | RedisKind::RESP3NotSupported, _) => ErrorKind::Invalid,
        (RedisKind::AuthenticationFailed, _) | (_, Some("WRONGPASS" | "NOAUTH")) => ErrorKind::Unauthorized,
        (_, Some("NOGROUP")) => ErrorKind::NotFound,
        _ if error.detail() == Some("no such key") => ErrorKind::NotFound,
        // The server starts, runs a slow script, or is a replica.
        (_, Some("LOADING" | "BUSY" | "MASTERDOWN")) => ErrorKind::Disconnected,
        _ if is_read_only(&error) => ErrorKind::Disconnected,
        // A replica is missing, or the disk is full. The engine repeats settlements after this kind.
        _ if operation == "settle" && (has_code(&error, "NOREPLICAS") || has_code(&error, "MISCONF")) => {
            ErrorKind::Disconnected
        }
        _ if error.to_string().contains("refused to switch database") => ErrorKind::Invalid,
        (_, Some(_)) => ErrorKind::Refused,
        _ => ErrorKind::Other,
    };
    // Errors must not name the user.
    match error.to_string().split_once(" has no permissions ") {
        Some((_, rest)) => {
            let text = format!("the user has no permissions {rest}");
            Error::new(kind, operation).with_message(text).with_transient(false)
        }
        None => {
            let transient = kind.is_transient() && !is_tls(&error);
            let text = "write `redis://[user:password@]host[:port][/database]`";
            let classified = Error::new(kind, operation).with_transient(transient);
            match error.kind() {
                RedisKind::InvalidClientConfig => classified.with_message(text).with_source(error),
                _ => classified.with_source(error),
            }
        }
    }
}

/// Returns true if the server has become a replica. Its name may now lead to the new primary.
fn is_read_only(error: &RedisError) -> bool {
    has_code(error, "READONLY")
}

fn has_code(error: &RedisError, code: &str) -> bool {
    // Redis 6.2 reports the errors of commands in scripts with the code `ERR`, and their own code as `-READONLY`.
    let in_script = |detail: &str| detail.split(' ').any(|word| word.trim_start_matches('-') == code);
    error.code() == Some(code) || error.detail().is_some_and(in_script)
}

/// Returns true if the connection cannot be encrypted, for example because of an unknown certificate.
fn is_tls(error: &RedisError) -> bool {
    let source = error.source().and_then(|source| source.downcast_ref::<Arc<dyn StdError + Send + Sync>>());
    let source = source.and_then(|source| source.downcast_ref::<io::Error>()).and_then(io::Error::get_ref);
    source.is_some_and(|source| source.is::<rustls::Error>())
}

#[test]
fn the_code_of_an_error_in_a_script_of_redis_6_is_found() {
    let answer = b"-ERR Error running script (call to f_1): @user_script:47: @user_script: 47: -READONLY You can't write \
                   against a read only replica.\r\n";
    let error = redis::parse_redis_value(answer).and_then(redis::Value::extract_error).unwrap_err();
    assert!(is_read_only(&error), "{error}");
    assert_eq!(classify("settle", error).kind(), ErrorKind::Disconnected);
}
