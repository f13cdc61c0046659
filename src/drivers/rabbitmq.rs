//! All that windlass knows about RabbitMQ: both of its protocols, and its management API.
//!
//! | module | job |
//! |---|---|
//! | `facts` | what RabbitMQ can do, and what it refuses. The memory broker imitates it with them |
//! | `rules` | the headers, priorities and limits that both protocols follow |
//! | `delay` | the wait queues, in which retries and delayed messages wait |
//! | `restore` | declares exchanges, queues and bindings again after a lost connection |
//! | `connect`, `publish`, `declare`, `inspect`, `consume` | the jobs of the AMQP 0-9-1 driver |
//! | `message`, `client`, `backend` | its messages, the connections that its jobs share, and its `Backend` |
//! | `amqp091` | its public module, `windlass::rabbitmq` |
//! | `amqp10` | the AMQP 1.0 driver |
//! | `admin` | the management API |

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
