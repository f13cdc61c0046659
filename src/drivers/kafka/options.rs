//! Turns the URL and the settings into those of librdkafka. Does no I/O.
//!
//! [`Options::take`] validates the URL once. Each kind of client then derives its settings from the common ones. The
//! user's value wins over one from `add_defaults`, but not over one from `set`. `docs/reference/kafka.md` lists the
//! parameters.

use std::num::NonZeroUsize;
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::KafkaError;
use rdkafka::types::RDKafkaConfRes;

use super::names::{Names, Role, Topic, check_topic};
use super::signals;
use crate::codec::queue::check_name;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;
use crate::network::connection::{Tls, Verify};
use crate::network::url::{Url, invalid, wrong_value};

pub(super) const PORT: u16 = 9092;
pub(super) const STRATEGY: &str = "partition.assignment.strategy";

/// The default timeout for requests. It outlasts the election of a new leader, which takes about 13 s.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The default time for which a rebalance waits for handlers.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(30);

/// The default of `max.poll.interval.ms`: the time for which a group waits for a member in a rebalance.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(300);

/// The part of that time in which a member notices the rebalance and commits, unless that is more than half.
const REBALANCE_MARGIN: Duration = Duration::from_secs(5);

const COMMIT_INTERVAL: Duration = Duration::from_millis(200);
const COMMIT_INTERVALS: &str = "a number of milliseconds from 1 to 3600000";

/// The default limit for the members of one `Broker` in a group. Each has its own threads and two connections.
const MAX_MEMBERS: usize = 16;

/// The time after which an unchanged offset is committed again. A broker can expire offsets after one minute.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);

/// The default time between two searches for new topics and partitions.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The time after which a client gives up a silent broker, and asks for the new leaders. The cluster needs 9 s to elect
/// them.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(12);

/// The first request timeout of a member with the classic protocol.
///
/// A commit and a leave share their connection with a join, which can wait 45 s for a crashed member. After this time and
/// up to a second more, the client sends them on a new connection. That must fit into the time for closing a source.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(3_500);

/// The default session timeout of both protocols.
const SESSION_TIMEOUT: Duration = Duration::from_secs(45);

const SOCKET_TIMEOUT_MS: &str = "socket.timeout.ms";
const MAX_POLL: &str = "max.poll.interval.ms";
const REFRESH: &str = "topic.metadata.refresh.interval.ms";

/// Aliases of settings, and the names that this driver uses. If both names were set, either value could win.
const ALIASES: [(&str, &str); 7] = [
    ("auto.commit.enable", "enable.auto.commit"),
    ("compression.codec", "compression.type"),
    ("delivery.timeout.ms", "message.timeout.ms"),
    ("metadata.broker.list", "bootstrap.servers"),
    ("queue.buffering.max.ms", "linger.ms"),
    ("request.required.acks", "acks"),
    ("sasl.mechanisms", "sasl.mechanism"),
];

/// Settings on which the guarantees depend.
const FIXED: [(&str, &str); 6] = [
    ("acks", "all"),
    ("allow.auto.create.topics", "false"),
    ("delivery.report.only.error", "false"),
    ("enable.auto.commit", "false"),
    ("enable.auto.offset.store", "false"),
    ("enable.partition.eof", "false"),
];

/// Settings that are refused, with the fix.
const REFUSED: [(&str, &str); 5] = [
    ("bootstrap.servers", "list the hosts after `kafka://`"),
    ("group.id", "use `group`"),
    ("message.timeout.ms", "use `publish_timeout_ms`"),
    ("sasl.jaas.config", "use `kafka://user:password@host`"),
    ("transactional.id", "remove it, because windlass does not publish in transactions"),
];

pub(super) const DEFAULT_LINGER_MS: &str = "1";

const PRODUCER: [(&str, &str); 5] = [
    // librdkafka cannot set the time of its keepalive, so it closes an idle connection before a gateway forgets it.
    ("connections.max.idle.ms", "180000"),
    ("enable.idempotence", "true"),
    ("linger.ms", DEFAULT_LINGER_MS),
    // The broker decides, because its limit applies after compression.
    ("message.max.bytes", "100000000"),
    // The hash of the Java client.
    ("partitioner", "murmur2_random"),
];

