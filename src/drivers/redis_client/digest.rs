//! Sends the digest of a script instead of its text, if the user has `+evalsha`.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use futures::future::join;
use redis::{Arg, Cmd, cmd};

use super::errors::Reply;
use super::session::Session;
use crate::error::{Error, Result};

const COMPUTE: &str = "for i = 1, #ARGV do ARGV[i] = redis.sha1hex(ARGV[i]) end return ARGV";

/// The scripts that run often, with their digests.
pub(super) struct Digests(Vec<(&'static str, String)>);

impl Digests {
    /// Lets the server compute the digests. Finds none if it does not run scripts by their digests for this user.
    pub(super) async fn ask(session: &Session, scripts: &[&'static str]) -> Result<Self> {
        let (compute, probe) = (
            cmd("EVAL").arg(COMPUTE).arg(0).arg(scripts).take(),
            cmd("EVALSHA").arg("0".repeat(40)).arg(0).take(),
        );
        match join(session.ask::<Vec<String>>(&compute), session.ask::<()>(&probe)).await {
            (Ok(digests), Err(error)) if is_unknown(&error) => {
                Ok(Self(scripts.iter().copied().zip(digests).collect()))
            }
            (_, Err(error)) if Reply::of(&error).is_none_or(Reply::is_occupied) => Err(error),
            _ => Ok(Self(Vec::new())),
        }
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

/// Returns true if the server does not know a digest.
fn is_unknown(error: &Error) -> bool {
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
            let mut sent = self.sent.lock().unwrap_or_else(PoisonError::into_inner);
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
        let is_denied = Reply::of(error)
            .is_some_and(|reply| reply.is_denial() && reply.text().to_lowercase().contains("evalsha"));
        self.is_denied.fetch_or(is_denied, Ordering::Relaxed);
        is_denied || is_unknown(error)
    }
}
