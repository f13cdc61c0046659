//! The command `dlq edit`.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;
use tokio_util::sync::CancellationToken;
use windlass::codec::{Codec, Text};
use windlass::dead_letters::{DeadLetters, Edit};
use windlass::text::{Charset, shorten};
use windlass::{Error, ErrorKind, Message, Result};

use super::args::letters::Changes;
use super::args::{Consent, variable};
use super::terminal::{Exit, Output, confirm, note, printable, warn_of};
use super::{files, views};

/// The size of the largest file with a new body.
const MAX_BODY_MIB: u64 = 128;

/// The number of characters that a confirmation shows of a body or a header.
const MAX_SHOWN: usize = 500;

fn invalid(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "edit").with_message(text)
}

/// `letters` must select one dead letter.
pub(crate) async fn run(
    letters: DeadLetters,
    queue: &str,
    changes: &Changes,
    consent: Consent,
    stop: &CancellationToken,
) -> Result<Output> {
    let message = match <[_; 1]>::try_from(letters.list().await?) {
        Ok([message]) => message,
        Err(all) if all.is_empty() => {
            return Err(invalid("no dead letter matches; find its id with `dlq list`"));
        }
        Err(_) => {
            return Err(invalid("several dead letters match; select one with `--id`, or add `--limit 1`"));
        }
    };
    let (letters, Changes { set_body, file, set_header, remove_header }) =
        (letters.ids([message.id()]).limit(1), changes);
    let has_changes =
        set_body.is_some() || file.is_some() || !set_header.is_empty() || !remove_header.is_empty();
    let draft = if has_changes { None } else { Some(Draft::edit(&message).await?) };
    let body = match (&draft, file) {
        (Some(draft), _) => draft.body.clone(),
        (_, Some(file)) => Some(read(file)?),
        _ => set_body.clone().map(String::into_bytes),
    };
    let (edit, preview) = prepare(&message, body, changes);
    let output = redrive(&letters.edit(edit), queue, &message, &preview, consent, stop).await;
    if let Some(Draft { path, .. }) = draft {
        let is_sent = !consent.dry_run && output.as_ref().is_ok_and(|output| output.exit == Exit::Done);
        if !is_sent || fs::remove_file(&path).is_err() {
            note(&format!(
                "your edit is saved in {}; to reuse it, pass that path to `--file`",
                path.display()
            ));
        }
    }
    output
}

/// Returns the edit, and a line about each of its changes. Spaces around a header's name or value are no part of it.
fn prepare(message: &Message, body: Option<Vec<u8>>, changes: &Changes) -> (Edit, Vec<String>) {
    let mut preview = vec![body.as_ref().map_or("the body stays as it is".into(), |body| {
        format!("the new body is: {}", shorten(&String::from_utf8_lossy(body), MAX_SHOWN))
    })];
    let mut edit = body.into_iter().fold(Edit::default(), Edit::with_body);
    let exists = |name: &str| message.headers().get(name).is_some();
    for name in &changes.remove_header {
        let name = if exists(name) { name } else { name.trim() };
        let effect =
            if exists(name) { "will be removed" } else { "is not set, so there is nothing to remove" };
        preview.push(format!("the header \"{name}\" {effect}"));
        edit = edit.without_header(name);
    }
    for (name, value) in &changes.set_header {
        let effect = if exists(name) { "will be changed to" } else { "will be added with" };
        preview.push(format!("the header \"{name}\" {effect} \"{}\"", shorten(value, MAX_SHOWN)));
        edit = edit.with_header(name, &**value);
    }
    (edit, preview)
}

