//! RabbitMQ cannot change a queue or an exchange, so each version has to live with those of the other.

mod deletions;
mod keyed;
mod waiting;
