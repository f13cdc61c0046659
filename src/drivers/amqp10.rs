//! RabbitMQ 4.3 or later, over AMQP 1.0, with quorum queues.
//!
//! ```no_run
//! # async fn connect() -> windlass::Result<()> {
//! let broker = windlass::open("amqp10://user:password@rabbit-1,rabbit-2/virtual-host").await?;
//! # Ok(())
//! # }
//! ```
//!
//! To retry or dead-letter a message, a consumer sends one frame, and the broker delays or moves the message itself. So
//! a crash does not duplicate it. The clocks of both must agree, because the consumer sends the time of the next
//! attempt.
//!
//! # Connecting
//!
//! The defaults are `guest:guest@localhost:5672` and the virtual host `/`. `amqps10://` encrypts, on port 5671. The URL
//! takes the [common settings](crate::connection::Settings), and the same parameters as `amqp://`:
//!
//! | parameter | meaning |
//! |---|---|
//! | `cacertfile` | certificate authorities, in addition to those of the system |
//! | `certfile`, `keyfile` | the client certificate |
//! | `verify`, `server_name_indication` | `verify_peer` (default) or `verify_none`, and the name to check |
//! | `auth_mechanism` | `plain` (default), or `external` to log in with the client certificate |
//! | `heartbeat` | default: 10 s. A connection is lost after twice this time without a frame. 0 turns the check off |
//! | `connection_timeout` | the time limit for each host. Default: 5,000 ms |
//! | `connection_name` | the name in the management UI. Default: `windlass` |
//! | `channel_max`, `frame_max` | no effect: a connection has one channel, and the broker limits the frames |
//!
//! The parameters of the first three rows turn on encryption, except `verify_none` alone. The time limit for
//! publishing is 5 s by default.
//!
//! Each source has its own connection, and so has each queue or exchange that gets messages. These connections and the
//! first one report [events](crate::connection::ConnectionEvent). Other calls, such as `stats`, connect briefly, and
//! report none.
//!
//! # Existing queues
//!
//! A source reads the type and the arguments of its queue. AMQP does not show policies, so a warning stays after a
//! policy has removed its cause.
//!
//! | queue | result |
//! |---|---|
//! | stream, auto-delete or exclusive | refused |
//! | classic | refused, except as a dead-letter queue |
//! | `x-single-active-consumer` | a source keeps the order, and stays active until it is paused, or unused for 10 s. Meanwhile, `browse` is refused |
//! | `expires` | a paused source stays subscribed, so the queue stays. A single active consumer does not |
//! | a delivery limit (20 by default), and no dead-letter exchange | one warning with the fix, because the broker **drops** a message at the limit. Lost connections count. Retries, pauses and `browse` do not |
//!
//! The [options](crate::source::SourceOptions) decide where dead letters go:
//!
//! | options | dead letters |
//! |---|---|
//! | none, and the queue was created over `amqp10://` | moved to `<queue>.dlq` |
//! | none, and any other queue | copied to `<queue>.dlq`. The first one creates this queue |
//! | `dead_letter_queue` | copied to this queue, which must exist |
//! | `native_dead_letters` | moved to the `x-dead-letter-exchange` of the queue, with their cause |
//!
//! A crash can duplicate a copy. If a copy is refused, the message waits in its queue, and is offered again every 30 s.
//!
//! With `native_dead_letters`, the broker drops a message that its exchange cannot route, unless the queue has the
//! `dead-letter-strategy` `at-least-once`. If the exchange comes from a policy, set `dead_letter_queue`, which then
//! gets copies. Otherwise the source is refused, because it cannot know that there is an exchange.
//!
//! [`DeadLetters`](crate::dead_letters::DeadLetters) also lists and redrives the messages that the broker itself has
//! dead-lettered. Their cause is `rejected`, `expired`, `maxlen` or `delivery_limit`.
//!
//! # Permissions
//!
//! | to | configure | write | read |
//! |---|---|---|---|
//! | consume, retry, move dead letters, `stats`, `browse` | | | the queue |
//! | also copy dead letters | | `amq.default` | the queue |
//! | `publish` | | `amq.default` | |
//! | `publish_to` | | the exchange | |
//! | list and redrive dead letters | | `amq.default` | the dead-letter queue |
//! | `bind`, `unbind` | the exchange, if it is missing | the queue | the exchange |
//! | `create_queue`, unless both queues exist | the queue and `<queue>.dlq` | `amq.default` | the queue |
//! | `delete_queue` | the queue | | |
//!
//! A missing permission is a `Refused` that is not [transient](crate::Error::is_transient). A running source waits
//! until it may read again. Opening a source tests the permissions, so the broker may log a refusal.
//!
//! # Limits
//!
//! - Only `amqp://` works on older releases and consumes classic queues. Only it has `publish_after`, `broadcast`,
//!   `subscribe`, `claim` and `rabbitmq::Properties`, such as the priority.
//! - Messages that were published over `amqp://` arrive without headers that are lists or tables. RabbitMQ 4.3 cannot
//!   deliver a message with a decimal header over AMQP 1.0.
//! - `publish_to` returns `Unconfirmed` if a bound queue is full, because other queues may have the message.
//! - During a memory or disk alarm, the broker describes no queue. Then a source opens without its checks.
//! - [`stats`](crate::Broker::stats) and `browse` return `Timeout` if a queue is too slow to count its messages for 10 s. A
//!   queue that has no leader can appear empty.
//!
//! # Stored format
//!
//! The queues can be shared with programs that use `amqp://`. A consumer cannot change the headers of a message in its
//! queue. So it stores the attempt and the cause in annotations, such as `x-opt-header-windlass-attempt`, which both
//! drivers read as headers. A copy keeps its [route](crate::Message::route) in the headers `windlass-exchange` and
//! `windlass-routing-key`.

mod address;
mod backend;
mod connection;
mod decode;
mod description;
mod driver;
mod error;
mod inspection;
mod link;
mod management;
mod message;
mod options;
mod outcome;
mod publisher;
mod receiver;
mod sender;
mod wire;

use self::backend::Amqp10Backend;
use self::connection::Server;
use crate::broker::Broker;
use crate::drivers::common::endpoint::Endpoint;
use crate::error::Result;

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    Ok(Broker::new(Amqp10Backend::new(Server::start(endpoint).await?)))
}
