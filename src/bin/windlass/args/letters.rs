//! The command line for dead letters.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::{Consent, Filter, parse_header};

/// The options that select dead letters.
const FILTERS: [&str; 10] =
    ["causes", "kinds", "keys", "errors", "ids", "headers", "texts", "older_than", "newer_than", "limit"];

#[derive(Debug, Subcommand)]
pub(crate) enum Dlq {
    /// Count dead letters, grouped by cause and last error
    Summary(Selection),
    /// List dead letters (the first 20 by default)
    List(Selection),
    /// Show the headers and body of dead letters (the first one by default)
    Peek {
        #[command(flatten)]
        selection: Selection,

        /// Show long bodies and headers in full
        #[arg(long)]
        full: bool,
    },
    /// Print dead letters as JSON Lines without removing them. `publish` can import the output
    Export(Selection),
    /// Move dead letters (all by default) back to their queue, and reset their attempts
    Redrive {
        #[command(flatten)]
        selection: Selection,

        /// Maximum number of dead letters to redrive per second
        #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(1..))]
        rate: Option<u32>,

        /// Also redrive dead letters that do not record their original queue, such as those written by Spring
        #[arg(long)]
        include_unknown_origin: bool,

        /// Also redrive dead letters that have expired. Their copies no longer expire
        #[arg(long)]
        include_expired: bool,

        /// Show what would be redriven, without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Edit one dead letter and redrive it. Opens the body in $VISUAL or $EDITOR, unless you pass `--set-body`,
    /// `--file`, `--set-header` or `--remove-header`
    Edit {
        #[command(flatten)]
        selection: Selection,

        #[command(flatten)]
        changes: Changes,

        /// Redrive the dead letter even if it has expired. Its copy no longer expires
        #[arg(long)]
        include_expired: bool,

        #[command(flatten)]
        consent: Consent,
    },
    /// Permanently delete dead letters
    Purge {
        #[command(flatten)]
        selection: Selection,

        /// Delete all dead letters. Required unless you pass a filter
        #[arg(long, required_unless_present_any = FILTERS, conflicts_with_all = FILTERS)]
        all: bool,

        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Queue that the dead letters came from, such as `orders`
    pub(crate) queue: String,

    /// Select dead letters by cause, such as `terminal` or `panic`. If a message ran out of retries, the cause of its
    /// last failure matches too. Can be repeated
    #[arg(long = "cause", value_name = "CODE")]
    pub(crate) causes: Vec<String>,

    #[command(flatten)]
    pub(crate) filter: Filter,

    /// Select messages that were dead-lettered at least this long ago, such as 2h
    #[arg(long, value_name = "AGE", value_parser = humantime::parse_duration)]
    pub(crate) older_than: Option<Duration>,

    /// Select messages that were dead-lettered less than this long ago, such as 30m
    #[arg(long, value_name = "AGE", value_parser = humantime::parse_duration)]
    pub(crate) newer_than: Option<Duration>,

    /// Start with the newest dead letters, so that `--limit` selects the most recent ones
    #[arg(long)]
    pub(crate) newest_first: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Changes {
    /// Replace the body with this text
    #[arg(long, value_name = "TEXT")]
    pub(crate) set_body: Option<String>,

    /// Replace the body with the contents of this file
    #[arg(long, short, conflicts_with = "set_body")]
    pub(crate) file: Option<PathBuf>,

    /// Add or replace a header. Can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_header)]
    pub(crate) set_header: Vec<(String, String)>,

    /// Remove a header. Can be repeated
    #[arg(long, value_name = "NAME")]
    pub(crate) remove_header: Vec<String>,
}

impl Dlq {
    pub(crate) fn selection(&self) -> &Selection {
        match self {
            Self::Summary(selection) | Self::List(selection) | Self::Export(selection) => selection,
            Self::Peek { selection, .. }
            | Self::Redrive { selection, .. }
            | Self::Edit { selection, .. }
            | Self::Purge { selection, .. } => selection,
        }
    }
}
