//! Deprecated names of the feature `rabbitmq`.

use crate::rabbitmq::Config;

#[doc(hidden)]
#[deprecated(note = "use `rabbitmq::Config`")]
pub type RabbitMqConfig = Config;
