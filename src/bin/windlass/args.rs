//! The command line, and the connection settings from the environment. The doc comments of the clap types are the help
//! texts.

pub(crate) mod letters;
pub(crate) mod limits;
pub(crate) mod live;
pub(crate) mod registry;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use clap::{Args, Parser, Subcommand};
use windlass::connection::Settings;
use windlass::source::{Body, SourceOptions};
use windlass::{Error, ErrorKind, Result};

use self::letters::Dlq;
use self::limits::Limit;
use self::live::Messages;
pub(crate) use self::live::{Consent, Filter, WholeQueue};
use self::registry::Registry;

const AFTER_HELP: &str = "\
Exit codes:
  0  success
  1  the broker is unreachable or rejected the request
  2  the arguments, the URL or an input line are invalid, or --read-only blocked the command
  3  the queue does not exist
  4  incomplete: the change was not confirmed, or the command stopped early or skipped messages

Broker URLs:
  RabbitMQ    amqp://HOST, amqps://HOST, or amqp10://HOST and amqps10://HOST for AMQP 1.0
  PostgreSQL  postgres://HOST/DATABASE
  SQLite      sqlite://FILE
  Redis       redis://HOST, rediss://HOST
  BullMQ      bullmq://HOST, bullmqs://HOST
  NATS        nats://HOST
  Amazon SQS  sqs://REGION
  Kafka       kafka://HOST?group=NAME (requires a build with `--features cli,kafka`)

Environment:
  WINDLASS_URL sets the broker URL, and may contain a password. The following variables override individual settings
  in WINDLASS_URL. They do not apply to a URL that is passed with --url:
    WINDLASS_HOST, WINDLASS_PORT, WINDLASS_DATABASE, WINDLASS_USER, WINDLASS_PASSWORD, WINDLASS_PASSWORD_FILE,
    WINDLASS_TLS, WINDLASS_TLS_CA_FILE, WINDLASS_TLS_CERTIFICATE_FILE, WINDLASS_TLS_KEY_FILE,
    WINDLASS_TLS_SERVER_NAME, WINDLASS_TLS_VERIFY, WINDLASS_STARTUP_TIMEOUT_MS, WINDLASS_PUBLISH_TIMEOUT_MS,
    WINDLASS_LEASE_MS, WINDLASS_PAYLOAD_COMPRESSION, WINDLASS_DEAD_LETTER_MAX_AGE_DAYS,
    WINDLASS_DEAD_LETTER_MAX_MESSAGES";

const PUBLISH_HELP: &str = r#"JSON Lines:
  Each line is the JSON body of one message. To set an id, a key or headers for a single line, use the format that
  `dlq export` writes:
    {"windlass_message": 1, "id": "m-1", "headers": {"windlass-key": "item-7"}, "body": "{\"item\": 7}"}
  Its other optional fields are content_type, content_encoding, correlation_id, route, amqp, and body_base64 for a
  binary body. A header is a JSON value, or a typed value such as {"$i32": 3} or {"$bytes": "AP8="}.
  The header windlass-priority sets the priority of a line.
  On an SQS FIFO queue, set the header MessageGroupId as well.

Latest-only messages:
  To let each message replace older waiting messages with the same key (`latest_only`), pass
  `--header windlass-latest=true`. The flag marks every line. The same header inside a line is ignored, so that an old
  export cannot replace newer messages. This requires a keyed queue on PostgreSQL or SQLite.

Resuming:
  After Ctrl-C, the command prints how many messages it published and the line to pass to `--start-line`.
  If the broker fails midway, the error names that line. Resuming there may duplicate some messages."#;

const CREATE_HELP: &str = r#"Deployment file (every field is optional; by default, dead letters have no limit):
  vhost = "shop"
  user = "shop-service"
  permissions = { configure = ".*", write = ".*", read = ".*" }
  topics = ["prices"]
  dead_letter_max_age_days = 14
  dead_letter_max_messages = 500000

  [queues]
  bills = { max-length = 50000 }  # additional keys for the queue's policy"#;

const GLOBAL: &str = "Global options";

/// Inspect and manage message queues and their dead letters
#[derive(Debug, Parser)]
#[command(name = "windlass", version, after_help = AFTER_HELP)]
pub(crate) struct Cli {
    /// Broker URL, such as redis://localhost. If the URL contains a password, set WINDLASS_URL instead
    /// [default: $WINDLASS_URL]
    #[arg(long, global = true, help_heading = GLOBAL)]
    url: Option<String>,

    /// Print the output as JSON
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub(crate) json: bool,

    /// Block all changes, including those from the dashboard. Can also be enabled with WINDLASS_READ_ONLY=1
    #[arg(long, global = true, help_heading = GLOBAL)]
    read_only: bool,

