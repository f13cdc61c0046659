//! A private RabbitMQ node.

use std::env;
use std::ffi::OsStr;
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{self, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use windlass::clock::{SystemClock, within};

use super::management::{Management, segment};
use super::options::Options;
use super::ports::Ports;
use super::processes::{Process, processes_of_group};
use super::supervisor::Supervisor;
use super::wait::{LIMIT, bounded, until, until_at_most};

/// The major and the minor version: `Series(4, 0)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Series(pub u16, pub u16);

impl Series {
    fn of(version: &str) -> Option<Self> {
        let mut parts = version.split('.').map(str::parse);
        Some(Self(parts.next()?.ok()?, parts.next()?.ok()?))
    }
}

/// A private RabbitMQ node with its own name, ports and data, on the loopback interface.
///
/// It ends, and its folder is deleted, when it is dropped or the test process ends. epmd, which all Erlang nodes share,
/// keeps running.
pub struct Node {
    /// Comes first, because it deletes the folder. `None` for the shared node.
    run: Option<Mutex<Run>>,
    at: Place,
    series: Series,
    vhost: String,
}

struct Run {
    supervisor: Supervisor,
    /// The process group of the server, or `None` while it is killed.
    group: Option<u32>,
}

/// Settings that a restart keeps.
struct Place {
    name: String,
    folder: PathBuf,
    commands: PathBuf,
    ports: Ports,
    options: Options,
}

static COUNT: AtomicU32 = AtomicU32::new(1);

impl Node {
    /// Returns the text with which [`attach`](Self::attach) finds this node in another process.
    pub fn locator(&self) -> String {
        let Series(major, minor) = self.series;
        json!([self.at.name, self.at.folder, self.at.commands, self.at.ports.plain, major, minor]).to_string()
    }

    /// Returns a view of one virtual host on a node that has another owner.
    pub fn attach(locator: &str, vhost: String) -> Self {
        let (name, folder, commands, port, major, minor) = serde_json::from_str(locator).unwrap();
        let at = Place { name, folder, commands, ports: Ports::of_server(port), options: Options::new() };
        Self { run: None, at, series: Series(major, minor), vhost }
    }

    fn run(&self) -> MutexGuard<'_, Run> {
        self.run.as_ref().expect("no test stops the shared node").lock().unwrap()
    }

    /// Starts a node for one test.
    pub async fn start(options: Options) -> Self {
        Self::try_start(options).await.unwrap_or_else(|reason| panic!("{reason}"))
    }

    pub(super) async fn try_start(options: Options) -> Result<Self, String> {
        let commands = env::var("RABBITMQ_BIN")
            .map_err(|_| "RABBITMQ_BIN is not set; run `export RABBITMQ_BIN=$(tests/servers/rabbitmq)`")?;
        let mut attempts = 3;
        loop {
            attempts -= 1;
            match Self::start_once(options.clone(), commands.as_ref()).await {
                // Another process took a port in between.
                Err(reason) if reason.contains("eaddrinuse") && attempts > 0 => {}
                done => return done,
            }
        }
    }

    async fn start_once(options: Options, commands: &Path) -> Result<Self, String> {
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("windlass-rabbit-{}-{number}", process::id());
        let folder = env::temp_dir().join(&name);
        let ports = Ports::claim()?;
        let unusable = |error| format!("{} cannot be used: {error}", folder.display());
        // It will contain the secret that the node shares with its commands.
        fs::DirBuilder::new().mode(0o700).create(&folder).map_err(unusable)?;
        options.write(&folder, &ports).map_err(unusable)?;
        let at = Place {
            name: format!("{name}@localhost"),
            folder,
            commands: commands.to_owned(),
            ports,
            options,
        };
        let server = commands.join("rabbitmq-server");
        let mut supervisor = Supervisor::new(&at.folder, &server, |command| at.environment(command));
        let group = supervisor.start();
        let run = Mutex::new(Run { supervisor, group: Some(group) });
        let mut node = Self { run: Some(run), at, series: Series(0, 0), vhost: "/".into() };
        node.series = node.ready(group).await?;
        Ok(node)
    }

    /// Waits until AMQP and the management API answer.
    async fn ready(&self, group: u32) -> Result<Series, String> {
        let failed = |what: &str| format!("the RabbitMQ node {what}\n{}", self.log_tail());
        let answer = until_at_most(LIMIT, || async {
            if Process::alive(group).is_none() {
                return Some(Err(failed("ended while it started")));
            }
            if !speaks_amqp(self.at.ports.plain).await {
                return None;
            }
            // This listener starts last.
            let amqps = (Ipv4Addr::LOCALHOST, self.at.ports.tls);
            if self.at.options.has_tls() && TcpStream::connect(amqps).await.is_err() {
                return None;
            }
            let overview = self.management().try_get("/api/overview").await?;
            let version = overview["rabbitmq_version"].as_str()?;
            Some(Series::of(version).ok_or_else(|| failed(&format!("has the version {version:?}"))))
        });
        answer.await.unwrap_or_else(|| Err(failed(&format!("did not start within {LIMIT:?}"))))
    }

    /// Returns the version, for tests that depend on it.
    pub fn series(&self) -> Series {
        self.series
    }

    /// Returns the name in a cluster.
    pub fn name(&self) -> &str {
        &self.at.name
    }

    pub fn folder(&self) -> &Path {
        &self.at.folder
    }

    pub fn amqp_port(&self) -> u16 {
        self.at.ports.plain
    }

    /// Returns the port for TLS.
    pub fn amqps_port(&self) -> u16 {
        assert!(self.at.options.has_tls(), "the node was started without Options::tls");
        self.at.ports.tls
    }

    /// Returns the port of the management API for TLS.
    pub fn management_tls_port(&self) -> u16 {
        assert!(self.at.options.has_tls(), "the node was started without Options::tls");
        self.at.ports.management_tls
    }

    /// Returns the virtual host of the test: its own on the shared node, and `/` on any other.
    pub fn vhost(&self) -> &str {
        &self.vhost
    }

    /// Returns the path of an object of that virtual host in the management API. `kind` is a word such as `queues`.
    pub fn api_path(&self, kind: &str, name: &str) -> String {
        format!("/api/{kind}/{}/{}", segment(&self.vhost), segment(name))
    }

    /// Returns the Erlang atom that names the process of a quorum queue.
    pub fn process_of(&self, queue: &str) -> String {
        format!("'{}_{queue}'", segment(&self.vhost))
    }

    /// Freezes a quorum queue.
    pub async fn suspend(&self, queue: &str) {
        self.ctl(&["eval", &format!("sys:suspend({}).", self.process_of(queue))]).await;
    }

    pub async fn resume(&self, queue: &str) {
        self.ctl(&["eval", &format!("sys:resume({}).", self.process_of(queue))]).await;
    }

    /// Returns the URI of the virtual host, as the administrator `guest`.
    pub fn uri(&self) -> String {
        self.uri_at(self.at.ports.plain)
    }

    /// Like `uri`, with another port, such as that of a proxy.
    pub fn uri_at(&self, port: u16) -> String {
        format!("amqp://guest:guest@127.0.0.1:{port}/{}", segment(&self.vhost))
    }

    /// Creates a user with these permissions in the virtual host, and the password `secret`. Returns its URI.
    pub async fn uri_of(&self, user: &str, permissions: [&str; 3]) -> String {
        self.management().put_user(user, "secret").await;
        self.management().put_permissions(&self.vhost, user, permissions).await;
        self.uri().replace("guest:guest", &format!("{user}:secret"))
    }

    /// Returns a client of the management API, as `guest`.
    pub fn management(&self) -> Management {
        Management { port: self.at.ports.management }
    }

    /// Kills the node, as a crash does. Its data on the disk stays; see [`flush`](Self::flush).
    pub async fn kill(&self) {
        let killed = {
            let mut run = self.run();
            run.supervisor.kill();
            run.group.take()
        };
        if let Some(group) = killed {
            until("the node is dead", || async { processes_of_group(group).is_empty() }).await;
        }
    }

    /// Starts the node again, with the same data and ports. Kills it first if it runs.
    pub async fn restart(&self) {
        self.kill().await;
        let group = {
            let mut run = self.run();
            let group = run.supervisor.start();
            run.group = Some(group);
            group
        };
        if let Err(reason) = self.ready(group).await {
            panic!("{reason}");
        }
    }

    /// Restarts the node without its data, like a container without a volume.
    pub async fn wipe(&self) {
        self.kill().await;
        fs::remove_dir_all(self.folder().join("data")).unwrap();
        self.restart().await;
    }

    /// Freezes the node: its connections stay open, and nothing answers.
    pub fn freeze(&self) {
        self.run().supervisor.freeze();
    }

    /// Continues a frozen node.
    pub fn thaw(&self) {
        self.run().supervisor.thaw();
    }

    /// Runs `rabbitmqctl`, which takes about a second, and returns its output.
    pub async fn ctl(&self, arguments: &[&str]) -> String {
        let mut command = Command::new(self.at.commands.join("rabbitmqctl"));
        command.arg("-q").arg("-n").arg(&self.at.name).args(arguments);
        self.at.environment(&mut command);
        let mut command = tokio::process::Command::from(command);
        command.kill_on_drop(true).stdin(Stdio::null());
        let described = format!("rabbitmqctl {}", arguments.join(" "));
        let output = bounded(&described, command.output()).await.unwrap();
        assert!(output.status.success(), "{described}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Lets the broker check `consumer_timeout` every 200 ms.
    pub async fn check_timeouts_often(&self) {
        // From 4.3 on, each quorum queue has a timer instead of the channel. The queue can lose it, and then nothing times out.
        const ON_QUEUES: &str = "spawn(fun Check() ->
            [catch ra:pipeline_command(amqqueue:get_pid(Queue), {timeout, evaluate_consumer_timeout})
                || Queue <- rabbit_amqqueue:list(), amqqueue:get_type(Queue) == rabbit_quorum_queue],
            timer:sleep(200),
            Check()
        end).";
        const ON_CHANNELS: &str = "application:set_env(rabbit, channel_tick_interval, 200).";
        self.ctl(&["eval", if self.series() < Series(4, 3) { ON_CHANNELS } else { ON_QUEUES }]).await;
    }

    /// Lets each change to a queue, an exchange or a binding wait for up to 25 ms, as a slow disk does, until the node restarts.
    ///
    /// The tests keep the broker's data in memory, where concurrent changes hardly ever overlap. Only Khepri is affected.
    pub async fn slow_down_metadata(&self) {
        const STUTTER: &str = "spawn(fun Stutter() ->
            catch sys:suspend(rabbitmq_metadata),
            timer:sleep(25),
            catch sys:resume(rabbitmq_metadata),
            timer:sleep(2),
            Stutter()
        end).";
        self.ctl(&["eval", STUTTER]).await;
    }

    /// Writes the broker's list of quorum queues to the disk.
    ///
    /// The broker does so some time after a queue was created. If it is killed before, the queue and its confirmed
    /// messages are lost. So create the queues, flush, and then kill.
    pub async fn flush(&self) {
        self.ctl(&["eval", "[ok = dets:sync(Table) || Table <- dets:all()]."]).await;
    }

    /// Starts or ends the memory alarm, which blocks publishing. Returns when it has changed.
    pub async fn memory_alarm(&self, on: bool) {
        let watermark = if on { ["absolute", "1"] } else { ["absolute", "2GB"] };
        self.ctl(&[&["set_vm_memory_high_watermark"], &watermark[..]].concat()).await;
        let is_on = || async { self.management().try_get("/api/health/checks/local-alarms").await.is_none() };
        until("the alarm changes", || async { is_on().await == on }).await;
    }

    /// Returns the last lines of all logs.
    fn log_tail(&self) -> String {
        let mut tail = String::new();
        for file in ["log/supervisor", "log/startup", "log/node.log"] {
            let bytes = fs::read(self.at.folder.join(file)).unwrap_or_default();
            let text = String::from_utf8_lossy(&bytes);
            let lines: Vec<&str> = text.lines().collect();
            let last = &lines[lines.len().saturating_sub(40)..];
            tail = tail + "-- " + file + "\n" + &last.join("\n") + "\n";
        }
        tail
    }
}

