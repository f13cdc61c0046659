//! Tests of the program `windlass` and of the dashboard, on each broker and in a browser.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod browser;
mod commands;
mod dashboard;
mod listing;
mod moving;
mod program;
mod rabbitmq;
mod sites;
mod sizes;
mod stopping;
#[path = "../support/mod.rs"]
mod support;
mod web;