    /// URL of the RabbitMQ management API, used to list queues and to create policies. Requires WINDLASS_ADMIN_USER
    /// and WINDLASS_ADMIN_PASSWORD [default: $WINDLASS_ADMIN_URL]. `create` does not read WINDLASS_ADMIN_URL, so pass
    /// this flag to it
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "URL")]
    pub(crate) admin_url: Option<String>,

    /// PEM file with additional CA certificates to trust for the management API
    #[arg(long, global = true, help_heading = GLOBAL, value_name = "FILE")]
    pub(crate) admin_ca_file: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) registry: Registry,

    #[command(flatten)]
    source: Source,

    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Consumer options (use the same values as the queue's consumers)")]
struct Source {
    /// Name of the dead-letter queue [default: QUEUE.dlq; on Kafka, QUEUE.GROUP.dlq; on NATS, QUEUE@GROUP.dlq; on SQS,
    /// the redrive policy's target]
    #[arg(long, global = true, value_name = "NAME")]
    dead_letter_queue: Option<String>,

    /// Consumer group, or durable consumer on NATS [default: `windlass`; on Kafka, the group in the URL]
    #[arg(long, global = true, value_name = "NAME")]
    group: Option<String>,

    /// Where to find the message body. On Redis, pass `field:NAME` to read one field, or `all-fields` to read them all.
    /// On SQS, pass `sns` or `event-bridge` to unwrap an SNS or EventBridge envelope
    #[arg(long, global = true, value_name = "FORMAT", value_parser = parse_body)]
    body: Option<Body>,
}

fn parse_body(text: &str) -> Result<Body, &'static str> {
    match (text, text.strip_prefix("field:")) {
        (_, Some(name)) => Ok(Body::Field(name.to_owned())),
        ("all-fields", _) => Ok(Body::AllFields),
        ("sns", _) => Ok(Body::Sns),
        ("event-bridge", _) => Ok(Body::EventBridge),
        _ => Err("expected `field:NAME`, `all-fields`, `sns` or `event-bridge`"),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create queues and their dead-letter queues if they do not exist
    Create(Create),
    /// Convert a plain queue to a keyed queue or back, keeping its messages. Services can keep running
    Convert(Convert),
    /// Show the message counts, throughput and health of queues
    Status(Status),
    /// Inspect or delete the messages in a queue, or make delayed messages ready for delivery now
    #[command(subcommand)]
    Messages(Messages),
    /// Inspect, export, redrive or purge the dead letters of a queue
    #[command(subcommand)]
    Dlq(Dlq),
    /// Publish one message, or many from a JSON Lines file
    Publish(Publish),
    /// Move messages to another queue, on the same broker or a different one
    Move(Move),
    /// Forward messages from an outbox to their destinations until stopped
    Relay(Relay),
    /// Delete all waiting messages from a queue, keeping the queue and its dead letters
    Empty(WholeQueue),
    /// Delete a queue and its messages, keeping its dead letters
    Delete(WholeQueue),
    /// Show or end the pause of a shared rate limit
    #[command(subcommand)]
    Limit(Limit),
    /// Serve a web dashboard for queues, messages and dead letters
    Dashboard(Serve),
    /// Serve queue metrics for Prometheus
    Metrics(Metrics),
    /// Create or upgrade the PostgreSQL or SQLite schema. Services can keep running
    Migrate {
        /// How long to wait for open transactions. On PostgreSQL, publishers and consumers may have to wait this
        /// long too
        #[arg(long, value_name = "TIME", default_value = "2s", value_parser = humantime::parse_duration)]
        lock_wait: Duration,
    },
    /// Generate a shell completion script, for example `source <(windlass completions bash)`
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Args)]
#[command(after_help = PUBLISH_HELP)]
pub(crate) struct Publish {
    /// Queue to publish to
    pub(crate) queue: String,

    /// Message body. If omitted, JSON Lines are read from `--file` or standard input
    #[arg(value_name = "BODY")]
    pub(crate) message: Option<String>,

    /// Read messages from a JSON Lines file, or `-` for standard input. Invalid lines are reported and skipped
    #[arg(long, short, conflicts_with = "message")]
    pub(crate) file: Option<PathBuf>,

    /// Message id [default: randomly generated]
    #[arg(long, requires = "message")]
    pub(crate) id: Option<String>,

    /// Key to set on every message. Keyed queues use it for ordering and fairness
    #[arg(long)]
    pub(crate) key: Option<String>,

    /// Priority to set on every message, from 0 to 255. Higher numbers are delivered first
    #[arg(long, value_name = "NUMBER")]
    pub(crate) priority: Option<u8>,