impl Place {
    /// Sets the variables of the server and its commands, so that they use only this folder.
    fn environment(&self, command: &mut Command) {
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("RABBITMQ_") {
                command.env_remove(name);
            }
        }
        // Otherwise the service manager would be notified.
        command.env_remove("NOTIFY_SOCKET");
        let mut set = |name: &str, value: &OsStr| {
            command.env(name, value);
        };
        // Erlang stores its cookie there.
        set("HOME", self.folder.as_os_str());
        set("LANG", "C.UTF-8".as_ref());
        set("ERL_EPMD_ADDRESS", "127.0.0.1".as_ref());
        set("RABBITMQ_NODENAME", self.name.as_ref());
        set("RABBITMQ_DIST_PORT", self.ports.distribution.to_string().as_ref());
        // Otherwise several commands at once run out of ports.
        set("RABBITMQ_CTL_DIST_PORT_MIN", "32100".as_ref());
        set("RABBITMQ_CTL_DIST_PORT_MAX", "32700".as_ref());
        let loopback = "-kernel inet_dist_use_interface {127,0,0,1}";
        set("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", loopback.as_ref());
        // Erlang's busy waiting yields the CPU even to a low-priority build, and then one command can take a minute.
        set("RABBITMQ_CTL_ERL_ARGS", format!("{loopback} +sbwt none +sbwtdcpu none +sbwtdio none").as_ref());
        for (name, file) in [
            ("RABBITMQ_CONF_ENV_FILE", "rabbitmq-env.conf"),
            ("RABBITMQ_CONFIG_FILE", "rabbitmq.conf"),
            ("RABBITMQ_CONFIG_FILES", "conf.d"),
            ("RABBITMQ_ADVANCED_CONFIG_FILE", "advanced.config"),
            ("RABBITMQ_GENERATED_CONFIG_DIR", "generated"),
            ("RABBITMQ_SCHEMA_DIR", "schema"),
            ("RABBITMQ_ENABLED_PLUGINS_FILE", "enabled_plugins"),
            ("RABBITMQ_MNESIA_BASE", "data"),
            ("RABBITMQ_LOG_BASE", "log"),
            ("RABBITMQ_LOGS", "log/node.log"),
            ("RABBITMQ_PID_FILE", "pid"),
            ("ERL_CRASH_DUMP", "erl_crash.dump"),
        ] {
            set(name, self.folder.join(file).as_os_str());
        }
    }
}

/// Returns true if a broker answers that is ready for clients.
async fn speaks_amqp(port: u16) -> bool {
    let greeted = within(&SystemClock, Duration::from_secs(2), async {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        stream.write_all(b"AMQP\x00\x00\x09\x01").await?;
        let mut frame = [0; 11];
        stream.read_exact(&mut frame).await?;
        // A method frame on channel 0, with `connection.start`.
        std::io::Result::Ok(frame[..3] == [1, 0, 0] && frame[7..] == [0, 10, 0, 10])
    });
    matches!(greeted.await, Some(Ok(true)))
}
