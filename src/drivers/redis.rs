//! Redis Streams, on one server, behind Sentinels or in a cluster. Needs Redis 6.2 or later, or Valkey.
//!
//! ```no_run
//! # async fn connect() -> windlass::Result<()> {
//! let broker = windlass::open("redis://user:password@localhost:6379/0").await?;
//! # Ok(())
//! # }
//! ```
//!
//! Retries, requeued messages and dead letters are moved in one atomic step. A requeued message goes to the end of its
//! queue. If a process dies, its unsettled messages are delivered again when their lease ends.
//!
//! # Connecting
//!
//! | URL | connects to |
//! |---|---|
//! | `redis://user:password@host:6379/0`, or `valkey://` | a server, or its whole cluster |
//! | `redis://host-1,host-2` | the first of these servers that is a primary |
//! | `redis+sentinel://user:password@sentinel-1,sentinel-2:26379/service/0` | the primary that the Sentinels name |
//! | `rediss://`, `valkeys://`, `rediss+sentinel://` | the same, encrypted |
//! | `redis://%2Frun%2Fredis.sock` | a Unix socket |
//!
//! The [settings](crate::connection::Settings) of all brokers apply to each server and Sentinel. With Sentinels, the
//! setting `database` replaces the whole path, such as `service/0`. Publishing may take 5 s by default.
//!
//! | parameter | meaning |
//! |---|---|
//! | `db`, `database` | the database behind Sentinels, if the path has none; otherwise ignored with a warning, so use the path |
//! | `username` or `user`, `password` or `pass` | the login, if there is none before the host |
//! | `sentinel_username`, `sentinel_password` | the login of the Sentinels; default: that of the servers, if they ask for one |
//! | `ssl=true`, `ssl_cert_reqs=required` | `tls=true` |
//! | `ssl_ca_certs`, `ssl_certfile`, `ssl_keyfile` | `tls_ca_file`, `tls_certificate_file`, `tls_key_file` |
//! | `ssl_check_hostname=false` | `tls_verify=ca`, if there is a file with authorities |
//! | `ssl_cert_reqs=none`, `skip_verify=true`, `#insecure` | `tls_verify=none`, if the connection is encrypted |
//!
//! Parameters that tune other clients are ignored, such as `protocol` and `socket_timeout`. Unknown ones cause a warning,
//! or an error if they ask for encryption that the URL does not turn on.
//!
//! # Existing streams
//!
//! Any stream is a queue. A source joins the consumer group `windlass`, or the one in its options:
//!
//! ```no_run
//! # async fn open(broker: windlass::Broker) -> windlass::Result<()> {
//! use windlass::source::{Body, SourceOptions};
//!
//! let options = SourceOptions::default().with_group("billing").with_body(Body::Field("payload".into()));
//! let source = broker.source_with("orders", &options).await?;
//! # Ok(())
//! # }
//! ```
//!
//! A missing group is created, and starts with the oldest entry. To skip the past, run `XGROUP CREATE orders billing $`
//! first. An existing group continues at its position. Entries that its other clients leave pending for longer than the
//! lease are taken over, so choose a lease above their longest work.
//!
//! Other groups see each entry once. Retries, requeued and redriven messages reach only the windlass sources of their
//! group. `stats` and `browse` describe one group, and change nothing.
//!
//! ## Deleting entries
//!
//! | stream | an acked entry |
//! |---|---|
//! | created by `create_queue`, with one group | is deleted at once, and retries are added to the stream itself |
//! | created by `create_queue`, with several groups | is trimmed by a running source, once all groups have acked all entries up to it |
//! | created by another program | stays; that program trims the stream |
//!
//! A publisher can start first. So `create_queue` takes over an existing stream if it has no group, unless its oldest
//! entry lacks the field `body`. Opening a source takes over no stream.
//!
//! `SET {orders}.trim no` keeps the entries of any stream, for readers with `XREAD` or groups that join later. `yes` lets
//! windlass delete them. Without this key, a stream that has the group `windlass` counts as created by `create_queue`.
//! So do not create that group by hand. If only other groups read such a queue, open their sources, and then run
//! `XGROUP DESTROY orders windlass`.
//!
//! Trimming by another program also deletes unread entries. A message in flight is still retried or dead-lettered, from
//! the copy in its process.
//!
//! ## Fields
//!
//! | [`Body`](crate::source::Body) | entry | body |
//! |---|---|---|
//! | `Standard` | `XADD orders * body lamp tenant acme` | `lamp` |
//! | `Field("payload")` | `XADD orders * payload lamp tenant acme` | `lamp` |
//! | `AllFields` | `XADD orders * item lamp n 7` | `{"item":"lamp","n":"7"}` |
//!
//! The other fields are headers, and with `AllFields` all are. They are text, or bytes if they are not UTF-8. An entry
//! without the field has an empty body, and the first one causes a warning. If such messages were dead-lettered, set the
//! option and redrive them. `publish` always writes the standard fields, which a source with `Field` reads, too.
//!
//! ## Dead letters
//!
//! The group `windlass` uses the queue `orders.dlq`, and the group `billing` uses `orders.dlq@billing`. Both are created
//! with their group. The option `dead_letter_queue` names any existing stream instead. If groups share it, they list
//! and purge each other's dead letters, and a redrive returns each to its own group.
//!
//! # Idle sources
//!
//! An idle source costs 0.6 commands per second, or 0.8 while delayed messages wait. These counts include the commands
//! in scripts. The source blocks in `XREAD` on a second connection, and checks its queue every 5 s.
//!
//! | event | an idle source reacts |
//! |---|---|
//! | a new entry, from any client | at once |
//! | the end of a delay | at once, even if the process that has set the delay has stopped |
//! | the end of a lease | within about a second |
//! | a closed connection, or a failover that a Sentinel reports | at once |
//! | a deleted queue or group, or acks that allow trimming | within 5 s |
//! | a silent server | within 15 s |
//! | a change of `{orders}.trim` | within 5 minutes |
//!
//! Idle sources learn of a new delayed message from a signal. Version 0.1.0 writes no signal, and neither does a user without
//! `+xadd`. Their delayed messages are found within 5 s, so a shorter delay can end late.
//!
//! While its group has messages in flight, a source also fetches when a lease may have ended. With more than 32 of them,
//! it fetches once a second. Without `+xread`, it fetches every 100 ms. Each connection also asks a Sentinel for the
//! primary twice a second, if the URL names Sentinels.
//!
//! # Permissions
//!
//! | task | access rules for the queue `orders` |
//! |---|---|
//! | all tasks | `~orders ~{orders}.*` |
//! | publish | `+xadd` |
//! | delay a message with `publish_after` | `+eval +exists +time +zadd` |
//! | consume | `+eval +time +exists +get +set +del +xack +xadd +xclaim +xdel +xgroup\|create +xinfo +xpending +xrange +xread +xreadgroup +xtrim +zadd +zrangebyscore +zrem` |
//! | inspect: count, browse, list dead letters | `+eval +time +exists +get +xinfo +xlen +xpending +xrange +zcard +zcount +zrangebyscore` |
//! | list queues | `+scan +xinfo` |
//! | redrive and purge dead letters | those to consume and to inspect |
//! | create and delete queues | `+eval +exists +get +set +unlink +xgroup\|create +xinfo +xrange` |
//! | cluster, in addition | `+asking +cluster\|nodes +eval +get +set` |
//!
//! For punctual delays under 5 s, `publish_after` also needs `+xadd`. With `+xrange +zrangebyscore`, it writes fewer
//! signals. With `+pexpire`, the signals of publishers and consumers expire after 10 s. Otherwise, the last signal stays
//! until the queue has no delayed message.
//!
//! A chosen dead-letter queue needs the same rules for its keys. A database other than 0 needs `+select`. A user of a
//! Sentinel needs `+sentinel|get-master-addr-by-name`. The stream of another program needs no `+xtrim`. With `+evalsha`, a
//! connection sends each frequent script only once, which saves several KB for each fetch.
//!
//! `create_queue` also works with `+xgroup|create` alone, but then takes over any existing stream. Counting a queue with
//! one group needs only `+eval +time +xinfo +xlen +zcard +zcount`, unless `{orders}.trim` exists.
//!
//! Opening a source fails with the names of the missing rules. It only logs them if the queue has one group, and
//! receiving and acking work without them.
//!
//! # Limits
//!
//! - Set `appendonly yes`. By default, Redis only saves its data every few minutes, and a crash loses all later
//!   changes. The setting `appendfsync` decides how much a power failure can cost.
//! - Set `maxmemory-policy noeviction`. With a policy that starts with `allkeys`, Redis may delete whole queues.
//!   Connecting logs a warning for both settings, if the user has `+info`.
//! - A failover can lose the latest messages, whatever the settings are, because replicas are always a little behind.
//! - If the server loses its data, sources resume when the stream exists again. Unless a running source was its only
//!   group, or `create_queue` runs first, a stream that `XADD` creates then counts as another program's.
//! - A broker pipelines up to 4,096 concurrent publishes, or 2 MiB of them. Large messages can take up to 8 MiB.
//! - In a cluster, a name can have braces only around a hash tag. The other keys of `{shop}:orders` start with that name.
//!   A dead letter for a queue in another slot is copied and then acked, so a crash can leave a duplicate.
//! - If acked entries stay, `stats` counts up to 100 unread ones, and then reports the `lag` of the group. If the server
//!   does not know it, `stats` counts up to 100,000.
//! - A requeued entry keeps at most 3,500 fields. Of several fields with one name, only the last is read.
//!
//! # Stored format
//!
//! Any Redis client can publish to a queue. Only the field `body` is required:
//!
//! ```text
//! XADD orders * body '{"item": "lamp"}' id order-7 properties '{"headers": {"tenant": "acme"}}'
//! ```
//!
//! Without the field `id`, or with its body in other fields, a message gets the id of this stream entry. It keeps the id
//! when it is retried. [`json`](crate::engine::json) describes `properties`.
//!
//! | key | holds |
//! |---|---|
//! | `orders` | the stream of the queue `orders` |
//! | `{orders}.delayed` | its messages that wait for a delay |
//! | `{orders}.delayed.signal` | a stream with the latest signal for idle sources |
//! | `{orders}.dlq`, `{orders}.dlq@billing` | the streams of its dead-letter queues |
//! | `{orders}.retries@billing`, `{orders}.delayed@billing` | the ready and the delayed retries of a group, if others read the stream |
//! | `{orders}.trim` | `yes` if windlass deletes acked entries, or `no` |
//!
//! Never trim the streams with braces. If `{orders}.dlq` does not exist, the name `orders.dlq` also finds a stream with
//! exactly that key.

