//! The command line.

pub(crate) mod letters;
pub(crate) mod live;
pub(crate) mod registry;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use windlass::connection::Settings;
use windlass::source::{Body, SourceOptions};
use windlass::{Error, ErrorKind, Result};

use self::letters::Dlq;
use self::live::Messages;
pub(crate) use self::live::{Consent, Filter, WholeQueue};
use self::registry::Registry;

const AFTER_HELP: &str = "\
Exit codes:
  0  done
  1  the broker cannot be reached, or refuses the request
  2  the command line, the URL or a line of the input is invalid, or --read-only forbids the command
  3  the queue does not exist
  4  you did not confirm a change, or a command ended early or left messages behind

Broker URLs:
  amqp://  amqps://  amqp10://  amqps10://  postgres://  redis://  rediss://  bullmq://  bullmqs://  nats://  sqs://REGION
  sqlite://FILE
  kafka://HOST?group=NAME, if the program was built with `--features cli,kafka`

Environment variables such as WINDLASS_HOST, WINDLASS_PORT, WINDLASS_PASSWORD_FILE and WINDLASS_TLS_CA_FILE override
parts of WINDLASS_URL. They do not apply to --url.";

/// Shows queues and their messages, publishes and moves messages, and repairs queues and dead letters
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

    /// Refuse all changes, also in the dashboard. `--dry-run` still works [default: true if WINDLASS_READ_ONLY is set to
    /// anything but 0 or false]
    #[arg(long, global = true)]
    read_only: bool,

    /// The management API of RabbitMQ, such as `https://rabbit-1:15671`. It lists the queues, and `create` adds policies
    /// and dead-letter limits over it. The login is in WINDLASS_ADMIN_USER and WINDLASS_ADMIN_PASSWORD [default:
    /// WINDLASS_ADMIN_URL, except for `create`]
    #[arg(long, global = true, value_name = "URL")]
    pub(crate) admin_url: Option<String>,

    /// A PEM file with further certificate authorities for the management API
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) admin_ca_file: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) registry: Registry,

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

    /// The place of the body: `field:NAME` or `all-fields` on Redis, `sns` or `event-bridge` on SQS
    #[arg(long, global = true, value_name = "PLACE", value_parser = parse_body)]
    body: Option<Body>,
}

fn parse_body(text: &str) -> Result<Body, &'static str> {
    match (text, text.strip_prefix("field:")) {
        (_, Some(name)) => Ok(Body::Field(name.to_owned())),
        ("all-fields", _) => Ok(Body::AllFields),
        ("sns", _) => Ok(Body::Sns),
        ("event-bridge", _) => Ok(Body::EventBridge),
        _ => Err("use `field:NAME`, `all-fields`, `sns` or `event-bridge`"),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create queues and their dead-letter queues, unless they exist
    Create(Create),
    /// Convert a queue with its backlog to a keyed queue, or back. Services can keep running
    Convert(Convert),
    /// Show the number of messages in queues, their rates, and if they move
    Status(Status),
    /// Work with the ready and the delayed messages of a queue
    #[command(subcommand)]
    Messages(Messages),
    /// Work with the dead letters of a queue
    #[command(subcommand)]
    Dlq(Dlq),
    /// Publish a message, or JSON Lines
    Publish(Publish),
    /// Move messages to another queue, on this broker or on another
    Move(Move),
    /// Publish the messages of an outbox to their destinations, until Ctrl-C or SIGTERM
    Relay(Relay),
    /// Delete the waiting messages of a queue. The queue and its dead letters stay
    Empty(WholeQueue),
    /// Delete a queue with its messages. Its dead letters stay
    Delete(WholeQueue),
    /// Show queues, messages and dead letters in a browser
    Dashboard(Serve),
    /// Serve the counts of queues to Prometheus, and nothing else
    Metrics(Metrics),
    /// Create or update the schema on PostgreSQL or SQLite, while services keep running
    Migrate {
        /// How long to wait for open transactions. On PostgreSQL, services can be held up for this long [default: 2s]
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        lock_wait: Option<Duration>,
    },
    /// Print the completions for a shell, as in `source <(windlass completions bash)`
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Publish {
    /// The queue, such as `orders`
    pub(crate) queue: String,

    /// The body of one message [default: one message for each line of standard input]
    #[arg(value_name = "BODY")]
    pub(crate) message: Option<String>,

    /// A file with one JSON body on each line, or from `dlq export`. Bad lines are named and left out
    #[arg(long, short, conflicts_with = "message")]
    pub(crate) file: Option<PathBuf>,

    /// The id of the message [default: a random one]
    #[arg(long, requires = "message")]
    pub(crate) id: Option<String>,

    /// The key of each message, by which a keyed queue orders or limits it
    #[arg(long)]
    pub(crate) key: Option<String>,

    /// A header for each message. Can be repeated
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    pub(crate) headers: Vec<(String, String)>,

    /// Deliver the messages after this time, such as 90s or 2h
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) delay: Option<Duration>,

    /// Start at this line of the input, to resume an interrupted publish [default: 1]
    #[arg(long, value_name = "NUMBER", conflicts_with = "message", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) start_line: Option<u64>,

    /// The size of the longest line [default: 32 MiB]
    #[arg(long, value_name = "BYTES", conflicts_with = "message")]
    pub(crate) max_line_bytes: Option<usize>,

    /// Check the lines, and publish nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

fn parse_header(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) =
        text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("write NAME=VALUE")?;
    Ok((name.into(), value.into()))
}

