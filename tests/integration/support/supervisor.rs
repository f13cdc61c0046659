//! A process that owns a server, and kills it when the test process ends.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

/// Reads one command per line. Its input ends with the test process, however that ends.
///
/// The server has its own process group, so its signals do not reach the supervisor. With its own session, Linux would
/// give it as much CPU time as all tests together. `PIPE` is caught, because the supervisor
/// must kill the server after the tests have ended.
const SCRIPT: &str = r#"
folder=$1
shift
pid=
# The children of PostgreSQL are in other process groups.
signal() {
    children=$(cat "/proc/$pid/task/$pid/children")
    kill -s "$1" -- "-$pid" "$pid" $children
}
end() {
    [ -n "$pid" ] || return 0
    kill -s STOP "$pid" # starts no more children
    signal KILL
    wait "$pid"
    for child in $children; do
        while [ -e "/proc/$child/exe" ]; do sleep 0.01; done
    done
    pid=
}
# One thread takes the signal. On a busy machine, the others still answer until that one has had its turn.
freeze() {
    for _ in $(seq 3000); do
        signal STOP
        grep -Eqs "\) [RS] ([0-9]+ )?$pid " /proc/[0-9]*/task/*/stat || return 0
        sleep 0.01
    done
    exit 1
}
leave() {
    end
    # Killed processes may still write a last file.
    for _ in 1 2 3 4 5 6 7 8 9 10; do
        rm -rf "$folder" && break
        sleep 0.1
    done
}
trap : PIPE
trap exit HUP INT TERM
trap leave EXIT
while read -r word; do
    case $word in
    START)
        set -m
        "$@" </dev/null >>"$folder/log/startup" 2>&1 &
        pid=$!
        set +m
        echo "$pid"
        ;;
    KILL)
        end
        echo done
        ;;
    STOP)
        freeze
        echo done
        ;;
    CONT)
        signal CONT
        echo done
        ;;
    esac
done
"#;

/// The supervisor of one server. Dropping it kills the server, and deletes its folder.
#[derive(Debug)]
pub(crate) struct Supervisor {
    process: Child,
    /// `None` only while it is dropped.
    words: Option<ChildStdin>,
    answers: BufReader<ChildStdout>,
}

impl Supervisor {
    /// Starts the supervisor of a server, but not the server. `folder` must contain a folder `log`.
    pub(crate) fn new(folder: &Path, server: &Path, environment: impl FnOnce(&mut Command)) -> Self {
        let log = File::create(folder.join("log/supervisor")).expect("the folder of the node can be written");
        let mut command = Command::new("bash");
        command.arg("-c").arg(SCRIPT).arg("sh").arg(folder).arg(server).current_dir("/");
        environment(&mut command);
        let mut process = command
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .expect("bash can be started");
        let words = process.stdin.take();
        let answers = BufReader::new(process.stdout.take().expect("it is piped"));
        Self { process, words, answers }
    }

    /// Starts the server, and returns its process id, which is also the id of its group.
    pub(crate) fn start(&mut self) -> u32 {
        self.ask("START").parse().expect("it answers with a process id")
    }

    /// Kills all processes of the server, even frozen ones.
    pub(crate) fn kill(&mut self) {
        self.ask("KILL");
    }

    /// Freezes all processes of the server, and returns when none of their threads runs.
    pub(crate) fn freeze(&mut self) {
        self.ask("STOP");
    }

    pub(crate) fn thaw(&mut self) {
        self.ask("CONT");
    }

    fn ask(&mut self, word: &str) -> String {
        let words = self.words.as_mut().expect("it is there until it is dropped");
        writeln!(words, "{word}").expect("the supervisor lives");
        let mut answer = String::new();
        self.answers.read_line(&mut answer).expect("the supervisor answers");
        assert!(!answer.is_empty(), "the supervisor ended at {word}");
        answer.trim_end().to_owned()
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        // The end of its input ends it.
        drop(self.words.take());
        let _ = self.process.wait();
    }
}
