//! Chooses the function for a command. All of them work on any broker.

use std::slice;

use tokio::net::TcpListener;
use windlass::dashboard::Dashboard;
use windlass::overview::Overview;
use windlass::{Broker, Error, ErrorKind, Result};

use super::args::{Cli, Command, Serve, variable};
use super::terminal::{Output, note, stop_signal};
use super::{letters, messages, queues};

/// Runs a command. `other` is the broker to which messages move, if it is another one. `confirm`
/// asks a question, and returns true for yes.
pub(crate) async fn run(
    broker: &Broker,
    other: Option<&Broker>,
    cli: &Cli,
    confirm: impl AsyncFnOnce(String) -> bool,
) -> Result<Output> {
    let options = &cli.source_options();
    let overview = |queues| Overview::new(broker).queues(queues).options(options.clone());
    let (result, names) = match &cli.command {
        Command::Create(command) => (queues::create(broker, &command.queues).await, &[][..]),
        Command::Migrate => (queues::migrate(broker).await, &[][..]),
        Command::Status { queues } => {
            (queues::status(&overview(queues), !queues.is_empty()).await, &queues[..])
        }
        Command::Dlq(command) => (
            Box::pin(letters::run(broker, options, command, confirm)).await,
            slice::from_ref(&command.selection().queue),
        ),
        Command::Publish(command) => {
            (messages::publish(broker, command).await, slice::from_ref(&command.queue))
        }
        Command::Move(command) => match Box::pin(messages::transfer(broker, options, other, command)).await {
            Err(error) if broker.stats_with(&command.queue, options).await.is_ok() => {
                return Err(queues::suggest(
                    other.unwrap_or(broker),
                    slice::from_ref(&command.destination),
                    error,
                )
                .await);
            }
            result => (result, slice::from_ref(&command.queue)),
        },
        Command::Relay(command) => (
            messages::relay(broker, options, other.unwrap_or(broker), command).await,
            slice::from_ref(&command.queue),
        ),
        Command::Dashboard(command) => (serve(overview(&command.queues), command).await, &command.queues[..]),
    };
    match result {
        Err(error) if !names.is_empty() => Err(queues::suggest(broker, names, error).await),
        result => result,
    }
}

async fn serve(overview: Overview, Serve { queues, listen, read_only }: &Serve) -> Result<Output> {
    let dashboard = Dashboard::new(overview.clone()).read_only(*read_only);
    let dashboard = variable("WINDLASS_DASHBOARD_TOKEN").into_iter().fold(dashboard, Dashboard::token);
    dashboard
        .check(*listen)
        .map_err(|error| error.with_context("the token is in", "WINDLASS_DASHBOARD_TOKEN"))?;
    // A mistake in the command shows here, and not only in the browser.
    queues::status(&overview, !queues.is_empty()).await?;
    let failed = |error| {
        let text = format!("cannot listen on {listen}; choose another address with `--listen`");
        Error::new(ErrorKind::Other, "serve dashboard").with_message(text).with_source(error)
    };
    let listener = TcpListener::bind(listen).await.map_err(failed)?;
    note(&format!("the dashboard is at http://{}/", listener.local_addr().map_err(failed)?));
    dashboard.serve(listener, stop_signal().cancelled_owned()).await.map(|()| Output::default())
}
