//! Runs one test binary.

use std::io::{self, BufRead};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::stream::{self, PollNext, Stream, StreamExt};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::Command;
use windlass::clock::{Clock, SystemClock, within};

use crate::progress::Progress;
use crate::report::Run;
use crate::servers::Variable;

pub(crate) struct Binary {
    pub(crate) name: String,
    executable: PathBuf,
    /// The folder of its package, in which cargo would run it.
    folder: PathBuf,
}

impl Binary {
    /// Finds the test binaries in the JSON messages of cargo.
    pub(crate) fn read_all(messages: impl BufRead) -> Result<Vec<Self>> {
        let mut binaries = Vec::new();
        for line in messages.lines() {
            let message =
                serde_json::from_str(&line?).context("the input is not from `--message-format json`")?;
            binaries.extend(Self::read(&message));
        }
        Ok(binaries)
    }

    fn read(message: &Value) -> Option<Self> {
        let executable = message["executable"].as_str().filter(|_| message["profile"]["test"] == true)?;
        Some(Self {
            name: message["target"]["name"].as_str()?.into(),
            executable: executable.into(),
            folder: Path::new(message["manifest_path"].as_str()?).parent()?.into(),
        })
    }

    /// Returns its time and the result of each test. Kills the binary if it reports nothing for `silence_limit`.
    pub(crate) async fn run(
        &self,
        arguments: &[String],
        servers: Option<Variable>,
        silence_limit: Duration,
    ) -> Result<Run> {
        let start = SystemClock.now();
        let mut child = self.command(arguments).envs(servers).spawn()?;
        // The error output comes first, because a test says there that it is skipped, and then ends.
        let errors = lines(child.stderr.take().expect("it is piped"));
        let results = lines(child.stdout.take().expect("it is piped"));
        let mut output = stream::select_with_strategy(errors, results, |(): &mut ()| PollNext::Left);
        let mut progress = Progress::new(&self.name);
        loop {
            match within(&SystemClock, silence_limit, output.next()).await {
                Some(Some(line)) => progress.read(&String::from_utf8_lossy(&line?)),
                Some(None) => break,
                None => {
                    println!("{}: no output for {silence_limit:?}, so the binary is killed", self.name);
                    child.start_kill()?;
                    break;
                }
            }
        }
        let tests = progress.end(child.wait().await?);
        let time = SystemClock.now() - start;
        println!("{}: {} tests in {time:.0?}", self.name, tests.len());
        Ok(Run { binary: self.name.clone(), time, tests })
    }

    fn command(&self, arguments: &[String]) -> Command {
        let mut command = Command::new(&self.executable);
        // Only the unstable output of libtest has the time of each test: https://github.com/rust-lang/rust/issues/49359
        command.env("RUSTC_BOOTSTRAP", "1");
        command.args(["-Zunstable-options", "--format=json", "--report-time"]).args(arguments);
        if arguments.iter().any(|argument| argument == "--ignored" || argument == "--include-ignored") {
            // These are ignored because they cannot run, and not because they are slow.
            command.args(["--skip=child_that", "--skip=::is_unsupported"]);
        }
        command
            .current_dir(&self.folder)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }
}

fn lines(pipe: impl AsyncRead + Unpin) -> impl Stream<Item = io::Result<Vec<u8>>> + Unpin {
    let mut lines = BufReader::new(pipe).split(b'\n');
    stream::poll_fn(move |context| Pin::new(&mut lines).poll_next_segment(context).map(Result::transpose))
}
