//! Tests of the inbox and the outbox. Those on a database are with its driver.

mod inbox;
mod outbox;
