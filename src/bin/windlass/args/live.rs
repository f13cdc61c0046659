//! The command line for waiting messages, and the options that they share with dead letters.

use clap::builder::NonEmptyStringValueParser as Text;
use clap::{ArgGroup, Args, Subcommand};

/// The options that select waiting messages.
const FILTERS: [&str; 9] =
    ["kinds", "keys", "errors", "ids", "headers", "texts", "limit", "ready", "delayed"];

#[derive(Debug, Subcommand)]
pub(crate) enum Messages {
    /// List waiting messages without consuming them (the first 20 by default)
    List(Selection),
    /// Show the headers and body of waiting messages (the first one by default)
    Peek {
        #[command(flatten)]
        selection: Selection,

        /// Show long bodies and headers in full
        #[arg(long)]
        full: bool,
    },
    /// Make delayed messages ready immediately (all by default)
    RunNow {
        #[command(flatten)]
        selection: Selection,

        #[command(flatten)]
        consent: Consent,
    },
    /// Delete the waiting messages that match a filter. To delete all messages, use `windlass empty`
    #[command(group(ArgGroup::new("filter").args(FILTERS).multiple(true).required(true)))]
    Delete {
        #[command(flatten)]
        selection: Selection,

        #[command(flatten)]
        consent: Consent,
    },
}

impl Messages {
    pub(crate) fn selection(&self) -> &Selection {
        match self {
            Self::List(selection)
            | Self::Peek { selection, .. }
            | Self::RunNow { selection, .. }
            | Self::Delete { selection, .. } => selection,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Queue name, such as `orders`
    pub(crate) queue: String,

    /// Select messages that are ready for a consumer
    #[arg(long, conflicts_with = "delayed")]
    pub(crate) ready: bool,

    /// Select messages that are waiting for a retry or were published with a delay
    #[arg(long)]
    pub(crate) delayed: bool,

    /// Select messages that a consumer has fetched but not yet settled. They can be viewed, but not changed
    #[arg(long, conflicts_with_all = ["ready", "delayed"])]
    pub(crate) in_flight: bool,

    #[command(flatten)]
    pub(crate) filter: Filter,
}

#[derive(Debug, Args)]
pub(crate) struct Filter {
    /// Select messages of this kind, such as `order.created`. Can be repeated
    #[arg(long = "kind", value_name = "KIND", value_parser = Text::new())]
    pub(crate) kinds: Vec<String>,

    /// Select messages with this key, as shown by `status`. Can be repeated
    #[arg(long = "key", value_name = "KEY", value_parser = Text::new())]
    pub(crate) keys: Vec<String>,

    /// Select messages whose last error contains this text. Can be repeated
    #[arg(long = "error", value_name = "TEXT", value_parser = Text::new())]
    pub(crate) errors: Vec<String>,

    /// Select messages that have this header, optionally with this value. Can be repeated
    #[arg(long = "header", value_name = "NAME[=VALUE]", value_parser = Text::new())]
    pub(crate) headers: Vec<String>,

    /// Select messages whose body contains this text. Can be repeated
    #[arg(long = "body-contains", value_name = "TEXT", value_parser = Text::new())]
    pub(crate) texts: Vec<String>,

    /// Select the message with this id. Can be repeated
    #[arg(long = "id", value_name = "ID")]
    pub(crate) ids: Vec<String>,

    /// Maximum number of messages to select
    #[arg(long, short = 'n', value_name = "COUNT")]
    pub(crate) limit: Option<usize>,
}

/// Applies a [`Filter`] without its limit to `DeadLetters` or `WaitingMessages`, which have the same methods.
macro_rules! filtered {
    ($selected:expr, $filter:expr) => {{
        let filter = $filter;
        let names =
            |all: &[String]| Vec::from_iter(all.iter().flat_map(|name| windlass::text::spellings(name)));
        // An option that is left out is no filter, unlike an empty list.
        let mut selected = $selected;
        if !filter.kinds.is_empty() {
            selected = selected.any_of(names(&filter.kinds), |selected, kind| selected.kind(kind));
        }
        if !filter.keys.is_empty() {
            selected = selected.any_of(names(&filter.keys), |selected, key| selected.key(key));
        }
        if !filter.errors.is_empty() {
            selected = selected.any_of(&filter.errors, |selected, text| selected.error_contains(text));
        }
        if !filter.ids.is_empty() {
            selected = selected.ids(names(&filter.ids));
        }
        if !filter.texts.is_empty() {
            selected = selected.any_of(&filter.texts, |selected, text| selected.body_contains(text));
        }
        filter.headers.iter().fold(selected, |selected, header| match header.split_once('=') {
            Some((name, value)) => {
                let values = windlass::text::spellings(value);
                selected.any_of(values, |selected, value| selected.header(name.trim(), value))
            }
            None => selected.any_of([header.trim()], |selected, name| selected.has_header(name)),
        })
    }};
}
pub(crate) use filtered;

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Consent {
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,

    /// Show what would happen, without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct WholeQueue {
    /// Queue name, such as `orders`
    pub(crate) queue: String,

    #[command(flatten)]
    pub(crate) consent: Consent,
}