#[derive(Debug, Args)]
pub(crate) struct Relay {
    /// The queue in which your transactions store their messages, such as `outbox`
    pub(crate) queue: String,

    /// The URL of the broker of the destinations, without a password [default: the environment variable
    /// WINDLASS_TO_URL]
    #[arg(long, value_name = "URL")]
    to_url: Option<String>,

    /// Publish at most this many messages at once [default: 512]
    #[arg(long, value_name = "COUNT")]
    pub(crate) max_concurrent: Option<usize>,
}

#[derive(Debug, Args)]
pub(crate) struct Move {
    /// The queue that has the messages
    pub(crate) queue: String,

    /// The existing queue that gets them
    pub(crate) destination: String,

    /// The URL of the broker of the destination, without a password [default: the environment variable
    /// WINDLASS_TO_URL, or else the same broker]
    #[arg(long, value_name = "URL")]
    to_url: Option<String>,

    /// At most this many messages
    #[arg(long, short = 'n', value_name = "COUNT")]
    pub(crate) limit: Option<usize>,

    /// Move at most this many per second
    #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rate: Option<u32>,

    /// Count the messages, and move nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Watched {
    /// The queues [default: all]
    #[arg(value_name = "QUEUE")]
    pub(crate) queues: Vec<String>,

    /// The time without an ack after which a queue is stuck. Set it above your longest job [default: 3m]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) stuck_after: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    #[command(flatten)]
    pub(crate) watched: Watched,

    /// Count again until Ctrl-C, which also finds handlers that hang or fail. With `--json`, print one line for each count
    #[arg(long, short)]
    pub(crate) watch: bool,

    /// The pause between two counts. Rates need at least 2s. Without `--watch`, 0s counts only once [default: 2s, and 0s
    /// for `--json` without `--watch`]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) interval: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct Serve {
    #[command(flatten)]
    pub(crate) watched: Watched,

    /// The address of the dashboard. Any other than loopback needs a token in WINDLASS_DASHBOARD_TOKEN
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8470")]
    pub(crate) listen: SocketAddr,
}

#[derive(Debug, Args)]
pub(crate) struct Metrics {
    #[command(flatten)]
    pub(crate) watched: Watched,

    /// The address of `/metrics`, which has the names and the counts of the queues, and needs no login
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:9470")]
    pub(crate) listen: SocketAddr,
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The queues, such as `orders parcels`
    #[arg(required_unless_present = "topology", value_name = "QUEUE")]
    pub(crate) queues: Vec<String>,

    /// On RabbitMQ, declare exactly the exchanges, queues and bindings in this TOML file
    #[arg(long, value_name = "FILE", conflicts_with_all = ["queues", "max_per_key", "deployment"])]
    pub(crate) topology: Option<PathBuf>,

    /// Create keyed queues, with at most this many messages of a key in flight. 1 keeps the order of each key
    #[arg(long, value_name = "COUNT")]
    pub(crate) max_per_key: Option<usize>,

    /// For `--admin-url`, a TOML file with the deployment to which the queues are added. The password for its `user` is in
    /// WINDLASS_ADMIN_SERVICE_PASSWORD [default: keep 100,000 dead letters for 30 days]
    #[arg(long, value_name = "FILE")]
    pub(crate) deployment: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct Convert {
    /// The queue, such as `orders`
    pub(crate) queue: String,

    /// Allow at most this many messages of a key in flight. 1 keeps the order of each key
    #[arg(long, value_name = "COUNT", required_unless_present = "plain")]
    pub(crate) max_per_key: Option<usize>,

    /// Convert back to a plain queue, as before a rollback to windlass 0.1.2
    #[arg(long, conflicts_with = "max_per_key")]
    plain: bool,
}

impl Command {
    /// Returns true if the command can change the broker. The dashboard refuses its changes itself.
    fn changes(&self) -> bool {
        match self {
            Self::Create(_) | Self::Relay(_) | Self::Convert(_) | Self::Migrate { .. } => true,
            Self::Publish(Publish { dry_run, .. })
            | Self::Move(Move { dry_run, .. })
            | Self::Dlq(Dlq::Redrive { dry_run, .. }) => !dry_run,
            Self::Dlq(Dlq::Edit { consent, .. } | Dlq::Purge { consent, .. })
            | Self::Messages(Messages::RunNow { consent, .. } | Messages::Delete { consent, .. })
            | Self::Empty(WholeQueue { consent, .. })
            | Self::Delete(WholeQueue { consent, .. }) => !consent.dry_run,
            Self::Dlq(Dlq::Summary(_) | Dlq::List(_) | Dlq::Peek { .. } | Dlq::Export(_))
            | Self::Messages(Messages::List(_) | Messages::Peek { .. })
            | Self::Status(_)
            | Self::Dashboard(_)
            | Self::Metrics(_)
            | Self::Completions { .. } => false,
        }
    }
}

impl Cli {
    /// Moves the value of a deprecated option to its new name. Returns a warning if there was one.
    pub(crate) fn replace_deprecated(&mut self) -> Option<&'static str> {
        let Command::Dlq(Dlq::Redrive { selection, younger_than, .. }) = &mut self.command else {
            return None;
        };
        selection.newer_than = Some(younger_than.take()?);
        Some("`--younger-than` is deprecated; use `--newer-than`")
    }

