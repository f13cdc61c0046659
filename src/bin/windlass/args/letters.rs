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
    /// Count dead letters by their cause and their last error
    Summary(Selection),
    /// List dead letters, 20 by default
    List(Selection),
    /// Show the headers and the body of dead letters, 1 by default
    Peek {
        #[command(flatten)]
        selection: Selection,

        /// Do not shorten long bodies and headers
        #[arg(long)]
        full: bool,
    },
    /// Write dead letters as JSON Lines that `publish` reads, all by default. They stay in their queue
    Export(Selection),
    /// Publish dead letters to their queue again as first attempts, all by default
    Redrive {
        #[command(flatten)]
        selection: Selection,

        /// Redrive at most this many per second
        #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(1..))]
        rate: Option<u32>,

        /// Also redrive dead letters that name no queue, such as those that Spring has written
        #[arg(long)]
        include_unknown_origin: bool,

        /// Count the dead letters that would be redriven, and change nothing
        #[arg(long)]
        dry_run: bool,

        /// Deprecated: use `--newer-than`
        #[arg(long, hide = true, value_name = "AGE", value_parser = humantime::parse_duration, conflicts_with = "newer_than")]
        younger_than: Option<Duration>,
    },
    /// Change one dead letter, and redrive it. Without a change in an option, opens its body in VISUAL or EDITOR
    Edit {
        #[command(flatten)]
        selection: Selection,

        #[command(flatten)]
        changes: Changes,

        #[command(flatten)]
        consent: Consent,
    },
    /// Delete dead letters
    Purge {
        #[command(flatten)]
        selection: Selection,

        /// Delete all dead letters. Required if no other option selects some
        #[arg(long, required_unless_present_any = FILTERS, conflicts_with_all = FILTERS)]
        all: bool,

        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// The queue, such as `orders`
    pub(crate) queue: String,

    /// Only dead letters with this cause, or whose last attempt had it, such as `terminal` or `panic`. Can be repeated
    #[arg(long = "cause", value_name = "CODE")]
    pub(crate) causes: Vec<String>,

    #[command(flatten)]
    pub(crate) filter: Filter,

    /// Only messages that were dead-lettered at least this long ago, such as 2h
    #[arg(long, value_name = "AGE", value_parser = humantime::parse_duration)]
    pub(crate) older_than: Option<Duration>,

    /// Only messages that were dead-lettered less than this long ago, such as 30m
    #[arg(long, value_name = "AGE", value_parser = humantime::parse_duration)]
    pub(crate) newer_than: Option<Duration>,

    /// Show the newest dead letters first, and let `--limit` select those
    #[arg(long)]
    pub(crate) newest_first: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Changes {
    /// The new body
    #[arg(long, value_name = "TEXT")]
    pub(crate) set_body: Option<String>,

    /// A file with the new body
    #[arg(long, short, conflicts_with = "set_body")]
    pub(crate) file: Option<PathBuf>,

    /// A header to set. Can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_header)]
    pub(crate) set_header: Vec<(String, String)>,

    /// A header to remove. Can be repeated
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
