//! Finds out whether a stream takes a subject.

use std::collections::HashMap;

use parking_lot::{Mutex, MutexGuard};

use super::api::Api;
use crate::error::{ErrorKind, Result};

/// The subjects of the streams that were asked for so far.
#[derive(Default)]
pub(super) struct SubjectCache(Mutex<HashMap<String, Vec<String>>>);

impl SubjectCache {
    fn known(&self) -> MutexGuard<'_, HashMap<String, Vec<String>>> {
        self.0.lock()
    }

    /// Asks the server before it returns false. Returns true for a user who may not ask.
    pub(super) async fn takes(&self, api: Api<'_>, stream: &str, subject: &str) -> Result<bool> {
        let any = |patterns: &Vec<String>| patterns.iter().any(|pattern| matches(pattern, subject));
        if self.known().get(stream).is_some_and(any) {
            return Ok(true);
        }
        let patterns = match api.stream(stream).await {
            Ok(Some(found)) => found.subjects,
            Ok(None) => return Ok(false),
            Err(error) if error.kind() == ErrorKind::Refused && !error.is_transient() => vec![">".into()],
            Err(error) => return Err(error),
        };
        let takes = any(&patterns);
        self.known().insert(stream.into(), patterns);
        Ok(takes)
    }
}

pub(super) fn matches(pattern: &str, subject: &str) -> bool {
    let mut words = subject.split('.');
    for wanted in pattern.split('.') {
        match words.next() {
            Some(_) if wanted == ">" => return true,
            Some(word) if wanted == "*" || wanted == word => {}
            _ => return false,
        }
    }
    words.next().is_none()
}

#[test]
fn wildcards_stand_for_one_word_or_for_the_rest() {
    for pattern in ["a.b.c", "a.*.c", "a.>", ">"] {
        assert!(matches(pattern, "a.b.c"), "{pattern}");
    }
    for pattern in ["a.b", "a.*", "a.b.c.>", "b.>", "a.b.c.d"] {
        assert!(!matches(pattern, "a.b.c"), "{pattern}");
    }
}
