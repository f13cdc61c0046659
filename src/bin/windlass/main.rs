//! The CLI: queues, messages and dead letters on the command line.
//!
//! `args` parses the command line, `commands` chooses the function for a command, and that returns an `Output`, which
//! `main` prints. The library's tools do the work.

mod admin;
mod args;
mod bodies;
mod commands;
mod editing;
mod errors;
mod files;
mod letters;
mod limits;
mod live;
mod messages;
mod queues;
mod servers;
mod status;
mod terminal;
mod topology;
mod views;

use std::io::{self, Write};

use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory, Parser};
use futures::future::join_all;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;
use windlass::{Broker, Connector, ErrorKind, Result};

use self::args::{Cli, Command};
use self::errors::explain;
use self::terminal::{Exit, Output, note};

#[tokio::main]
async fn main() {
    // Unlike the library's own TLS provider, ring runs on every CPU. Nothing can have installed another one yet.
    #[allow(deprecated)] // since rustls 0.23.48, because ring has no post-quantum algorithms
    let _ = rustls::crypto::ring::default_provider().install_default();
    let warnings = tracing_subscriber::fmt::layer()
        .without_time()
        .with_target(false)
        .with_ansi(false)
        .with_writer(io::stderr);
    tracing_subscriber::registry()
        .with(warnings)
        .with(
            Targets::new()
                .with_target("windlass", Level::WARN)
                .with_target("windlass::dashboard", Level::INFO),
        )
        .init();
    let cli = Cli::try_parse().unwrap_or_else(|error| with_tip(error).exit());
    let output = Box::pin(run(&cli)).await.unwrap_or_else(|error| {
        let exit = match error.kind() {
            ErrorKind::Invalid => Exit::Invalid,
            ErrorKind::NotFound | ErrorKind::Unroutable => Exit::NotFound,
            _ => Exit::Failed,
        };
        Output { exit, ..Output::default() }.with_notes([explain(&error)])
    });
    if let Some(text) = output.render(cli.json) {
        // Ignores errors of the output, which a program such as `head` may have closed.
        let _ = writeln!(io::stdout(), "{text}");
    }
    output.notes.iter().for_each(|text| note(text));
    // The end of the runtime would wait for a read of standard input.
    std::process::exit(output.exit as i32);
}

/// Adds a tip to the usage errors for which clap's own text misleads, or has no suggestion.
fn with_tip(mut error: clap::Error) -> clap::Error {
    let tip = match (error.get(ContextKind::InvalidArg), error.get(ContextKind::InvalidSubcommand)) {
        (Some(ContextValue::Strings(missing)), _) if missing.iter().any(|name| name == "--all") => {
            "to delete only some dead letters, pass a filter such as `--cause` or `--id` instead of `--all`"
        }
        (_, Some(ContextValue::String(name))) if name == "retry" => {
            "to retry dead letters, use `windlass dlq redrive`"
        }
        _ => return error,
    };
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

async fn run(cli: &Cli) -> Result<Output> {
    cli.check()?;
    if let Command::Completions { shell } = cli.command {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut Cli::command(), "windlass", &mut script);
        let script = String::from_utf8_lossy(&script);
        return Ok(Output::new(script.trim_end(), script.trim_end()));
    }
    let destination = cli.destination()?;
    // No other command may change the schema under the services, which can be of an earlier release.
    let connector = |settings| Connector::new(settings).auto_migrate(false);
    let main = admin::add_to(connector(cli.settings()?), cli)?;
    if let Command::Migrate { lock_wait } = cli.command {
        return queues::migrate(main, lock_wait).await;
    }
    let broker = main.connect().await?;
    let other = match destination {
        Some(settings) => Some(connector(settings).connect().await?),
        None => None,
    };
    let output = Box::pin(commands::run(&broker, other.as_ref(), cli)).await;
    let closed: Result<()> =
        join_all(other.iter().chain([&broker]).map(Broker::close)).await.into_iter().collect();
    output.and_then(|output| closed.map(|()| output))
}