    /// Header to set on every message. Can be repeated
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    pub(crate) headers: Vec<(String, String)>,

    /// Delay delivery by this duration, such as 90s or 2h
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) delay: Option<Duration>,

    /// Start at this line of the input, to resume an interrupted publish [default: 1]
    #[arg(long, value_name = "NUMBER", conflicts_with = "message", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) start_line: Option<u64>,

    /// Maximum size of an input line [default: 32 MiB]
    #[arg(long, value_name = "BYTES", conflicts_with = "message")]
    pub(crate) max_line_bytes: Option<usize>,

    /// Validate the input without publishing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
}

fn positive() -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..)
}

fn parse_header(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) =
        text.split_once('=').filter(|(name, _)| !name.trim().is_empty()).ok_or("expected NAME=VALUE")?;
    Ok((name.trim().into(), value.trim().into()))
}

#[derive(Debug, Args)]
pub(crate) struct Relay {
    /// Outbox queue that your transactions write to, such as `outbox`
    pub(crate) queue: String,

    /// URL of the destination broker. If the URL contains a password, set WINDLASS_TO_URL instead
    /// [default: $WINDLASS_TO_URL]
    #[arg(long, value_name = "URL")]
    to_url: Option<String>,

    /// Maximum number of messages to publish concurrently [default: 512]
    #[arg(long, value_name = "COUNT", value_parser = positive())]
    pub(crate) max_concurrent: Option<usize>,
}

#[derive(Debug, Args)]
pub(crate) struct Move {
    /// Queue to move messages from
    pub(crate) queue: String,

    /// Queue to move messages to. Must already exist
    pub(crate) destination: String,

    /// URL of the destination broker. If the URL contains a password, set WINDLASS_TO_URL instead
    /// [default: $WINDLASS_TO_URL, or the same broker]
    #[arg(long, value_name = "URL")]
    to_url: Option<String>,

    /// Maximum number of messages to move
    #[arg(long, short = 'n', value_name = "COUNT")]
    pub(crate) limit: Option<usize>,

    /// Maximum number of messages to move per second
    #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rate: Option<u32>,

    /// Show how many messages would be moved, without moving them
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Watched {
    /// Queues to include [default: all]
    #[arg(value_name = "QUEUE")]
    pub(crate) queues: Vec<String>,

    /// Report a backlog as stuck after this long without an ack. Should exceed your longest job [default: 3m]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) stuck_after: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    #[command(flatten)]
    pub(crate) watched: Watched,

    /// Refresh until stopped. Watch for at least a minute to detect hanging or failing handlers. With `--json`, print
    /// one line per refresh
    #[arg(long, short)]
    pub(crate) watch: bool,

    /// Time between samples. Use 2s or more to measure throughput, or 0s to skip the measurement [default: 2s; 0s for
    /// `--json` without `--watch`]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub(crate) interval: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct Serve {
    #[command(flatten)]
    pub(crate) watched: Watched,

    /// Address to listen on. A non-loopback address requires a token in WINDLASS_DASHBOARD_TOKEN. Without that variable,
    /// the dashboard generates a token at each start, and prints it in its address
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8470")]
    pub(crate) listen: SocketAddr,
}

#[derive(Debug, Args)]
pub(crate) struct Metrics {
    #[command(flatten)]
    pub(crate) watched: Watched,

    /// Address to listen on. `/metrics` exposes queue names and counts without authentication
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:9470")]
    pub(crate) listen: SocketAddr,
}

#[derive(Debug, Args)]
#[command(after_help = CREATE_HELP)]
pub(crate) struct Create {
    /// Queues to create, such as `orders parcels`
    #[arg(required_unless_present = "topology", value_name = "QUEUE")]
    pub(crate) queues: Vec<String>,

    /// Declare the exchanges, queues and bindings in this TOML file, or in a definitions.json export (RabbitMQ only)
    #[arg(long, value_name = "FILE", conflicts_with_all = ["queues", "max_per_key", "deployment"])]
    pub(crate) topology: Option<PathBuf>,

    /// Create keyed queues with at most this many messages in flight per key. Use 1 to process each key in order
    #[arg(long, value_name = "COUNT", value_parser = positive())]
    pub(crate) max_per_key: Option<usize>,

