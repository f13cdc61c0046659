//! RabbitMQ, over AMQP 0-9-1.
//!
//! ```no_run
//! # async fn connect() -> windlass::Result<()> {
//! let broker = windlass::open("amqp://user:password@rabbit-1,rabbit-2/virtual-host").await?;
//! # Ok(())
//! # }
//! ```
//!
//! `amqps://` encrypts the connection. [`Config::from_uri`] lists the parameters of the URL, and the guide
//! [connecting](crate::guide::connecting) has the settings of all brokers. [`RabbitMq::with_config`] can also change the
//! hosts between connects.
//!
//! # Existing queues
//!
//! A source finds out the type of its queue, and its arguments if the user may configure it. AMQP reveals them only in
//! errors, so the broker logs a few refused commands. These commands change nothing. Policies cannot be seen.
//!
//! | queue | behavior |
//! |---|---|
//! | stream | `source`, `browse` and `create_queue` return `Unsupported`. |
//! | auto-delete, or `x-expires` | The source stays subscribed until it closes. During a pause, it holds one message, and offers it to other consumers every 3 s. |
//! | classic, and the user may not configure it | The same, because the queue may be auto-delete. |
//! | `x-single-active-consumer` | The source stays active and in order until it closes. It holds up to 250 messages of any size, also during a pause. To hold fewer, set [`max_prefetch`](crate::QueueConsumer::max_prefetch). Such a quorum queue cannot be browsed. |
//! | `x-max-length` with `drop-head`, `x-message-ttl`, or `x-delivery-limit` below 20 | The source warns if the queue has no dead-letter exchange. A retry counts towards the length, and starts the TTL again. |
//! | `x-max-priority` | Retries and redrives keep the priority. |
//!
//! An ordered source on a quorum queue with `x-expires` holds messages as a single active consumer does.
//!
//! [`bind`](crate::Broker::bind) and [`publish_to`](crate::Broker::publish_to) use exchanges. Retries and redrives go
//! directly to their queue, and keep their [route](crate::Message::route). [`publish`](crate::Broker::publish) accepts a
//! direct reply-to address, and succeeds even if the requester has left.
//!
//! ## Dead letters
//!
//! | [options](crate::source::SourceOptions) | destination |
//! |---|---|
//! | none | `<queue>.dlq`, which is created if it is missing |
//! | `dead_letter_queue` | this queue, which must exist |
//! | `native_dead_letters` | the dead-letter exchange of the queue |
//!
//! With `native_dead_letters`, also set `dead_letter_queue` to the queue behind the exchange. This is required if a policy
//! sets the exchange, or if the user may not configure the queue. A dead letter is a confirmed copy with its cause. It
//! goes to the exchange if the source can see it and write to it, and otherwise directly to that queue.
//!
//! A user who may publish neither way rejects the message instead, so its cause is `rejected`. **The broker deletes a
//! rejected message that its exchange cannot route**, so bind the queue for all keys. The source checks only its first
//! rejection. If that does not arrive within 3 s, it logs an error. Unless the dead-letter queue has consumers, later dead
//! letters then wait in the process.
//!
//! [`DeadLetters`](crate::dead_letters::DeadLetters) also lists and redrives messages that the broker has dead-lettered.
//! Their causes are `rejected`, `expired`, `maxlen` and `delivery_limit`.
//!
//! # Permissions
//!
//! For the queue `q`, and the exchange or topic `x`:
//!
//! | task | configure | write | read |
//! |---|---|---|---|
//! | consume, `stats`, `browse` | | | `q` |
//! | `publish`, dead-letter to an existing queue | | `amq.default` | |
//! | retry, `publish_after` | `q.wait.*` | `amq.default` | `q.wait.*` |
//! | list and redrive dead letters | | `amq.default` | `q.dlq` |
//! | `native_dead_letters` | | | `q`, the dead-letter queue |
//! | `create_queue` | `q` and `q.dlq`, if missing | | otherwise `q` and `q.dlq` |
//! | `publish_to`, `broadcast` | | `x` | |
//! | `bind`, `unbind` | `x`, if missing | `q` | `x` |
//! | `subscribe` | `x.*`, and `x` if missing | `x.*` | `x`, `x.*` |
//! | `claim` | `q` | | `q` |
//!
//! Without the permissions for a retry or a dead letter, the message waits in the process, and stays unsettled for the
//! broker. The source warns once. After a restart, the attempts of such a message are counted again. A single active
//! consumer receives nothing more while such messages fill its prefetch.
//!
//! # Limits
//!
//! - RabbitMQ 4 deletes a message of a quorum queue after 20 lost connections.
//!   [`create_queue`](crate::Broker::create_queue) raises this limit for new queues. For an existing queue, add
//!   `"delivery-limit": 1000000` to its policy. A second policy would displace the first.
//! - Before RabbitMQ 4.3, each requeue counts towards that limit, and so does [`browse`](crate::Broker::browse). There, a
//!   copy at the end of the queue replaces a message after at most 5 requeues. If the user may not publish, a source keeps
//!   the message instead, and `browse` is refused. A limit that a source cannot see must be above 5.
//! - `browse` and the commands for dead letters read pages of up to 500 messages. A page shrinks only after large ones have arrived.
//! - Closing a single active consumer of a quorum queue counts towards that limit for its prefetched messages. After at
//!   most 5 such stops, they are requeued instead, and the next consumer can receive later messages first.
//! - Before RabbitMQ 3.10.13 and 3.11.5, a classic queue can crash when its single active consumer changes
//!   ([#5460](https://github.com/rabbitmq/rabbitmq-server/issues/5460)). A source that may not configure the queue causes
//!   such a change at its start. Upgrade the broker, or use a quorum queue.
//! - Policies with `expires` or `message-ttl` must not match the queues `*.wait.*` and `*.dlq`. `expires` deletes these
//!   queues **with their messages**, because they have no consumers. `message-ttl` ends delays early, and deletes dead
//!   letters. An expiry that a source cannot see also deletes its queue during a long pause.
//! - RabbitMQ reports a quorum queue as empty if it does not answer within 250 ms. [`stats`](crate::Broker::stats) then asks
//!   again, and returns `Timeout` after 10 s. A queue that has no leader can still appear empty.
//! - If a queue is full or missing when a retry is due, the broker tries again after 3 minutes. To shorten this, set
//!   `dead_letter_worker_publisher_confirm_timeout` of the application `rabbit` in `advanced.config`, in milliseconds.
//! - If a source holds a message for longer than `consumer_timeout`, the broker ends its consumer, and delivers all its
//!   unsettled messages again. Like a lost connection, this deletes an auto-delete queue that has no other consumer.
//!
//! # Stored format
//!
//! A retry or a dead letter is a copy, and the original is acked when the broker has confirmed the copy. A crash just
//! after a copy leaves both messages. A message waits for its retry in the queue `<queue>.wait.<milliseconds>`, which the
//! first retry creates. A copy has its route in the headers `windlass-exchange` and `windlass-routing-key`.
//!
//! Headers that the broker interprets, such as `CC`, `BCC` and `x-death`, are not published, so copies lack them. If
//! the headers are too large for a frame, some are dropped, and the header `windlass-headers-dropped` is added.
//!
//! Other programs can publish to the queues. They should set `message_id`. Otherwise, the message gets another id with
//! each delivery. In a dead-letter queue, it gets one that is derived from its body, so that it can be selected.

mod acks;
mod backend;
mod browse;
mod client;
mod config;
mod connection;
mod driver;
mod guard;
mod inspect;
mod message;
mod options;
mod profile;
mod publisher;
mod returns;
mod subscription;
mod wait;

pub use config::Config;
pub(crate) use config::DIALECT;
pub use message::Properties;
pub use options::RabbitMq;
pub(crate) use options::connect;

pub use crate::connection::{ConnectionEvent, Tls};

use self::backend::broker;

const LOG: &str = "windlass::rabbitmq";
