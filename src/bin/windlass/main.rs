//! The program `windlass`: queues and dead letters on the command line.

mod args;
mod commands;
mod deployment;

use std::io::{self, Write};
use std::process::ExitCode;

use clap::Parser;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;
use windlass::error::Chain;
use windlass::{Connector, ErrorKind, Result};

use self::args::{Cli, Command};
use self::commands::{Output, printable};

#[tokio::main]
async fn main() -> ExitCode {
    let warnings = tracing_subscriber::fmt::layer().without_time().with_target(false).with_writer(io::stderr);
    tracing_subscriber::registry()
        .with(warnings)
        .with(Targets::new().with_target("windlass", Level::WARN))
        .init();
    // Ignores errors of the output, which a program such as `head` may have closed.
    match run(&Cli::parse()).await {
        Ok(output) => {
            let _ = writeln!(io::stdout(), "{}", output.text);
            ExitCode::from(if output.complete { 0 } else { 4 })
        }
        Err(error) => {
            let _ = writeln!(io::stderr(), "windlass: {}", printable(&Chain(&error).to_string()));
            ExitCode::from(match error.kind() {
                ErrorKind::Invalid => 2,
                ErrorKind::NotFound | ErrorKind::Unroutable => 3,
                _ => 1,
            })
        }
    }
}

async fn run(cli: &Cli) -> Result<Output> {
    cli.check()?;
    let mut connector = Connector::new(cli.settings()?);
    if let Command::Create(create) = &cli.command {
        connector = deployment::add_to(connector, create)?;
    }
    let broker = connector.connect().await?;
    let output = commands::run(&broker, cli, confirm).await;
    let closed = broker.close().await;
    output.and_then(|output| closed.map(|()| output))
}

/// Asks on standard error, because standard output may go to a file.
fn confirm(question: &str) -> bool {
    let mut answer = String::new();
    let asked = write!(io::stderr(), "{question} [y/N] ");
    asked.and_then(|()| io::stdin().read_line(&mut answer)).is_ok() && matches!(answer.trim(), "y" | "yes")
}
