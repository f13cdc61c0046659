//! Private servers for tests. They end with the test process, even if it is killed.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::net::TcpStream;
use windlass::clock::{Clock, SystemClock, within};

use super::ports::Ports;
use super::processes::Process;
use super::supervisor::Supervisor;

/// A running server. It can be killed, frozen and started again with its data.
pub struct Server {
    /// Is dropped first. The next server on these ports has the same folder, which the supervisor deletes.
    supervisor: Mutex<Supervisor>,
    ports: Ports,
}

impl Server {
    /// Starts a server with the command in `variable`, such as `REDIS_SERVER`, and with these options.
    pub async fn start(variable: &str, options: &[&str]) -> Self {
        Self::start_on(Ports::claim().expect("free ports"), variable, options).await
    }

    /// Starts a server whose options name its ports.
    pub async fn start_on(ports: Ports, variable: &str, options: &[&str]) -> Self {
        let command = std::env::var(variable).unwrap_or_else(|_| {
            let script = variable.trim_end_matches("_SERVER").to_lowercase();
            panic!("{variable} is not set; run `export {variable}=$(tests/servers/{script})`")
        });
        let folder = Self::folder(ports.plain);
        // An earlier run may have left its data.
        let _ = std::fs::remove_dir_all(&folder);
        std::fs::create_dir_all(folder.join("log")).expect("create a folder for the server");
        let supervisor = Supervisor::new(&folder, Path::new(&command), |supervisor| {
            supervisor.arg(ports.plain.to_string()).arg(folder.join("data")).args(options);
        });
        let server = Self { supervisor: Mutex::new(supervisor), ports };
        server.restart().await;
        server
    }

    /// Returns the folder of the server on this port, which is deleted with it. Another user's run has other names.
    pub fn folder(port: u16) -> PathBuf {
        std::env::temp_dir().join(format!("windlass-{}-{port}", std::process::id()))
    }

    pub fn port(&self) -> u16 {
        self.ports.plain
    }

    /// Returns the folder in which the server stores its data.
    pub fn data(&self) -> PathBuf {
        Self::folder(self.port()).join("data")
    }

    /// Returns all that the server has printed.
    pub fn log(&self) -> String {
        let log = std::fs::read(Self::folder(self.port()).join("log/startup")).expect("its log");
        String::from_utf8_lossy(&log).into()
    }

    /// Kills the server, as `kill -9` does.
    pub fn kill(&self) {
        self.lock().kill();
    }

    /// Starts the server again, and waits until it accepts connections.
    pub async fn restart(&self) {
        let pid = self.lock().start();
        let accepts = async {
            while TcpStream::connect((Ipv4Addr::LOCALHOST, self.port())).await.is_err() {
                if Process::alive(pid).is_none() {
                    panic!("the server ended while it started:\n{}", self.log());
                }
                SystemClock.sleep(Duration::from_millis(20)).await;
            }
        };
        within(&SystemClock, Duration::from_secs(180), accepts)
            .await
            .expect("the server starts within 180 s");
    }

    /// Stops all processes of the server, which then accept connections and never answer.
    pub fn freeze(&self) {
        self.lock().freeze();
    }

    pub fn thaw(&self) {
        self.lock().thaw();
    }

    fn lock(&self) -> MutexGuard<'_, Supervisor> {
        self.supervisor.lock().expect("no call panicked")
    }
}