async fn redrive(
    letters: &DeadLetters,
    queue: &str,
    message: &Message,
    preview: &[String],
    Consent { yes, dry_run }: Consent,
    stop: &CancellationToken,
) -> Result<Output> {
    let (plan, id) = (letters.plan_redrive().await?, views::id(message));
    if plan.breakdown().summary.expired > 0 {
        return Err(invalid("the dead letter has expired; to redrive it anyway, pass `--include-expired`"));
    }
    if plan.breakdown().summary.done == 0 {
        return Err(invalid(
            "the dead letter no longer exists, or belongs to another queue; check it with `dlq peek`",
        ));
    }
    warn_of(&plan.caveats(), queue);
    if dry_run || !yes {
        preview.iter().for_each(|line| note(line));
    }
    let json = |count: u64| json!({ "id": message.id(), "redriven": count, "dry_run": dry_run });
    if dry_run {
        return Ok(Output::new(format!("{} would be edited and redriven", printable(&id)), json(1)));
    }
    if !yes && !confirm(format!("Redrive {id} to {queue} with these changes?"), stop).await {
        return Ok(Output::unconfirmed("redriven"));
    }
    let done = plan.run().await?.done;
    let result = if done == 0 {
        "was not redriven, because another consumer or command took it first"
    } else {
        "edited and redriven"
    };
    Ok(Output::new(format!("{} {result}", printable(&id)), json(done)).exit_if(done == 0, Exit::Incomplete))
}

fn read(file: &Path) -> Result<Vec<u8>> {
    let failed = |error| {
        invalid("cannot read the new body")
            .with_context("file", file.display().to_string())
            .with_source(error)
    };
    let body = files::read_bytes(file, MAX_BODY_MIB).map_err(failed)?;
    // The body may be binary. Only a byte order mark says that it is a text, as an editor has saved it.
    match Charset::marked(&body) {
        Some(_) => files::decode(&body).map(String::into_bytes).map_err(failed),
        None => Ok(body),
    }
}

/// A body that the user has written in an editor. Its file stays until the body is sent, so that no work is lost.
struct Draft {
    path: PathBuf,
    /// `None` if the user has changed nothing.
    body: Option<Vec<u8>>,
}

impl Draft {
    async fn edit(message: &Message) -> Result<Self> {
        let editor = variable("VISUAL").or_else(|| variable("EDITOR"));
        let editor = editor.ok_or_else(|| {
            invalid("no change was specified; pass `--set-body` or `--file`, or set EDITOR")
        })?;
        let old = Text.decode(message).map(String::into_bytes).map_err(|_| {
            invalid(
                "the body is binary, so it cannot be opened in an editor; pass the new body with `--file`",
            )
        })?;
        let extension = if old.starts_with(b"{") { "json" } else { "txt" };
        let path =
            std::env::temp_dir().join(format!("windlass-{}.{extension}", uuid::Uuid::new_v4().simple()));
        let (file, text, command) = (path.clone(), old.clone(), editor.clone());
        let opened = tokio::task::spawn_blocking(move || open(&command, &file, &text)).await;
        if let Err(error) = opened.unwrap_or_else(|panic| Err(io::Error::other(panic))) {
            // The file has private data, and may not exist.
            let _ = fs::remove_file(&path);
            return Err(
                invalid(format!("the editor `{editor}` failed, so nothing was redriven")).with_source(error)
            );
        }
        let mut body = read(&path)?;
        // Many editors end the last line.
        if body.pop_if(|last| *last == b'\n' && !old.ends_with(b"\n")).is_some() {
            body.pop_if(|last| *last == b'\r' && !old.ends_with(b"\r"));
        }
        Ok(Self { path, body: Some(body).filter(|body| *body != old) })
    }
}

/// Writes a file that only this user can read, and waits until the editor has closed it.
fn open(editor: &str, path: &Path, text: &[u8]) -> io::Result<()> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.write(true).create_new(true).open(path)?.write_all(text)?;
    // The variable can have arguments and quotes.
    let status = match cfg!(unix) {
        true => Command::new("sh").args(["-c", &format!("{editor} \"$@\""), "sh"]).arg(path).status(),
        false => Command::new("cmd").args(["/C", editor]).arg(path).status(),
    }?;
    if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) }
}
