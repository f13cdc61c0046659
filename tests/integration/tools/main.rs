//! Tests of the CLI, the dashboard, the metrics and consumers, on each broker and in a browser.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod access;
mod actions;
#[allow(dead_code)]
#[path = "../../support/bench.rs"]
mod bench;
mod browser;
mod browser_actions;
mod commands;
mod compression;
mod consuming;
mod copies;
mod dashboard;
mod dumps;
mod edits;
mod effects_ledger;
mod expired;
mod exporters;
mod habits;
mod held;
mod inbox;
mod keepalive;
mod keyed;
mod kinds;
mod limits;
mod listing;
mod live;
mod long_jobs;
mod losses;
mod metrics;
mod moving;
mod pages;
mod parking;
mod policies;
mod priorities;
mod program;
mod rabbitmq;
mod relay;
mod schedules;
mod searches;
mod sites;
mod situations;
mod sizes;
mod small_files;
mod stopping;
mod tls;
mod tour;
mod unacked;
mod verdicts;
mod wait_queues;
mod web;
#[allow(dead_code)]
#[path = "../../support/workload.rs"]
mod workload;

use windlass_integration as support;
