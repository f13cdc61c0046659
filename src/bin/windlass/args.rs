//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use windlass::connection::Settings;
use windlass::source::{Body, SourceOptions};
use windlass::{Error, ErrorKind, Result};

const AFTER_HELP: &str = "\
Exit codes:
  0  done
  1  the broker cannot be reached, or refuses the request
  2  the command line or the URL is invalid
  3  the queue does not exist
  4  you did not confirm a purge, or a redrive or a purge ended early; run it again

Broker URLs:
  amqp://  amqps://  amqp10://  amqps10://  postgres://  redis://  rediss://  bullmq://  bullmqs://  nats://  sqs://REGION
  kafka://HOST?group=NAME, if the program was built with `--features cli,kafka`

Environment variables such as WINDLASS_HOST, WINDLASS_PORT, WINDLASS_PASSWORD_FILE and WINDLASS_TLS_CA_FILE override
parts of WINDLASS_URL. They do not apply to --url.";

/// The options that select dead letters.
const FILTERS: [&str; 5] = ["causes", "ids", "older_than", "newer_than", "limit"];

/// Creates and shows queues, and lists, redrives and purges dead letters
#[derive(Debug, Parser)]
#[command(name = "windlass", version, after_help = AFTER_HELP)]
pub(crate) struct Cli {
    /// The URL of the broker, such as redis://localhost, without a password [default: the environment variable
    /// WINDLASS_URL]
    #[arg(long, global = true)]
    url: Option<String>,

    /// Print JSON
    #[arg(long, global = true)]
    pub(crate) json: bool,

    #[command(flatten)]
    source: Source,

    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Options with which the queue is consumed")]
struct Source {
    /// The queue that has the dead letters [default: QUEUE.dlq, the topic QUEUE.GROUP.dlq on Kafka, QUEUE@GROUP.dlq
    /// on NATS, or the target of the redrive policy on SQS]
    #[arg(long, global = true, value_name = "NAME")]
    dead_letter_queue: Option<String>,

    /// The consumer group, or the durable consumer on NATS [default: windlass on Redis and NATS, the group in the URL on Kafka]
    #[arg(long, global = true, value_name = "NAME")]
    group: Option<String>,

    /// The place of the body: `field:NAME` or `all-fields` on Redis, `sns` on SQS
    #[arg(long, global = true, value_name = "PLACE", value_parser = parse_body)]
    body: Option<Body>,
}

fn parse_body(text: &str) -> Result<Body, &'static str> {
    match (text, text.strip_prefix("field:")) {
        (_, Some(name)) => Ok(Body::Field(name.to_owned())),
        ("all-fields", _) => Ok(Body::AllFields),
        ("sns", _) => Ok(Body::Sns),
        _ => Err("use `field:NAME`, `all-fields` or `sns`"),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create queues and their dead-letter queues, unless they exist
    Create(Create),
    /// Show the number of messages in queues
    Status {
        #[arg(required = true, value_name = "QUEUE")]
        queues: Vec<String>,
    },
    /// Work with the dead letters of a queue
    #[command(subcommand)]
    Dlq(Dlq),
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The queues, such as `orders parcels`
    #[arg(required = true, value_name = "QUEUE")]
    pub(crate) queues: Vec<String>,

    /// On RabbitMQ, create the queues with policies and dead-letter limits over this management API, such as
    /// `https://rabbit-1:15671`. The login is in WINDLASS_ADMIN_USER and WINDLASS_ADMIN_PASSWORD
    #[arg(long, value_name = "URL")]
    pub(crate) admin_url: Option<String>,

    /// A PEM file with further certificate authorities for the management API
    #[arg(long, value_name = "FILE", requires = "admin_url")]
    pub(crate) admin_ca_file: Option<PathBuf>,

    /// A TOML file with the deployment to which the queues are added. The password for its `user` is in
    /// WINDLASS_ADMIN_SERVICE_PASSWORD [default: keep 100,000 dead letters for 30 days]
    #[arg(long, value_name = "FILE", requires = "admin_url")]
    pub(crate) deployment: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Dlq {
    /// List dead letters, 20 by default
    List(Selection),
    /// Show the headers and the body of dead letters, 1 by default
    Peek(Selection),
    /// Publish dead letters to their queue again as first attempts, all by default
    Redrive {
        #[command(flatten)]
        selection: Selection,

        /// Redrive at most this many per second
        #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(1..))]
        rate: Option<u32>,
    },
    /// Delete dead letters
    Purge {
        #[command(flatten)]
        selection: Selection,

        /// Delete all dead letters. Required if no other option selects some
        #[arg(long, required_unless_present_any = FILTERS, conflicts_with_all = FILTERS)]
        all: bool,

        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// The queue, such as `orders`
    pub(crate) queue: String,

    /// Only dead letters with this cause, such as `retry_exhausted`. Can be repeated
    #[arg(long = "cause", value_name = "CODE")]
    pub(crate) causes: Vec<String>,

    /// Only the message with this id. Can be repeated
    #[arg(long = "id", value_name = "ID")]
    pub(crate) ids: Vec<String>,

    /// Only messages that were dead-lettered at least this long ago, such as 2h
    #[arg(long, value_name = "AGE", value_parser = humantime::parse_duration)]
    pub(crate) older_than: Option<Duration>,

    /// Only messages that were dead-lettered less than this long ago, such as 30m
    #[arg(long, value_name = "AGE", value_parser = humantime::parse_duration)]
    pub(crate) newer_than: Option<Duration>,

    /// At most this many dead letters
    #[arg(long, short = 'n', value_name = "COUNT")]
    pub(crate) limit: Option<usize>,
}

impl Selection {
    pub(crate) fn has_filter(&self) -> bool {
        let has_age = self.older_than.or(self.newer_than).is_some();
        has_age || !self.causes.is_empty() || !self.ids.is_empty()
    }
}

impl Cli {
    pub(crate) fn source_options(&self) -> SourceOptions {
        let mut options = SourceOptions::default().with_body(self.source.body.clone().unwrap_or_default());
        options.dead_letter_queue.clone_from(&self.source.dead_letter_queue);
        options.group.clone_from(&self.source.group);
        options
    }

    /// Refuses options that the command would ignore.
    pub(crate) fn check(&self) -> Result<()> {
        if matches!(self.command, Command::Create(_)) && self.source_options() != SourceOptions::default() {
            let text = "`create` takes none of `--dead-letter-queue`, `--group` and `--body`; remove them, and on Kafka \
                        put the group in the URL";
            return Err(Error::new(ErrorKind::Invalid, "create queue").with_message(text));
        }
        Ok(())
    }

    /// Returns the settings of the broker: `--url`, or else the environment variables.
    pub(crate) fn settings(&self) -> Result<Settings> {
        let text = match &self.url {
            Some(url) if has_password(url) => {
                "`--url` contains a password, which other users of this machine can read; \
                 set the environment variable WINDLASS_URL instead"
            }
            Some(url) => return Ok(Settings::new(url)),
            None => match Settings::default().with_env("WINDLASS")? {
                settings if !settings.url.is_empty() => return Ok(settings),
                _ => "there is no broker URL; set the environment variable WINDLASS_URL, or pass `--url`",
            },
        };
        Err(Error::new(ErrorKind::Invalid, "connect").with_message(text))
    }
}

fn has_password(url: &str) -> bool {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    // On NATS, a login without a password is a token.
    let is_nats = url.trim_start().to_lowercase().starts_with("nats:");
    address.rsplit_once('@').is_some_and(|(user, _)| is_nats || user.contains(':'))
        || address.contains("password=")
}
