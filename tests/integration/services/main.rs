//! Tests of whole services on several brokers and with other crates: the examples, settings, common errors, logs and traces.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod config_files;
mod connections;
mod distance;
mod errors;
mod examples;
mod http;
mod logger;
mod monitoring;
mod permissions;
mod publishing;
mod quotas;
mod requeues;
mod telemetry;
mod webhooks;

use windlass_integration as support;
