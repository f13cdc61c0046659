//! NATS JetStream. Needs NATS 2.10 or later.
//!
//! ```no_run
//! # async fn connect() -> windlass::Result<()> {
//! let broker = windlass::open("nats://user:password@localhost:4222").await?;
//! # Ok(())
//! # }
//! ```
//!
//! A queue is a stream with a durable pull consumer. A retried message waits in its stream, and returns ahead of unread
//! ones. If a process dies, its unsettled messages are delivered again when their lease ends.
//!
//! # Connecting
//!
//! | URL | logs in with |
//! |---|---|
//! | `nats://user:password@host-1,host-2:4222` | a password, at the first of these servers that answers |
//! | `nats://token@host` | a token |
//! | `nats://host?creds=/run/secrets/orders.creds` | a credentials file, or a file with the seed of an NKey |
//!
//! The [settings](crate::connection::Settings) of all brokers apply, and a password without a user is a token. If the
//! server demands TLS, the connection is encrypted without a setting. Files are read again at each connect. A broker has
//! one connection, and each source has another.
//!
//! | parameter | meaning |
//! |---|---|
//! | `creds` | the credentials file |
//! | `tls_first=true` | starts TLS at once, for a server with `handshake_first` |
//! | `domain` | the domain of JetStream, for example behind a leaf node |
//! | `inbox_prefix` | the start of the subjects for replies; default: `_INBOX` |
//! | `replicas` | the number of replicas of new streams; default: 1 |
//! | `max_bytes` | the limit of each new stream, at which it refuses messages; default: none |
//! | `lease_ms` | the `ack_wait` of new queues; default: 30,000. A source uses the `ack_wait` of its consumer |
//!
//! # Existing streams
//!
//! The name of the stream is the queue, and the name of its durable consumer is the group:
//!
//! ```no_run
//! # async fn open(broker: windlass::Broker) -> windlass::Result<()> {
//! use windlass::source::SourceOptions;
//!
//! broker.publish_to("ORDERS", "orders.paid", "{}").await?;
//!
//! let source = broker.source_with("ORDERS", &SourceOptions::default().with_group("billing")).await?;
//! let message = source.receive().await?.message;
//! assert_eq!(message.route().unwrap().key, "orders.paid");
//! # Ok(())
//! # }
//! ```
//!
//! The [route](crate::Message::route) of a message has its stream and its subject, also after a redrive. The filters and
//! the position of the consumer apply, and other clients can share it. windlass never changes or deletes the stream or
//! the consumer, and `create_queue` leaves them alone. To create a consumer:
//!
//! ```sh
//! nats consumer add ORDERS billing --pull --filter 'orders.paid' --max-pending 1000000 --defaults
//! ```
//!
//! Opening a source fails with the fix for these consumers:
//!
//! | setting | reason |
//! |---|---|
//! | `max_deliver` | the server drops a message after that many deliveries, without a dead letter |
//! | an `ack_policy` other than `explicit` | a message can count as acked before it is handled |
//! | no `durable_name`, an `inactive_threshold`, or `mem_storage` | the server deletes the consumer with its position |
//! | `backoff`, or an `ack_wait` under 1 s | a lease can end while its handler runs |
//! | `headers_only` | the handler and the dead letter would lack the body |
//! | `deliver_subject`, `priority_groups` | the consumer does not answer plain pull requests |
//!
//! **Messages that wait for a retry count towards `max_ack_pending`**, which is 1,000 by default. At this limit, the
//! server delivers no new messages. Raise it. A source logs a warning if it is under 10,000.
//!
//! ## Dead letters
//!
//! The consumer `billing` gets two queues: `ORDERS@billing.dlq` for its dead letters, and `ORDERS@billing` for redriven
//! ones. Its sources find these within a second, and other consumers see no redrive. The first source creates
//! both queues, with the replicas of the stream. To do it in advance, call `create_queue("ORDERS@billing")`, with
//! the `replicas` and the `lease_ms` of the stream and its consumer.
//!
//! The option `dead_letter_queue` names any queue from `create_queue` instead. If consumers share it, they list and
//! purge each other's dead letters, and a redrive returns each to its own consumer. A source refuses a dead-letter
//! queue that deletes old messages when it is full, keeps them only in memory, or has a smaller `max_msg_size` than
//! the stream. With a `max_age`, it only logs a warning.
//!
//! # Idle sources
//!
//! An idle source sends two requests every 30 s, or four on an existing stream. The long one takes no message, and ends
//! when one is available. So an idle source stops at once, and costs no message an attempt. In return, the first message
//! after 200 ms of silence needs one more round trip. The server sends a heartbeat every 3 s.
//!
//! In these cases, a source sends a request every 200 ms instead:
//!
//! - The server is older than 2.10.16. Behind a leaf node, the servers with the stream need that version, too.
//! - The consumer of NATS has a `max_waiting` below 100, or the `deliver_policy` `last_per_subject`.
//! - The consumer keeps an [order](crate::QueueConsumer::ordered_by), and messages are in flight or wait for a retry.
//!
//! # Permissions
//!
//! Each user subscribes to `_INBOX.>`. If it may not publish to a subject, the error names that subject.
//!
//! | rule | subjects to publish to, for the stream `S` |
//! |---|---|
//! | find | `$JS.API.STREAM.INFO.S`, `$JS.API.CONSUMER.INFO.S.*` |
//! | write | `windlass.S` |
//! | receive | `$JS.API.CONSUMER.MSG.NEXT.S.*`, `$JS.ACK.>` |
//! | read | `$JS.API.STREAM.MSG.GET.S` |
//! | create | `$JS.API.STREAM.CREATE.S`, `$JS.API.CONSUMER.CREATE.S.windlass` |
//!
//! | task | on `orders` | on `orders~dlq` |
//! |---|---|---|
//! | publish | write | |
//! | `publish_after` | `windlass.orders.>`, `$JS.API.STREAM.INFO.orders` | |
//! | `publish_to` | its subject; with `$JS.API.STREAM.INFO.orders`, a subject of another stream is refused | |
//! | consume | find, receive | find, write |
//! | count and browse; list dead letters | find, read | find, read |
//! | list queues | `$JS.API.STREAM.NAMES`, `$JS.API.CONSUMER.LIST.*` | |
//! | redrive and purge | find, write | find, receive, write |
//! | create | find, create | find, create |
//! | delete | find, `$JS.API.STREAM.DELETE.orders` | |
//!
//! With an existing stream, the rules for `orders` apply to `ORDERS` and to `ORDERS@billing`, but nothing is written to
//! `ORDERS`. A copy in [parts](#stored-format) needs `windlass.S.>`, read, and `$JS.API.STREAM.MSG.DELETE.S`.
//!
//! # Limits
//!
//! - The server counts deliveries. So a requeue, a crash, and a stop with prefetched messages each add to the
//!   [attempt](crate::Message::attempt).
//! - The limits of an existing stream, such as `max_age`, also delete messages that are unread or wait for a retry.
//! - By default, the server writes to its disk every 2 minutes. To survive a power failure, set `replicas=3`, or
//!   `sync_interval: always` on the server.
//! - List several servers of a cluster in the URL. Those that a server announces are not used. WebSockets do not work.
//! - A message with its headers has at most the `max_payload` of the server, which is 1 MiB by default.
//! - `publish_after` needs NATS 2.12, and a queue from `create_queue` without `max_bytes`. For an older queue, turn on
//!   `allow_msg_schedules`. The clock of the publisher sets the time.
//! - **Add no limit to a queue that allows schedules.** The server would delete old messages for new ones, so a source
//!   refuses the queue. Such a queue also obeys the header `Nats-Rollup` of other publishers, which deletes its messages.
//!   To avoid both, create it with `max_bytes`.
//! - Stop all handlers before you delete a stream and create it again. A late ack can delete a new message.
//! - `stats` counts requeued messages, and those that wait for a retry, as in flight. In a dead-letter queue, it counts
//!   all as ready.
//! - `browse` includes unacked messages in a work queue, such as those of `create_queue`. In other streams, it shows only
//!   messages that were never delivered.
//! - An existing stream cannot have `=` or `%` in its name, and a consumer no `%`. Write a dot for each `~`.
//! - A dead letter is copied and then acked, so a crash can leave a duplicate.
//! - With `last_per_subject`, the server skips messages that exceed the size of a request. So fetches have no limit in
//!   bytes, and take at most 32 messages with the default `max_payload`.
//! - Closing or pausing a source waits for its fetch, for up to 200 ms.
//!
//! # Stored format
//!
//! Any client can publish to a queue, and needs no header:
//!
//! ```sh
//! nats publish windlass.orders '{"item": "lamp"}' --header windlass-id:order-7 --header tenant:acme
//! ```
//!
//! The queue `orders` is the work-queue stream `orders` with the consumer `windlass`. In the name of a stream, `~`
//! stands for a dot, as in `orders~dlq`. Spaces and the characters `*>/\~=%` are written as `=` and two hexadecimal
//! digits.
//!
//! | subject | holds |
//! |---|---|
//! | `windlass.orders` | the messages |
//! | `windlass.orders.delayed.<id>` | a message from `publish_after`, until its time |
//! | `windlass.orders.parts` | the headers and the body of a copy that is too large for one message |
//!
//! | header | holds |
//! |---|---|
//! | `windlass-id` | the id, percent-encoded; default: `Nats-Msg-Id`, or the stream and the sequence, as in `orders-7` |
//! | `windlass-properties` | the properties, and the headers that are not plain text, as [`json`](crate::engine::json) |
//! | `windlass-stream`, `windlass-subject` | the route of a message that has come from another stream, percent-encoded |
//! | `windlass-group` | the consumer that has dead-lettered the message |
//! | `windlass-parts` | the sequences of the parts, in an empty message that takes the place of the copy |
//!
//! The headers of other programs are text, or raw text if they are not UTF-8. A repeated name has a list of values.
//! Copies keep these lines byte for byte.
//!
//! Headers that start with `Nats-` are commands to the server, so windlass stores them in `windlass-properties`. The
//! exception is `Nats-Msg-Id` on a new message: the server then drops duplicates within 2 minutes.

mod api;
mod backend;
mod checks;
mod driver;
mod errors;
mod handshake;
mod inspection;
mod login;
mod message;
mod names;
mod options;
mod parts;
mod publisher;
mod pull;
mod queues;
mod session;
mod subjects;
mod wire;

use self::options::Options;
use crate::broker::Broker;
use crate::drivers::common::endpoint::Endpoint;
use crate::error::Result;

const LOG: &str = "windlass::nats";

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    backend::connect(Options::new(endpoint)?).await
}
