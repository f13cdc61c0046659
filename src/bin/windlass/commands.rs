//! Chooses the function for a command. All of them work on any broker.

use std::slice;

use windlass::overview::Overview;
use windlass::source::SourceOptions;
use windlass::{Broker, Result};

use super::args::{Cli, Command, Watched};
use super::terminal::{Output, note};
use super::{letters, limits, live, messages, queues, servers, status};

/// Runs a command. `other` is the broker to which messages move, if it is another one.
pub(crate) async fn run(broker: &Broker, other: Option<&Broker>, cli: &Cli) -> Result<Output> {
    let options = &cli.source_options();
    // A management API lists the queues of one virtual host.
    let lacks_api = broker.virtual_host().is_some() && cli.management_url().is_none();
    // `names` are the queues for which a `NotFound` error gets a spelling suggestion.
    let (result, names) = match &cli.command {
        Command::Create(command) => (queues::create(broker, command).await, &[][..]),
        Command::Convert(command) => {
            (queues::convert(broker, command).await, slice::from_ref(&command.queue))
        }
        Command::Status(command) => (
            Box::pin(status::run(overview(broker, options, &command.watched), command, cli.json, lacks_api))
                .await,
            &command.watched.queues[..],
        ),
        Command::Messages(command) => (
            Box::pin(live::run(broker, options, &cli.registry, command)).await,
            slice::from_ref(&command.selection().queue),
        ),
        Command::Empty(command) => {
            (live::empty(broker, options, command).await, slice::from_ref(&command.queue))
        }
        Command::Delete(command) => {
            (live::delete(broker, options, command).await, slice::from_ref(&command.queue))
        }
        Command::Dlq(command) => (
            Box::pin(letters::run(broker, options, &cli.registry, command)).await,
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
        Command::Limit(command) => (limits::run(broker, command).await, &[][..]),
        Command::Dashboard(command) => (
            servers::dashboard(
                overview(broker, options, &command.watched),
                command,
                &cli.registry,
                cli.is_read_only(),
            )
            .await,
            &command.watched.queues[..],
        ),
        Command::Metrics(command) => {
            if lacks_api {
                note(
                    "the backlog metric excludes messages in flight, so an autoscaler may stop busy consumers; pass \
                     `--admin-url` to include them",
                );
            }
            (servers::metrics(overview(broker, options, &command.watched), command).await, &[][..])
        }
        // `main` runs these before it connects.
        Command::Completions { .. } | Command::Migrate { .. } => (Ok(Output::default()), &[][..]),
    };
    match result {
        Err(error) if !names.is_empty() => Err(queues::suggest(broker, names, error).await),
        result => result,
    }
}

fn overview(broker: &Broker, options: &SourceOptions, watched: &Watched) -> Overview {
    let overview = Overview::new(broker).queues(&watched.queues).options(options.clone());
    watched.stuck_after.into_iter().fold(overview, Overview::stuck_after)
}
