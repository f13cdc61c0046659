//! The parts that drivers share.
//!
//! # The shape of a driver
//!
//! The public traits `Driver` and `Backend` are for other crates. They are released, so each new argument or fact would need
//! a new method. Built-in drivers therefore implement the private `BuiltinDriver` and `BuiltinBackend` in `drivers/common`.
//! Their methods take request values, and the facts about a broker are fields of one value. One adapter for each trait has
//! the forwarders, and refuses the options that a broker lacks.
//!
//! A driver has these files, if it has their jobs.
//!
//! | file | job |
//! |---|---|
//! | `options` | reads the URL and the settings |
//! | `connection` | connects, and replaces a lost connection |
//! | `errors` | maps the errors of the broker to kinds |
//! | `names` | maps the name of a queue to those in the broker |
//! | `message` | converts messages |
//! | `checks` | finds out if a source can work |
//! | `publisher` | publishes |
//! | `browse` | lists queues, and counts and reads their messages |
//! | `backend` | implements `BuiltinBackend` |
//! | `driver` | implements `BuiltinDriver` |
//!
//! The results of `checks` can become wrong while a source is open. If a driver implements `look`, the engine calls it when
//! the source opens, after a reconnect, after an error from the broker, and once a minute. `engine/looks.rs` has that
//! schedule. A look that fails, or finds messages that the source cannot get, sets a `Blockage`. Consumers watch it, and
//! report a stall.
//!
//! # Our code beside a library
//!
//! Each stays only while its reason holds. Check the reason again when you update the library.
//!
//! | our code | library | reason |
//! |---|---|---|
//! | the links of AMQP 1.0 | fe2o3-amqp 0.18.4, whose frames and login we use | Its receiver fails if a message crosses a lower credit, as when a busy source pauses. It does not report deliveries that the broker takes back. It also refuses two links with one name, which the management node of RabbitMQ needs. |
//! | the repair of AMQP frames | lapin 4.13.1 | It ends the connection if a name or a property is not UTF-8, if headers are deeply nested, or if two closes of a channel cross. One such message would stop its queue for good. It also logs each expected refusal as an error. |
//! | the routing in a Redis cluster | redis 1.8.5 and 2.0.0-rc.2 | Its client for clusters repeats a command after a lost connection, which duplicates a publish. It redirects each command by itself, so a moving slot reorders publishes. It also opens its own sockets, so it cannot pin a certificate. |
//!
//! `nats/wire.rs`, `codec/confluent/client.rs` and `codec/confluent/avro.rs` have the reasons for three more.

// Each driver uses only some of them.
#![cfg_attr(not(feature = "cli"), allow(dead_code, unused_imports, unused_macros))]

#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
pub(crate) mod amqp;
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
pub(crate) mod amqp_url;
pub(crate) mod backend;
#[cfg(any(feature = "postgres", feature = "sqs"))]
pub(crate) mod batcher;
#[cfg(any(feature = "nats", feature = "sqs"))]
pub(crate) mod deduplication;
pub(crate) mod dialer;
pub(crate) mod driver;
pub(crate) mod endpoint;
pub(crate) mod exclusive;
pub(crate) mod facts;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
#[cfg(any(feature = "kafka", feature = "sqlite"))]
pub(crate) mod logs;
#[cfg(any(feature = "bullmq", feature = "kafka"))]
pub(crate) mod memo;
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
pub(crate) mod pushed;
#[cfg(feature = "_network")]
pub(crate) mod reconnect;
#[cfg(any(feature = "bullmq", feature = "redis"))]
pub(crate) mod redis;
pub(crate) mod retention;
pub(crate) mod size;
#[cfg(feature = "_network")]
pub(crate) mod socket;
#[cfg(feature = "_network")]
pub(crate) mod tls;
pub(crate) mod url;
#[cfg(feature = "_network")]
pub(crate) mod window;
