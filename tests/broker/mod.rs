//! Tests of what a user calls on a `Broker`, and of topologies, in memory.

mod bulk;
mod connections;
mod copies;
mod expiration_limits;
mod keyed;
mod latest;
mod once;
mod priorities;
mod requests;
mod routing;
mod topics;
mod topology;
mod words;