/// Small buffers that are refilled soon. A record needs about 600 bytes besides its content.
const CONSUMER: [(&str, &str); 6] = [
    // A broker sends the bytes from its disk without checking them.
    ("check.crcs", "true"),
    ("fetch.max.bytes", "1048576"),
    ("fetch.queue.backoff.ms", "10"),
    ("queued.max.messages.kbytes", "8192"),
    ("queued.min.messages", "20000"),
    // The client triples its buffer until a record with zstd fits, and gives up above this size.
    ("receive.message.max.bytes", "310000000"),
];

/// The first record of a partition in which the group has no offset.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Start {
    Earliest,
    Latest,
}

/// The kind of SASL login.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Sasl {
    None,
    Password,
    Token,
}

pub(super) struct Options {
    pub(super) names: Names,
    start: Start,
    /// True if `latest` applies to each partition without a commit, and not only to a group without any.
    pub(super) is_latest_per_partition: bool,
    pub(super) sasl: Sasl,
    pub(super) publish_timeout: Duration,
    pub(super) revoke_timeout: Duration,
    pub(super) commit_interval: Duration,
    pub(super) max_members: usize,
    /// The settings that all clients have in common.
    client: ClientConfig,
}

impl Options {
    /// Takes all parameters from the URL.
    pub(super) fn take(endpoint: &mut Endpoint) -> Result<Self> {
        let url = &mut endpoint.url;
        if !url.path.is_empty() {
            return Err(invalid("the URL cannot contain a path; use the form `kafka://host?group=billing`"));
        }
        for (name, _) in &mut url.parameters {
            *name = usual_name(name).into();
        }
        let (group, retry_topic, prefix) =
            (url.take("group"), url.take("retry_topic"), url.take("topic_prefix"));
        prefix
            .as_deref()
            .map(check_topic)
            .transpose()
            .map_err(|error| error.with_context("parameter", "topic_prefix"))?;
        let names = Names { group, retry_topic, prefix: prefix.unwrap_or_default() };
        let group = names.group.iter().try_for_each(|group| check_name("read settings", group));
        group.map_err(|error| error.with_context("parameter", "group"))?;
        names.retry_topic.as_deref().map(check_topic).transpose()?;
        let revoke_timeout = url.take_as("revoke_timeout_ms", "a number of milliseconds")?;
        let start = match url.take("auto.offset.reset").map(|start| start.to_ascii_lowercase()).as_deref() {
            None | Some("earliest" | "smallest" | "beginning") => Start::Earliest,
            Some("latest" | "largest" | "end") => Start::Latest,
            Some(_) => return Err(wrong_value("auto.offset.reset", "`earliest` or `latest`")),
        };
        let is_latest_per_partition = match url.take("latest_applies_to").as_deref() {
            None | Some("group") => false,
            Some("partition") => true,
            Some(_) => return Err(wrong_value("latest_applies_to", "`group` or `partition`")),
        };
        let commit_interval = match url.take_as("commit_interval_ms", COMMIT_INTERVALS)? {
            None => COMMIT_INTERVAL,
            Some(millis @ 1..=3_600_000) => Duration::from_millis(millis),
            Some(_) => return Err(wrong_value("commit_interval_ms", COMMIT_INTERVALS)),
        };
        let max_members = url
            .take_as("max_members", "a whole number of at least 1")?
            .map_or(MAX_MEMBERS, NonZeroUsize::get);
        let mut client = ClientConfig::new();
        client.set_log_level(RDKafkaLogLevel::Debug).set("bootstrap.servers", hosts(url));
        client.set("client.id", "windlass").set("socket.keepalive.enable", "true");
        // By default, a client needs 30 s to believe that a topic is gone.
        client.set("topic.metadata.propagation.max.ms", "3000");
        let sasl = take_security(endpoint, &mut client)?;
        take_client_settings(&mut endpoint.url, &mut client)?;
        // librdkafka refuses a maximum below `reconnect.backoff.ms`, so this default could clash with the user's value.
        if client.get("reconnect.backoff.ms").is_none() {
            add_defaults(&mut client, [("reconnect.backoff.max.ms", "2000")]);
        }
        Ok(Self {
            names,
            start,
            is_latest_per_partition,
            sasl,
            publish_timeout: endpoint.publish_timeout.unwrap_or(REQUEST_TIMEOUT),
            revoke_timeout: fit_revoke_timeout(revoke_timeout.map(Duration::from_millis), &mut client)?,
            commit_interval,
            max_members,
            client,
        })
    }

