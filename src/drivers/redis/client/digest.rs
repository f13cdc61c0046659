//! Sends the digest of a script instead of its text, if the user has `+evalsha`.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use redis::{Arg, Cmd, cmd};
use sha1_smol::Sha1;

use super::errors::Reply;
use super::session::Session;
use crate::error::{Error, Result};

/// The scripts that run often, with their digests.
pub(super) struct Digests(Vec<(&'static str, String)>);

impl Digests {
    /// Computes the digests. Returns none if the server does not run scripts by their digests for this user.
    pub(super) async fn new(session: &Session, scripts: &[&'static str]) -> Result<Self> {
        let scripts = if accepts_digests(session).await? { scripts } else { &[] };
        Ok(Self(scripts.iter().map(|script| (*script, Sha1::from(script).digest().to_string())).collect()))
    }

    /// Returns the digest for a command, if it is an `EVAL` of one of these scripts.
    pub(super) fn of(&self, command: &Cmd) -> Option<&str> {
        let mut arguments = command.args_iter();
        let (Arg::Simple(b"EVAL"), Arg::Simple(text)) = (arguments.next()?, arguments.next()?) else {
            return None;
        };
        self.0.iter().find(|(script, _)| script.as_bytes() == text).map(|(_, digest)| digest.as_str())
    }
}

/// Asks for a script that does not exist. If the first messages found out instead, their repeats could be overtaken.
///
/// The first question has no key, because a key that the user may not access would be an entry in the `ACL LOG`, and
/// would hide that the server is loading its data. Some servers refuse that before they look at the digest.
async fn accepts_digests(session: &Session) -> Result<bool> {
    for keys in [&[][..], &["windlass:absent"]] {
        let probe = cmd("EVALSHA").arg("0".repeat(40)).arg(keys.len()).arg(keys).take();
        let Err(error) = session.ask::<()>(&probe).await else { break };
        let Some(reply) = Reply::of(&error).filter(|reply| !reply.is_busy()) else { return Err(error) };
        if is_denied(&error) {
            break;
        }
        // The last two are about the key, so the command itself has passed.
        if reply.has(&["NOSCRIPT", "MOVED", "NOPERM"]) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns true if the user lacks `+evalsha`, or the host has removed the command.
fn is_denied(error: &Error) -> bool {
    Reply::of(error).is_some_and(|reply| reply.is_denial() && reply.text().to_lowercase().contains("evalsha"))
}

/// Returns true if the server does not know a digest.
fn is_unknown_script(error: &Error) -> bool {
    Reply::of(error).is_some_and(|reply| reply.has(&["NOSCRIPT"]))
}

/// The scripts whose text one socket has sent.
///
/// The server runs the commands of a socket in order. So a digest can follow its text at once, and no command has to be
/// repeated after later ones.
#[derive(Default)]
pub(super) struct SentScripts {
    sent: Mutex<HashSet<String>>,
    is_denied: AtomicBool,
}

impl SentScripts {
    /// Turns an `EVAL` into an `EVALSHA`. Returns `None` if the caller must send the text.
    pub(super) fn shorten(&self, eval: &Cmd, digest: &str) -> Option<Cmd> {
        let is_new = {
            let mut sent = self.sent.lock();
            !sent.contains(digest) && sent.insert(digest.to_owned())
        };
        if is_new || self.is_denied.load(Ordering::Relaxed) {
            return None;
        }
        let mut command = cmd("EVALSHA");
        command.arg(digest);
        for argument in eval.args_iter().skip(2) {
            if let Arg::Simple(bytes) = argument {
                command.arg(bytes);
            }
        }
        Some(command)
    }

    /// Returns true if an `EVALSHA` has failed before its script started, so that the text can follow.
    pub(super) fn needs_text(&self, error: &Error) -> bool {
        let is_denied = is_denied(error);
        self.is_denied.fetch_or(is_denied, Ordering::Relaxed);
        is_denied || is_unknown_script(error)
    }
}
