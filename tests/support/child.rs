//! Tests that run in a separate process, because another test kills it or sets its environment.

use std::process::{ExitStatus, Stdio};

use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{ChildStdout, Command};

use super::wait::bounded;

/// A process that runs one ignored test. It is killed when it is dropped.
pub struct Child {
    process: tokio::process::Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Child {
    /// Starts the test with this path, such as `processes::child_that_consumes`.
    pub fn start(test: &str, arguments: &[&str]) -> Self {
        Self::start_with(test, arguments, |_| {})
    }

    /// Like `start`, with changes to the command, such as its environment.
    pub fn start_with(test: &str, arguments: &[&str], change: impl FnOnce(&mut Command)) -> Self {
        let mut command = this_binary();
        command.args(["--exact", "--ignored", "--nocapture", test]);
        change(&mut command);
        command.env("WINDLASS_CHILD", arguments.join(" "));
        let mut process =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { process, output }
    }

    /// Returns the next text that the test has sent, or `None` if the process has ended.
    pub async fn receive(&mut self) -> Option<String> {
        while let Some(line) = bounded("the child sends a line", self.output.next_line()).await.unwrap() {
            if let Some(text) = line.strip_prefix('#') {
                return Some(text.to_owned());
            }
        }
        None
    }

    pub fn id(&self) -> u32 {
        self.process.id().unwrap()
    }

    /// Ends the [`stop_signal`] of the process.
    pub fn begin_stop(&mut self) {
        self.process.stdin = None;
    }

    /// Ends the [`stop_signal`] of the process, and waits until the process has ended.
    pub async fn stop(&mut self) -> ExitStatus {
        self.begin_stop();
        bounded("the child ends", self.process.wait()).await.unwrap()
    }

    /// Kills the process, as `kill -9` does. What it has sent can still be received.
    pub async fn kill(&mut self) {
        self.process.kill().await.unwrap();
    }
}

fn this_binary() -> Command {
    let binary = std::env::current_exe().unwrap();
    if cfg!(windows) {
        return Command::new(binary);
    }
    // A child that aborts must not leave a core file.
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", r#"ulimit -c 0 && exec "$0" "$@""#]).arg(binary);
    shell
}

/// Returns true if a process has ended with `std::process::abort`.
#[cfg(unix)]
pub fn has_aborted(status: ExitStatus) -> bool {
    const SIGABRT: i32 = 6;
    std::os::unix::process::ExitStatusExt::signal(&status) == Some(SIGABRT)
}

#[cfg(windows)]
pub fn has_aborted(status: ExitStatus) -> bool {
    const STATUS_STACK_BUFFER_OVERRUN: u32 = 0xC000_0409;
    status.code() == Some(STATUS_STACK_BUFFER_OVERRUN.cast_signed())
}

/// Returns the arguments of [`Child::start`], in the test that it started.
pub fn arguments() -> Vec<String> {
    let arguments = std::env::var("WINDLASS_CHILD").expect("another test starts this one");
    arguments.split(' ').map(str::to_owned).collect()
}

/// Waits until the test that started this process calls [`Child::stop`], or ends.
pub async fn stop_signal() {
    let (stop, stopped) = tokio::sync::oneshot::channel();
    // A blocking task would keep the runtime of a failed test from ending.
    std::thread::spawn(move || stop.send(std::io::stdin().lines().next()));
    stopped.await.unwrap();
}

/// Sends a line of text to the test that started this process.
pub fn send(text: &str) {
    // The test runner may have printed a part of a line.
    println!("\n#{text}");
}
