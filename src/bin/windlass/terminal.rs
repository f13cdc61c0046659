//! Writes to the terminal: tables, progress and questions. Text from a broker must go through `printable`, which
//! escapes control characters.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use comfy_table::{Table, presets};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use parking_lot::Mutex;
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use windlass::clock::{Clock, SystemClock, after};
use windlass::overview::Count;
use windlass::text::{deceptive, shorten};

/// The time between two lines of progress, if standard error is no terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(2);

/// The result of a command.
#[derive(Default)]
pub(crate) struct Output {
    pub(crate) text: String,
    /// Replaces the text for `--json`. `None` if the command has written its output itself.
    pub(crate) json: Option<Value>,
    /// The lines for standard error, so that they also accompany JSON.
    pub(crate) notes: Vec<String>,
    pub(crate) exit: Exit,
}

/// The exit codes, which `--help` lists and scripts rely on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Exit {
    #[default]
    Done = 0,
    Failed = 1,
    Invalid = 2,
    NotFound = 3,
    /// The command did not do everything. The user can run it again.
    Incomplete = 4,
}

impl Output {
    pub(crate) fn new(text: impl Into<String>, json: impl Into<Value>) -> Self {
        Self { text: text.into(), json: Some(json.into()), ..Self::default() }
    }

    /// Returns the result of a change that the user has not confirmed.
    pub(crate) fn unconfirmed(done: &str) -> Self {
        Self {
            exit: Exit::Incomplete,
            ..Self::new(format!("nothing {done}; confirm with `y`, or pass `--yes`"), Value::Null)
        }
    }

    pub(crate) fn with_notes(mut self, notes: impl IntoIterator<Item = String>) -> Self {
        self.notes.extend(notes);
        self
    }

    /// Tells a script if the numbers in a JSON object rest on a count that is not exact.
    pub(crate) fn with_accuracy(mut self, count: Count) -> Self {
        if let Some(json) = self.json.as_mut().filter(|_| !count.is_exact()) {
            json["accuracy"] = count.accuracy().into();
        }
        self
    }

    pub(crate) fn exit_if(self, condition: bool, exit: Exit) -> Self {
        if condition { Self { exit, ..self } } else { self }
    }

    /// Returns the text for standard output.
    pub(crate) fn render(&self, as_json: bool) -> Option<String> {
        let json = self.json.as_ref()?;
        Some(if as_json { escape_json(&format!("{json:#}")) } else { self.text.clone() })
    }

    pub(crate) fn json_line(&self) -> String {
        escape_json(&self.json.as_ref().unwrap_or(&Value::Null).to_string())
    }
}

/// Escapes the control characters from U+007F on, which JSON allows.
fn escape_json(json: &str) -> String {
    let escape =
        |c: char| if c.is_control() && c != '\n' { format!("\\u{:04x}", u32::from(c)) } else { c.into() };
    json.chars().map(escape).collect()
}

/// Writes an error or a note to standard error. Ignores errors, because there is no other place to report them.
pub(crate) fn note(text: &str) {
    let _ = writeln!(io::stderr(), "windlass: {}", printable(text));
}

/// Writes the caveats of a command that does not act, in the form in which the library logs those of one that does.
pub(crate) fn warn_of(caveats: &[String], queue: &str) {
    for caveat in caveats {
        tracing::warn!(target: "windlass::caveats", queue, "{}", printable(caveat));
    }
}

/// Returns true if the user confirms a change before `stop`. Asks on standard error, because standard output may go to a file.
pub(crate) async fn confirm(question: String, stop: &CancellationToken) -> bool {
    if stop.is_cancelled() {
        return false;
    }
    let (sender, answer) = tokio::sync::oneshot::channel();
    // The program must be able to end while this thread still reads.
    std::thread::spawn(move || {
        let mut line = String::new();
        let asked = write!(io::stderr(), "{} [y/N] ", printable(&question));
        sender.send(
            asked.and_then(|()| io::stdin().read_line(&mut line)).is_ok()
                && matches!(line.trim(), "y" | "yes"),
        )
    });
    stop.run_until_cancelled(answer).await == Some(Ok(true))
}

