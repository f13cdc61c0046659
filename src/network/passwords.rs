//! Removes passwords from the texts of others. A client library may quote its URL, and a server what it was sent.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use percent_encoding::percent_decode_str;

use crate::error::{Chain, Error};

const HIDDEN: &str = "[hidden]";

/// Passwords, also percent-decoded and as `Debug` prints them. The longest is first, because it can contain another one.
pub(crate) struct Passwords(Vec<String>);

impl Passwords {
    pub(crate) fn new<'a>(passwords: impl Iterator<Item = &'a String>) -> Self {
        let spellings = passwords.filter(|password| !password.is_empty()).flat_map(|password| {
            let quoted = format!("{password:?}");
            let quoted = &quoted[1..quoted.len() - 1];
            [password.clone(), decode(password), quoted.to_owned(), decode(quoted)]
        });
        let mut all = Vec::from_iter(spellings.collect::<BTreeSet<_>>());
        all.sort_by_key(|password| Reverse(password.len()));
        Self(all)
    }

    /// Replaces each password in a text, also if it is percent-encoded.
    pub(crate) fn hide(&self, text: &str) -> String {
        let replace =
            |text: &str| self.0.iter().fold(text.to_owned(), |text, found| text.replace(found, HIDDEN));
        let decoded = decode(text);
        let hidden = replace(&decoded);
        if hidden == decoded { replace(text) } else { hidden }
    }

    /// Returns the error itself, unless it or one of its causes has a password.
    pub(crate) fn conceal(&self, error: Error) -> Error {
        let (text, bare) = (Chain(&error).to_string(), Error::new(error.kind(), error.operation()));
        let details = text.strip_prefix(&bare.to_string()).unwrap_or(&text).trim_start_matches([':', ' ']);
        let hidden = self.hide(details);
        if hidden == details { error } else { bare.with_transient(error.is_transient()).with_message(hidden) }
    }
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}