mod backend;
mod driver;
mod idle;
mod keys;
mod listing;
mod message;
mod publisher;
mod queue;
mod scripts;

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use crate::broker::Broker;
use crate::connection::{Settings, Tls};
use crate::drivers::common::endpoint::Endpoint;
use crate::drivers::common::redis::options::{DEFAULT_LEASE, Forms, Options};
use crate::drivers::common::tls::Trust;
use crate::drivers::common::url::{Dialect, split_scheme};
use crate::error::Result;

const LOG: &str = "windlass::redis";

const FORMS: Forms = Forms {
    plain: "write `redis://[user:password@]host[:port][/database]`",
    sentinel: "write `redis+sentinel://[user:password@]host[:port],…/service[/database]`",
    encrypted: "rediss",
    page: "windlass::redis",
};

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    backend::connect(Options::new(endpoint, Trust::FileAndSystem, FORMS)?).await
}

/// The options of a connection to Redis. [`Connector`](crate::Connector) has those that all brokers share.
#[must_use]
pub struct Redis {
    url: String,
    lease: Option<Duration>,
    ca_file: Option<PathBuf>,
}

impl Redis {
    /// Uses the server at `redis://[user:password@]host[:port][/database]`. `rediss://` encrypts the connection.
    ///
    /// In a cluster, one of its servers is enough. Takes all URLs of the [module](self), and
    /// `unix:///run/redis.sock?db=0&user=name&pass=password`.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), lease: None, ca_file: None }
    }

    /// Sets the time after which an unsettled message is delivered again. Default: 30 s. At least 1 s.
    ///
    /// A consumer renews the lease while its handler runs. Consumers of one queue can have different leases.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = Some(lease);
        self
    }

    /// Trusts the certificate authorities in this PEM file, instead of those of the system. Encrypts the connection.
    pub fn ca_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(file.into());
        self
    }

    /// Connects. Tries for up to 30 s while the server does not answer. Later, lost connections are opened again when
    /// they are needed.
    ///
    /// # Errors
    ///
    /// `Invalid` for a wrong option and `Unauthorized` for a wrong login, at once. `Disconnected` or `Timeout` after
    /// 30 s, or `Disconnected` at once if the connection cannot be encrypted.
    pub async fn connect(self) -> Result<Broker> {
        let url = match self.url.split_once('?') {
            // The parameters of a socket are encoded like a form.
            Some((start, query)) if split_scheme(start).0.ends_with("unix") => {
                format!("{start}?{}", query.replace('+', "%20"))
            }
            _ => self.url,
        };
        let trust = if self.ca_file.is_some() { Trust::FileOnly } else { Trust::FileAndSystem };
        let tls = self.ca_file.map(|file| Tls { ca_file: Some(file), ..Tls::default() });
        let mut endpoint = Endpoint::new(Settings { tls, ..Settings::new(url) }, Dialect::STANDARD)?;
        endpoint.lease = self.lease.or(endpoint.lease);
        let clarity = endpoint.url.clarity;
        let connecting = async { backend::connect(Options::new(endpoint, trust, FORMS)?).await };
        Box::pin(connecting).await.map_err(|error| clarity.conceal(error))
    }
}

/// Hides the URL, which has the password.
impl fmt::Debug for Redis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redis")
            .field("lease", &self.lease.unwrap_or(DEFAULT_LEASE))
            .field("ca_file", &self.ca_file)
            .finish_non_exhaustive()
    }
}