/// Returns a token that Ctrl-C or SIGTERM cancels. A second signal ends the program, in case it waits for a broker or a pipe.
pub(crate) fn stop_signal() -> CancellationToken {
    let stop = CancellationToken::new();
    let stopping = stop.child_token();
    tokio::spawn(async move {
        windlass::shutdown_signal().await;
        stop.cancel();
        note("stopping; a second Ctrl-C exits immediately");
        windlass::shutdown_signal().await;
        std::process::exit(Exit::Incomplete as i32);
    });
    stopping
}

/// A bar on a terminal, and otherwise a line now and then.
pub(crate) struct Progress {
    bar: ProgressBar,
    next_line_at: Mutex<Instant>,
}

impl Progress {
    pub(crate) fn new() -> Self {
        let style = ProgressStyle::with_template("{wide_bar} {pos}/{len}, {eta} left");
        let bar = ProgressBar::new(0).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        Self {
            bar: bar.with_finish(ProgressFinish::AndClear),
            next_line_at: Mutex::new(after(SystemClock.now(), LOG_INTERVAL)),
        }
    }

    pub(crate) fn set(&self, position: u64, total: u64) {
        if self.bar.is_finished() {
            self.bar.reset();
        }
        if self.bar.length() != Some(total) {
            self.bar.set_length(total);
        }
        self.bar.set_position(position);
        let (mut next_at, now) = (self.next_line_at.lock(), SystemClock.now());
        if *next_at <= now && self.bar.is_hidden() {
            *next_at = after(now, LOG_INTERVAL);
            note(&format!("processed {position} of {total}"));
        }
    }

    /// Removes the bar, until there is further progress.
    pub(crate) fn clear(&self) {
        self.bar.finish_and_clear();
    }
}

pub(crate) fn table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    sparse_table(&[], header, rows)
}

/// Like [`table`], but leaves out each of the `optional` columns in which all rows have `-`.
pub(crate) fn sparse_table<const N: usize>(
    optional: &[&str],
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let rows = Vec::from_iter(rows);
    let columns =
        Vec::from_iter((0..N).filter(|&column| {
            !optional.contains(&header[column]) || rows.iter().any(|row| row[column] != "-")
        }));
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(columns.iter().map(|&column| printable(header[column])));
    table.add_rows(rows.iter().map(|row| columns.iter().map(|&column| printable(&row[column]))));
    table.trim_fmt()
}

/// Returns the start of a text as a cell of a table, in which escapes take room, too.
pub(crate) fn cell(text: &str, characters: usize) -> String {
    shorten(&printable(&shorten(text, characters)), characters)
}

pub(crate) fn several(count: u64, thing: &str) -> String {
    format!("{count} {thing}{}", if count == 1 { "" } else { "s" })
}

/// Returns the words that stand before a noun: "8", "about 8" or "an unknown number of".
pub(crate) fn amount(count: Count) -> String {
    match count {
        Count::Exact(count) => count.to_string(),
        Count::Approximate(count) => format!("about {count}"),
        _ => "an unknown number of".to_owned(),
    }
}

pub(crate) fn messages(count: Count) -> String {
    format!("{} message{}", amount(count), if count.value() == Some(1) { "" } else { "s" })
}

/// Returns a text as one line, with escapes for the characters that could control a terminal or deceive its reader.
pub(crate) fn printable(text: &str) -> String {
    let mut deceptive = deceptive(text).peekable();
    let mut line = String::with_capacity(text.len());
    for (index, character) in text.char_indices() {
        match deceptive.next_if(|&(place, _)| place == index) {
            _ if character.is_control() => line.extend(character.escape_debug()),
            Some(_) => line.extend(character.escape_unicode()),
            None => line.push(character),
        }
    }
    line
}