    pub(crate) fn source_options(&self) -> SourceOptions {
        let mut options = SourceOptions::default().with_body(self.source.body.clone().unwrap_or_default());
        options.dead_letter_queue.clone_from(&self.source.dead_letter_queue);
        options.group.clone_from(&self.source.group);
        options
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.read_only
            || variable("WINDLASS_READ_ONLY").is_some_and(|value| !matches!(&*value, "0" | "false"))
    }

    /// Refuses a forbidden change, and options that the command would ignore.
    pub(crate) fn check(&self) -> Result<()> {
        if self.is_read_only() && self.command.changes() {
            let text =
                "`--read-only` or WINDLASS_READ_ONLY forbids all changes; remove it, or pass `--dry-run`";
            return Err(Error::new(ErrorKind::Invalid, "run command").with_message(text));
        }
        let (command, operation) = match self.command {
            Command::Create(_) => ("create", "create queue"),
            Command::Publish(_) => ("publish", "publish"),
            Command::Convert(_) => ("convert", "convert queue"),
            Command::Migrate { .. } => ("migrate", "migrate"),
            _ => return Ok(()),
        };
        if self.source_options() == SourceOptions::default() {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Invalid, operation).with_message(format!(
            "`{command}` takes none of `--dead-letter-queue`, `--group` and `--body`; remove them, and on Kafka put the \
             group in the URL"
        )))
    }

    /// Returns the settings of the broker: `--url`, or else the environment variables.
    pub(crate) fn settings(&self) -> Result<Settings> {
        let text = "there is no broker URL; set the environment variable WINDLASS_URL, or pass `--url`";
        settings(self.url.as_deref(), "--url", "WINDLASS")?.ok_or_else(|| invalid(text.into()))
    }

    /// Returns the settings of the broker to which messages move, if it is another one.
    pub(crate) fn destination(&self) -> Result<Option<Settings>> {
        let (queue, destination, to_url) = match &self.command {
            Command::Move(Move { queue, destination, to_url, .. }) => (queue, destination, to_url),
            Command::Relay(Relay { to_url, .. }) => {
                let text = "the relay has no broker to publish to; set the environment variable WINDLASS_TO_URL, or pass `--to-url`";
                let other = settings(to_url.as_deref(), "--to-url", "WINDLASS_TO")?;
                return other.map(Some).ok_or_else(|| invalid(text.into()));
            }
            _ => return Ok(None),
        };
        let (own, other) = (self.settings()?, settings(to_url.as_deref(), "--to-url", "WINDLASS_TO")?);
        if queue == destination && other.as_ref().is_none_or(|other| *other == own) {
            let text =
                format!("queue \"{queue}\" is its own destination; name another queue, or pass `--to-url`");
            return Err(Error::new(ErrorKind::Invalid, "move").with_message(text));
        }
        Ok(other.filter(|other| *other != own))
    }
}

/// Returns the URL of an option, or else the settings in the environment variables with this prefix.
fn settings(url: Option<&str>, option: &str, prefix: &str) -> Result<Option<Settings>> {
    match url {
        Some(url) if has_password(url) => Err(invalid(format!(
            "`{option}` contains a password, which other users of this machine can read; set the environment variable \
             {prefix}_URL instead"
        ))),
        Some(url) => Ok(Some(Settings::new(url))),
        None => Ok(Some(Settings::default().with_env(prefix)?).filter(|settings| !settings.url.is_empty())),
    }
}

fn invalid(text: String) -> Error {
    Error::new(ErrorKind::Invalid, "connect").with_message(text)
}

/// Returns an environment variable, unless it is empty.
pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn has_password(url: &str) -> bool {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    // On NATS, a login without a password is a token.
    let is_nats = url.trim_start().to_lowercase().starts_with("nats:");
    address.rsplit_once('@').is_some_and(|(user, _)| is_nats || user.contains(':'))
        || address.contains("password=")
}
