//! All that windlass knows about RabbitMQ: both of its protocols, and its management API.
//!
//! A module imports only from those above it, except that `client` holds `declare`'s `Declarer` and `inspect`'s
//! results.
//!
//! | module | protocol | job |
//! |---|---|---|
//! | `facts` | both | what RabbitMQ can do, and what it refuses. The memory broker uses it to imitate RabbitMQ |
//! | `restore` | both | declares exchanges, queues and bindings again after a lost connection |
//! | `delay` | both | the layout of the wait queues, in which retries and delayed messages wait |
//! | `rules` | both | headers, priorities and limits |
//! | `message` | 0-9-1 | converts messages |
//! | `connect` | 0-9-1 | settings, connections, channels and the broker's errors |
//! | `publish` | 0-9-1 | publishes with confirms |
//! | `client` | 0-9-1 | the connections and caches that all sources and calls of one `Broker` share |
//! | `inspect` | 0-9-1 | finds the type, the arguments and the wait queues of a queue |
//! | `declare` | 0-9-1 | creates and deletes exchanges, queues and bindings |
//! | `wait_queues` | 0-9-1 | publishes through the wait queues |
//! | `browse` | 0-9-1 | reads messages without consuming them |
//! | `consume` | 0-9-1 | implements `Driver`: fetches and settles messages |
//! | `backend` | 0-9-1 | implements `Backend` |
//! | `amqp091` | 0-9-1 | the public module `windlass::rabbitmq` |
//! | `amqp10` | 1.0 | the whole AMQP 1.0 driver |
//! | `admin` | HTTP | the management API |

pub(super) mod facts;

// For both protocols.
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
mod delay;
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
mod restore;
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
pub(super) mod rules;

// For AMQP 0-9-1.
#[cfg(feature = "rabbitmq")]
mod backend;
#[cfg(feature = "rabbitmq")]
mod browse;
#[cfg(feature = "rabbitmq")]
mod client;
#[cfg(feature = "rabbitmq")]
mod connect;
#[cfg(feature = "rabbitmq")]
mod consume;
#[cfg(feature = "rabbitmq")]
mod declare;
#[cfg(all(any(test, fuzzing), feature = "rabbitmq"))]
pub(crate) mod fuzz;
#[cfg(feature = "rabbitmq")]
mod inspect;
#[cfg(feature = "rabbitmq")]
mod message;
#[cfg(feature = "rabbitmq")]
mod publish;
#[cfg(feature = "rabbitmq")]
mod wait_queues;

// Public at the top of the crate.
#[cfg(feature = "admin")]
pub mod admin;
#[cfg(feature = "rabbitmq")]
pub mod amqp091;
#[cfg(feature = "amqp10")]
pub mod amqp10;

#[cfg(feature = "rabbitmq")]
const LOG: &str = "windlass::rabbitmq";