    pub(super) fn admin(&self) -> ClientConfig {
        self.client.clone()
    }

    /// Returns the settings of the producer for `publish`.
    pub(super) fn publisher(&self) -> ClientConfig {
        let mut config = self.client.clone();
        add_defaults(&mut config, PRODUCER);
        // A higher limit for publishing can be meant for large records on a slow link.
        let silence = (SILENCE_TIMEOUT
            * self.publish_timeout.div_duration_f32(REQUEST_TIMEOUT).clamp(1.0, 25.0) as u32)
            .as_millis();
        add_defaults(&mut config, [(SOCKET_TIMEOUT_MS, &silence.to_string())]);
        config
    }

    /// Returns the settings of the producer for retries and dead letters.
    pub(super) fn copier(&self) -> ClientConfig {
        let mut config = self.client.clone();
        // A worker waits for each copy, and other programs have chosen its size.
        config.remove("linger.ms").remove("message.max.bytes");
        add_defaults(&mut config, PRODUCER);
        // The original may have fitted only because it was compressed.
        add_defaults(&mut config, [("compression.type", "zstd")]);
        config
    }

    /// Returns the settings of the producer whose records a broker refuses after it has checked their permission.
    pub(super) fn prober(&self) -> ClientConfig {
        let mut config = self.copier();
        add_defaults(&mut config, [(SOCKET_TIMEOUT_MS, &SILENCE_TIMEOUT.as_millis().to_string())]);
        config.set("message.timeout.ms", REQUEST_TIMEOUT.as_millis().to_string());
        // `acks=2` is invalid on purpose: it is the reason for the refusal (see `checks::probe_write_permission`).
        config.set("acks", "2").set("enable.idempotence", "false").remove("enable.gapless.guarantee");
        config
    }

    pub(super) fn certificate_files(&self) -> impl Iterator<Item = &str> {
        let kinds = ["ca", "certificate", "key", "keystore"].into_iter();
        kinds.filter_map(|kind| self.client.get(&format!("ssl.{kind}.location")))
    }

    /// Returns true if a member keeps its place in the group while its process restarts.
    pub(super) fn is_static(&self, topic: &Topic) -> bool {
        self.instance(topic).is_some()
    }

    fn instance(&self, topic: &Topic) -> Option<&str> {
        self.client.get("group.instance.id").filter(|_| topic.role != Role::DeadLetters)
    }

    /// Returns true if the partitions without a commit begin at their end.
    ///
    /// By default, only a new group skips records. For any other, such a partition was probably added while the group had
    /// no members, and has only new records.
    pub(super) fn skips_uncommitted(&self, topic: &Topic, has_commits: bool) -> bool {
        topic.role == Role::Main
            && self.start == Start::Latest
            && (!has_commits || self.is_latest_per_partition)
    }

    /// Returns the time between two searches for new topics, partitions and permissions.
    pub(super) fn refresh_interval(&self) -> Duration {
        millis(&self.client, REFRESH).map_or(REFRESH_INTERVAL, |chosen| chosen.max(Duration::from_secs(1)))
    }

    pub(super) fn has_debug_logs(&self) -> bool {
        self.client.get("debug").is_some()
    }

    pub(super) fn has_classic_protocol(&self) -> bool {
        !self.client.get("group.protocol").is_some_and(|protocol| protocol.eq_ignore_ascii_case("consumer"))
    }

    fn consumer(&self) -> ClientConfig {
        let mut config = self.client.clone();
        // This applies only after retention has passed an offset. Then `latest` would skip more records.
        config.set("auto.offset.reset", "earliest").remove("message.max.bytes").remove("group.instance.id");
        add_defaults(&mut config, CONSUMER);
        add_defaults(&mut config, [(SOCKET_TIMEOUT_MS, &SILENCE_TIMEOUT.as_millis().to_string())]);
        config
    }

