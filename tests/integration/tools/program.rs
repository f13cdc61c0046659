//! Runs the program `windlass`.

use std::process::Stdio;

use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};

use crate::support::bounded;

/// The environment of the program.
#[derive(Clone)]
pub(crate) struct Program(Vec<(&'static str, String)>);

#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) code: i32,
    pub(crate) output: String,
    pub(crate) notes: String,
}

impl Program {
    pub(crate) fn new(url: &str) -> Self {
        Self(vec![("WINDLASS_URL", url.into())])
    }

    pub(crate) fn with(mut self, variable: &'static str, value: &str) -> Self {
        self.0.push((variable, value.into()));
        self
    }

    /// Starts a command. Its arguments are separated by spaces, and `_` stands for a space within one.
    pub(crate) fn start(&self, line: &str) -> Child {
        let mut command = Command::new(crate::support::built::cli());
        command
            .args(line.split(' ').map(|argument| argument.replace('_', " ")))
            .env_clear()
            .envs(self.0.clone());
        command.env("AWS_EC2_METADATA_DISABLED", "true").kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    pub(crate) async fn feed(&self, line: &str, input: impl AsRef<[u8]>) -> Ran {
        let mut child = self.start(line);
        let mut pipe = child.stdin.take().unwrap();
        // The program may end without reading all of it.
        let write = async move { drop(pipe.write_all(input.as_ref()).await) };
        tokio::join!(write, finish(child)).1
    }

    pub(crate) async fn run(&self, line: &str) -> Ran {
        self.feed(line, "").await
    }

    /// Runs a command that must succeed, and returns its JSON.
    pub(crate) async fn json(&self, line: &str) -> Value {
        self.run(&format!("{line} --json")).await.json()
    }
}

pub(crate) fn terminate(child: &Child) {
    crate::support::processes::terminate(child.id().unwrap());
}

pub(crate) async fn finish(child: Child) -> Ran {
    let ended = bounded("the program ends", child.wait_with_output()).await.unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    Ran { code: ended.status.code().unwrap_or(-1), output: text(ended.stdout), notes: text(ended.stderr) }
}

impl Ran {
    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        assert_eq!(self.code, 0, "{self:?}");
        serde_json::from_str(&self.output).unwrap()
    }

    /// Checks the exit code, and that the output or the notes contain each text.
    #[track_caller]
    pub(crate) fn expect(&self, code: i32, texts: &[&str]) {
        let has = |text: &&str| self.output.contains(text) || self.notes.contains(text);
        assert!(self.code == code && texts.iter().all(has), "expected {code} and {texts:?}: {self:?}");
    }
}