    /// TOML file with the RabbitMQ virtual host, user and policies to create. Requires `--admin-url`. The password of a new
    /// user is read from WINDLASS_ADMIN_SERVICE_PASSWORD
    #[arg(long, value_name = "FILE")]
    pub(crate) deployment: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct Convert {
    /// Queue to convert
    pub(crate) queue: String,

    /// Maximum number of messages in flight per key. Use 1 to process each key in order
    #[arg(long, value_name = "COUNT", value_parser = positive(), required_unless_present = "plain")]
    pub(crate) max_per_key: Option<usize>,

    /// Convert back to a plain queue
    #[arg(long, conflicts_with = "max_per_key")]
    plain: bool,
}

impl Command {
    /// Returns true if the command can change the broker. The dashboard refuses its changes itself.
    fn changes(&self) -> bool {
        match self {
            Self::Create(_)
            | Self::Relay(_)
            | Self::Convert(_)
            | Self::Migrate { .. }
            | Self::Limit(Limit::Resume { .. }) => true,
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
            | Self::Limit(Limit::Status { .. })
            | Self::Dashboard(_)
            | Self::Metrics(_)
            | Self::Completions { .. } => false,
        }
    }
}

impl Cli {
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

    /// Returns the URL of the management API: `--admin-url`, or else WINDLASS_ADMIN_URL.
    pub(crate) fn management_url(&self) -> Option<String> {
        // The variable is not enough for a deployment, which changes the broker. Without its login, it must not stop
        // the commands that need no list.
        let has_login =
            ["WINDLASS_ADMIN_USER", "WINDLASS_ADMIN_PASSWORD"].iter().all(|name| variable(name).is_some());
        let from_variable = variable("WINDLASS_ADMIN_URL")
            .filter(|_| has_login && !matches!(self.command, Command::Create(_)));
        self.admin_url.clone().or(from_variable)
    }

    /// Refuses a forbidden change, and options that the command would ignore.
    pub(crate) fn check(&self) -> Result<()> {
        if self.is_read_only() && self.command.changes() {
            let text = "read-only mode forbids all changes; remove `--read-only` and unset WINDLASS_READ_ONLY to allow them";
            return Err(Error::new(ErrorKind::Invalid, "run command").with_message(text));
        }
        let (command, operation) = match self.command {
            Command::Create(_) => ("create", "create queue"),
            Command::Publish(_) => ("publish", "publish"),
            Command::Convert(_) => ("convert", "convert queue"),
            Command::Migrate { .. } => ("migrate", "migrate"),
            Command::Limit(_) => ("limit", "use shared limit"),
            _ => return Ok(()),
        };
        if self.source_options() == SourceOptions::default() {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Invalid, operation).with_message(format!(
            "`{command}` does not support `--dead-letter-queue`, `--group` or `--body`; remove them (on Kafka, put \
             the group in the URL)"
        )))
    }

    /// Returns the settings of the broker: `--url`, or else the environment variables.
    pub(crate) fn settings(&self) -> Result<Settings> {
        let text = "missing broker URL; set the environment variable WINDLASS_URL, or pass `--url`";
        settings(self.url.as_deref(), "--url", "WINDLASS")?.ok_or_else(|| invalid(text.into()))
    }

    /// Returns the settings of the broker to which messages move, if it is another one.
    pub(crate) fn destination(&self) -> Result<Option<Settings>> {
        let (queue, destination, to_url) = match &self.command {
            Command::Move(Move { queue, destination, to_url, .. }) => (queue, destination, to_url),
            Command::Relay(Relay { to_url, .. }) => {
                let text = "missing URL of the destination broker; set the environment variable WINDLASS_TO_URL, or pass `--to-url`";
                let other = settings(to_url.as_deref(), "--to-url", "WINDLASS_TO")?;
                return other.map(Some).ok_or_else(|| invalid(text.into()));
            }
            _ => return Ok(None),
        };
        let (own, other) = (self.settings()?, settings(to_url.as_deref(), "--to-url", "WINDLASS_TO")?);
        if queue == destination && other.as_ref().is_none_or(|other| *other == own) {
            let text = format!(
                "cannot move queue \"{queue}\" to itself; choose another destination, or pass `--to-url`"
            );
            return Err(Error::new(ErrorKind::Invalid, "move").with_message(text));
        }
        Ok(other.filter(|other| *other != own))
    }
}

/// Returns the URL of an option, or else the settings in the environment variables with this prefix.
fn settings(url: Option<&str>, option: &str, prefix: &str) -> Result<Option<Settings>> {
    match url {
        Some(url) if has_password(url) => Err(invalid(format!(
            "`{option}` contains a password, which other users can see in the process list; set the \
             environment variable {prefix}_URL instead"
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
    let is_nats = ["nats:", "tls:"].iter().any(|scheme| url.trim_start().to_lowercase().starts_with(scheme));
    address.rsplit_once('@').is_some_and(|(user, _)| is_nats || user.contains(':'))
        || ["password=", "pass="].iter().any(|parameter| address.to_lowercase().contains(parameter))
}