    /// Returns the `debug` setting with `contexts`, and those that the user has asked for.
    fn debug(&self, contexts: &str) -> String {
        format!("{contexts},{}", self.client.get("debug").unwrap_or(contexts))
    }

    /// Returns the settings of a consumer that only asks for metadata and offsets.
    pub(super) fn inspector(&self, topic: &Topic) -> ClientConfig {
        let mut config = self.consumer();
        // It needs some group to read the commits of any.
        config.set("group.id", topic.group_of_user());
        // Records behind an open transaction wait, too.
        config.set("isolation.level", "read_uncommitted");
        config
    }

    /// Returns the settings of a consumer that joins no group, and stops at the end of a topic.
    pub(super) fn reader(&self, topic: &Topic) -> ClientConfig {
        let mut config = self.consumer();
        config
            .set("group.id", &topic.group)
            .set("enable.partition.eof", "true")
            .set("fetch.wait.max.ms", "10");
        config
    }

    /// Returns the settings of a consumer that joins no group, and fetches for its members.
    pub(super) fn fetcher(&self, topic: &Topic) -> ClientConfig {
        let mut config = self.consumer();
        config.set("group.id", &topic.group).set("debug", self.debug(signals::FETCHER_CONTEXTS));
        // A partition that starts or resumes waits until the current request for the others has returned.
        add_defaults(&mut config, [("fetch.wait.max.ms", "250")]);
        config
    }

    /// Returns the session timeout, unless the broker sets another one for the new protocol.
    pub(super) fn session_timeout(&self) -> Duration {
        millis(&self.client, "session.timeout.ms").unwrap_or(SESSION_TIMEOUT)
    }

    /// Returns the request timeout with which a member starts.
    pub(super) fn first_request_timeout(&self) -> Duration {
        let default = if self.has_classic_protocol() { COMMIT_TIMEOUT } else { SILENCE_TIMEOUT };
        millis(&self.client, SOCKET_TIMEOUT_MS).unwrap_or(default)
    }

    /// Returns the request timeout of a member whose coordinator has turned out to be slow.
    pub(super) fn longest_request_timeout(&self) -> Duration {
        millis(&self.client, SOCKET_TIMEOUT_MS).unwrap_or(SILENCE_TIMEOUT)
    }

    /// Returns the settings of a member of a group. It proposes `strategy`, unless the user has chosen one.
    pub(super) fn member(&self, topic: &Topic, strategy: &str, request_timeout: Duration) -> ClientConfig {
        let mut config = self.consumer();
        if let Some(instance) = self.instance(topic) {
            // Each topic has its own static member, whose id does not depend on the other sources of the process.
            config.set("group.instance.id", format!("{instance}.{}", topic.name));
        }
        config.set("group.id", &topic.group).set(SOCKET_TIMEOUT_MS, request_timeout.as_millis().to_string());
        let contexts =
            if self.has_classic_protocol() { signals::MEMBER_CONTEXTS } else { signals::NEW_MEMBER_CONTEXTS };
        config.set("debug", self.debug(contexts));
        add_defaults(&mut config, [(REFRESH, &REFRESH_INTERVAL.as_millis().to_string())]);
        if self.has_classic_protocol() {
            // A repeated commit comes before the next join if connecting takes longer than its pause, which cannot be
            // shorter than 1 ms.
            add_defaults(&mut config, [("retry.backoff.ms", "1")]);
            // A member learns of a rebalance from its heartbeat.
            add_defaults(&mut config, [(STRATEGY, strategy), ("heartbeat.interval.ms", "1000")]);
            if topic.role == Role::DeadLetters {
                // With any other strategy, a second redrive would interrupt the first.
                config.set(STRATEGY, "cooperative-sticky");
            }
        }
        config
    }
}

fn millis(config: &ClientConfig, name: &str) -> Option<Duration> {
    config.get(name)?.parse().ok().filter(|millis| *millis > 0).map(Duration::from_millis)
}

