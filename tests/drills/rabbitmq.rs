//! The events of RabbitMQ.
