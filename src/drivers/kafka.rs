//! Apache Kafka: parallel handlers within a partition, with retries and dead letters for each group.
//!
//! ```no_run
//! # #[cfg(feature = "json")]
//! # async fn consume() -> windlass::Result<()> {
//! use windlass::{Context, HandlerError, Message, QueueConsumer, kafka};
//!
//! # async fn bill(_: u32, _: Context) -> Result<(), HandlerError> { Ok(()) }
//! let broker = windlass::open("kafka://host-1,host-2?group=billing").await?;
//! broker.create_queue("orders").await?;
//! broker.publish("orders", Message::new("250").with_header(kafka::KEY, "customer-7")).await?;
//!
//! QueueConsumer::new(broker.source("orders").await?, bill)
//!     .max_concurrent(16)
//!     .ordered_by(kafka::record_key).retry_in_place() // keeps the order of each key, also through retries
//!     .run(windlass::shutdown_signal())
//!     .await?;
//! # Ok(())
//! # }
//! ```
//!
//! The feature `kafka` builds librdkafka. That needs a C compiler, make, pkg-config and the headers of OpenSSL. For the
//! program `windlass`, use `--features cli,kafka`.
//!
//! # Connect
//!
//! The URL is `kafka://user:password@host-1:9092,host-2?group=billing`. It can have the [common
//! settings](crate::guide::connecting), and these parameters:
//!
//! | parameter | meaning | default |
//! |---|---|---|
//! | `group` | the consumer group; [`SourceOptions::group`](crate::source::SourceOptions::group) overrides it | none, which is enough to publish |
//! | `sasl.mechanism` | `PLAIN`, `SCRAM-SHA-256`, `SCRAM-SHA-512` or `OAUTHBEARER` | `PLAIN` if there is a login |
//! | `auto.offset.reset` | the start of a group without any commit in the topic: `earliest` or `latest` | `earliest` |
//! | `group.protocol` | `classic`, or `consumer` from Kafka 4.0 on | `classic` |
//! | `revoke_timeout_ms` | the time for which a rebalance waits for handlers | 30 s |
//! | `retry_topic` | one topic for the retries of all queues | one for each |
//! | any other [setting of librdkafka](https://github.com/confluentinc/librdkafka/blob/master/CONFIGURATION.md) | passed on, unless it could lose records, as `enable.auto.commit` could | |
//!
//! `tls=true` turns on encryption. `tls_ca_file` replaces the authorities of the system, and `tls_server_name` is refused.
//!
//! For `OAUTHBEARER`, as with IAM on Amazon MSK, return the token as the password from
//! [`Connector::credentials`](crate::Connector::credentials). The function is called again after half of the token's
//! lifetime, which is taken to be 5 minutes unless the token is a JWT.
//!
//! # Existing topics
//!
//! For the group `billing`, the queue `orders` consists of three topics. windlass writes no retry or redrive to the first,
//! so other groups see each record once. `create_queue` creates those that are missing:
//!
//! | topic | partitions | settings |
//! |---|---|---|
//! | `orders` | the default of the cluster | |
//! | `orders.billing.retry` | 8; a multiple of 8 spreads retries over more processes | `retention.ms=2592000000`, `retention.bytes=-1` |
//! | `orders.billing.dlq`, which is the queue `orders.dlq` | 1 | `cleanup.policy=compact` |
//!
//! A copy is larger than its record. So the last two get a `max.message.bytes` of 1.25 times that of `orders`, and at
//! least 8 MiB. The option `dead_letter_queue` names another topic, which queues and groups can share.
//!
//! **`delete_queue` deletes the topic `orders` for all groups.**
//!
//! A source can join a live group of Java or librdkafka consumers. It proposes `cooperative-sticky`, and `range` and
//! `roundrobin` if the group refuses that. These consumers read only the committed offset, so they repeat the finished
//! records above it. Only windlass handles retries.
//!
//! | a record has | the message has |
//! |---|---|
//! | a key | the header [`KEY`]; a key goes to the same partition as with the Java client |
//! | a null value | the header [`TOMBSTONE`]; a handler for `Option<T>` gets `None`, and for `T` it is dead-lettered |
//! | headers | text if they are UTF-8, or else bytes; `content-type` and `content-encoding` become properties |
//! | a partition, an offset, a timestamp, repeated headers | the metadata [`Record`] |
//! | no header `windlass-id` | the id `<topic>-<partition>-<offset>` |
//!
//! Records of open and aborted transactions are not delivered.
//!
//! # Permissions
//!
//! | task | topics | groups |
//! |---|---|---|
//! | publish | `Write` on `orders` | |
//! | consume | `Read` on `orders`; `Read` and `Write` on the prefix `orders.billing.` | `Read` on `billing`, and on the prefix `billing.` |
//! | count, browse, list dead letters | `Read` on all three | `Describe` on the same |
//! | redrive, purge | `Read` and `Write` on the prefix `orders.billing.` | `Read` on the prefix `billing.` |
//! | list queues | `Describe` | |
//! | create, delete | `Describe`, and `Create` or `Delete` | |
//!
//! Opening a source fails if a topic or a permission is missing. With `DescribeConfigs`, it also warns of settings with
//! which Kafka would refuse or delete copies.
//!
//! # Commits and rebalances
//!
//! Handlers finish in any order. Every 200 ms, a source commits the lowest unfinished offset of each partition, with a
//! list of the finished offsets above it. `ack` returns before that commit. So a crash repeats the records in flight and
//! those of the last 200 ms, and a shutdown repeats none.
//!
//! When a partition moves, no further record of it starts. The source waits for its running handlers, and commits. After
//! `revoke_timeout_ms`, or if the group has dropped the member, the handlers are [cancelled](crate::Context::cancellation),
//! and their settlements are `Stale`.
//!
//! The commits also count crashes. So a record that [kills the process](crate::guide::failures) is dead-lettered after
//! about 20 of them. After each one, the group waits 45 s (`session.timeout.ms`), unless the process returns with the same
//! `group.instance.id`. To skip the record at once, stop the consumers, and use `kafka-consumer-groups.sh --reset-offsets`.
//!
//! # Limits
//!
//! - A source keeps its partitions until it is closed, also while it is paused. Opening one waits for its rebalance.
//! - The list of finished offsets has room for about 1,000 gaps. When it is full, its partition waits for them.
//! - A retry waits at most 7 days, by the clocks of the consumers. `publish_after` is `Unsupported`.
//! - Delays of up to 1 s, 4 s, 15 s, 1 min, 5 min, 30 min and 4 h, and longer ones, have separate partitions. Within one,
//!   a retry can overtake 4 MiB of others, or about 6,000 small ones.
//! - Without `retry_in_place`, a retry loses its place in its key, and may run in another process. So does a redrive.
//! - Kafka deletes records after their retention, even unread ones, which logs a warning. It forgets the offsets of a group
//!   after 7 days without members. Then retries repeat, and `auto.offset.reset` applies again.
//! - If a partition loses its end, as after an unclean election, the source logs a warning and joins its group again. Only
//!   then can a commit decrease. A group that has no member at that time can miss the new records at the lost offsets.
//! - In `stats`, `ready` is the lag without the finished offsets. It includes records in flight, and the gaps from
//!   transactions and compaction. `delayed` is the same for retries and redrives.
//! - Each command on dead letters reads their whole topic. The bytes of deleted ones stay until Kafka compacts it.
//! - With `OAUTHBEARER`, windlass cannot create or delete topics.
//! - A header whose name is not UTF-8 is left out. With `panic = "abort"`, it ends the process until you skip its record.
//!
//! # Stored format
//!
//! The value of a record is the body. The id is in the header `windlass-id`, and the correlation id in
//! `windlass-correlation-id`. Headers other than text, bytes and null are [JSON](crate::engine::json), and
//! `windlass-json-headers` lists their names.
//!
//! A retry or a dead letter has the key `windlass:<UUID>`, and is compressed with zstd. A tombstone with that key deletes a
//! dead letter. For a record of another program, the UUID is its offset, and the value is empty instead of null. A copy has
//! these further headers:
//!
//! | header | value |
//! |---|---|
//! | `windlass-key`, `windlass-tombstone` | the key of the first record, and `true` if its value was null |
//! | `windlass-origin` | its `<partition>:<offset>:<timestamp>` |
//! | `windlass-owner` | `orders@billing` on a retry, `billing` on a dead letter |
//! | `windlass-attempt`, `windlass-due` | the attempt, and its time in milliseconds since the Unix epoch |
//!
//! The group `billing.orders.retry` reads the retries. Its name has `_` for each dot in that of the queue. The group
//! `billing.orders.billing.dlq` commits nothing, and only keeps two redrives apart. If a group does not fit into the name
//! of a topic, the name has `-` for each forbidden character, and a hash.
//!
//! The metadata of a commit is empty, or `windlass1:<offset>:` and runs of offsets. Each run is an optional number *n* and
//! a letter. `a` to `z` stand for *n* unfinished offsets (default 1) with 0 to 25 crashes. `A` to `Z` stand for 26 *n*
//! (default 0) plus 0 to 25 finished ones. Other metadata is ignored.

mod admin;
mod backend;
mod checkpoint;
mod client;
mod copies;
mod driver;
mod errors;
mod inspection;
mod login;
mod member;
mod message;
mod names;
mod offsets;
mod options;
mod packed;
mod producer;
mod reader;
mod record;
mod signals;
mod threads;

pub(crate) use backend::connect;
pub use record::{KEY, Record, TOMBSTONE, record_key};

/// The target of all logs of this driver.
const LOG: &str = "windlass::kafka";