/// Returns a time for handlers that ends before the group gives their partitions to another member.
fn fit_revoke_timeout(chosen: Option<Duration>, config: &mut ClientConfig) -> Result<Duration> {
    let wanted = chosen.unwrap_or(REVOKE_TIMEOUT);
    let needed = wanted.saturating_add(REBALANCE_MARGIN);
    if needed > REBALANCE_TIMEOUT {
        add_defaults(config, [(MAX_POLL, &needed.as_millis().min(86_400_000).to_string())]);
    }
    let all = millis(config, MAX_POLL).unwrap_or(REBALANCE_TIMEOUT);
    let limit = wanted.min(all - REBALANCE_MARGIN.min(all / 2));
    if chosen.is_some_and(|chosen| limit < chosen) {
        return Err(invalid(format!(
            "`revoke_timeout_ms` can be at most {}, because the group then stops waiting for this member; \
             lower it, or raise `{MAX_POLL}`",
            limit.as_millis()
        )));
    }
    Ok(limit)
}

/// Returns the name of a setting that this driver uses, for an alias or a name with the prefix `topic.`.
fn usual_name(name: &str) -> &str {
    // librdkafka accepts this prefix before each setting of topics. Only some names have it themselves.
    let short =
        name.strip_prefix("topic.").filter(|rest| !rest.starts_with("metadata.") && *rest != "blacklist");
    let name = short.unwrap_or(name);
    ALIASES.into_iter().find(|(alias, _)| *alias == name).map_or(name, |(_, usual)| usual)
}

fn add_defaults<const N: usize>(config: &mut ClientConfig, defaults: [(&str, &str); N]) {
    for (name, value) in defaults {
        if config.get(name).is_none() {
            config.set(name, value);
        }
    }
}

fn hosts(url: &Url) -> String {
    let hosts: Vec<_> = url.hosts.iter().map(|host| host.address(PORT).to_string()).collect();
    if hosts.is_empty() { format!("localhost:{PORT}") } else { hosts.join(",") }
}

/// Takes the SASL and TLS parameters from the URL, and sets `security.protocol` to match.
fn take_security(endpoint: &mut Endpoint, config: &mut ClientConfig) -> Result<Sasl> {
    let url = &mut endpoint.url;
    url.user = url.user.take().or(url.take("sasl.username"));
    url.password = url.password.take().or(url.take("sasl.password"));
    let has_secret =
        url.password.is_some() || endpoint.password_file.is_some() || endpoint.credentials.is_some();
    let mechanism = url.take("sasl.mechanism").map(|mechanism| mechanism.to_ascii_uppercase());
    let protocol = url.take("security.protocol").unwrap_or("plaintext".into()).to_ascii_lowercase();
    if !["plaintext", "ssl", "sasl_plaintext", "sasl_ssl"].contains(&&*protocol) {
        return Err(wrong_value("security.protocol", "`PLAINTEXT`, `SSL`, `SASL_PLAINTEXT` or `SASL_SSL`"));
    }
    let sasl = match mechanism.as_deref() {
        None if !has_secret && url.user.is_none() && !protocol.starts_with("sasl") => Sasl::None,
        None | Some("PLAIN" | "SCRAM-SHA-256" | "SCRAM-SHA-512") => Sasl::Password,
        Some("OAUTHBEARER") => Sasl::Token,
        Some(_) => {
            return Err(wrong_value(
                "sasl.mechanism",
                "`PLAIN`, `SCRAM-SHA-256`, `SCRAM-SHA-512` or `OAUTHBEARER`",
            ));
        }
    };
    if protocol.ends_with("ssl") || url.parameters.iter().any(|(name, _)| name.starts_with("ssl.")) {
        endpoint.encrypt(Tls::default());
    }
    endpoint.tls.iter().try_for_each(|tls| set_tls(tls, config))?;
    let transport = if endpoint.tls.is_some() { "ssl" } else { "plaintext" };
    if sasl == Sasl::None {
        config.set("security.protocol", transport);
    } else {
        config.set("security.protocol", format!("sasl_{transport}"));
        config.set("sasl.mechanism", mechanism.as_deref().unwrap_or("PLAIN"));
    }
    Ok(sasl)
}

fn set_tls(tls: &Tls, config: &mut ClientConfig) -> Result<()> {
    let Tls { ca_file, certificate_file, key_file, server_name, verify } = tls;
    if server_name.is_some() {
        return Err(invalid(
            "`tls_server_name` is not supported, because each Kafka broker has its own host name; use \
             `tls_ca_file` with `tls_verify=ca` instead",
        ));
    }
    for (name, file) in [("ca", ca_file), ("certificate", certificate_file), ("key", key_file)] {
        if let Some(file) = file {
            config.set(format!("ssl.{name}.location"), file.to_string_lossy());
        }
    }
    let verify = verify.unwrap_or_default();
    config.set("enable.ssl.certificate.verification", (verify != Verify::None).to_string());
    config
        .set("ssl.endpoint.identification.algorithm", if verify == Verify::Full { "https" } else { "none" });
    Ok(())
}

/// Passes the remaining parameters to librdkafka. Its errors are not shown, because they quote the value.
fn take_client_settings(url: &mut Url, config: &mut ClientConfig) -> Result<()> {
    if let Some((name, fix)) = REFUSED.into_iter().find(|(name, _)| url.take(name).is_some()) {
        return Err(invalid(format!("the parameter `{name}` cannot be set; {fix}")));
    }
    for (name, value) in FIXED {
        // The user may repeat a fixed value, also in its numeric form.
        let number = if value == "all" { "-1" } else { "0" };
        if url.take(name).is_some_and(|chosen| !chosen.eq_ignore_ascii_case(value) && chosen != number) {
            return Err(wrong_value(
                name,
                &format!("`{value}`, because windlass's delivery guarantees depend on it"),
            ));
        }
        config.set(name, value);
    }
    for (name, value) in url.parameters.clone() {
        match ClientConfig::new().set(&name, &value).create_native_config() {
            Ok(_) => config.set(&name, value),
            Err(KafkaError::ClientConfig(RDKafkaConfRes::RD_KAFKA_CONF_INVALID, ..)) => {
                return Err(wrong_value(
                    &name,
                    "a value that this build of librdkafka accepts; see librdkafka's CONFIGURATION.md",
                ));
            }
            Err(_) => continue, // refused below
        };
        url.take(&name);
    }
    url.refuse_unknown("docs/reference/kafka.md")
}

#[test]
fn the_wait_for_handlers_ends_before_that_of_the_group() {
    let fit = |chosen: Option<u64>, max_poll: Option<&str>| {
        let mut config = ClientConfig::new();
        if let Some(max_poll) = max_poll {
            config.set(MAX_POLL, max_poll);
        }
        let limit = fit_revoke_timeout(chosen.map(Duration::from_secs), &mut config).ok()?;
        Some((limit.as_secs(), millis(&config, MAX_POLL).map(|all| all.as_secs())))
    };
    assert_eq!(fit(None, None), Some((30, None)));
    assert_eq!(fit(Some(600), None), Some((600, Some(605))));
    assert_eq!(fit(Some(55), Some("60000")), Some((55, Some(60))));
    assert_eq!(fit(Some(600), Some("60000")), None);
    assert_eq!(fit(None, Some("6000")), Some((3, Some(6))));
}

#[test]
fn the_manual_has_the_defaults() {
    use crate::network::connection::Settings;
    use crate::testing::defaults_page::{assert_row, time};

    let options = Options::take(&mut Endpoint::new(Settings::new("kafka://host")).unwrap()).unwrap();
    assert_row(&["Kafka", &time(options.publish_timeout), "none"]);
    assert_row(&["Kafka", "`session.timeout.ms`", &time(SESSION_TIMEOUT)]);
    assert_row(&["Kafka", "`revoke_timeout_ms`", &time(options.revoke_timeout)]);
    assert_row(&["Kafka", "`commit_interval_ms`", &time(options.commit_interval)]);
    assert_row(&["Kafka", "`max_members`", &options.max_members.to_string()]);
    assert_row(&["Kafka", &format!("`{REFRESH}`"), &time(REFRESH_INTERVAL)]);
    for name in ["connections.max.idle.ms", "linger.ms", "message.max.bytes", "reconnect.backoff.max.ms"] {
        assert_row(&["Kafka", &format!("`{name}`"), options.publisher().get(name).unwrap()]);
    }
}
