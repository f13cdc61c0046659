//! Reads a name that stands for several topics. Does no I/O.

use std::collections::BTreeSet;

use regex_lite::Regex;

use super::names::is_topic_and_group;
use crate::codec::queue::{is_dead_letter_queue, origin_of};
use crate::error::{Error, ErrorKind, Result};

/// The queues behind a name. No topic has a comma or a `^` in its name.
pub(super) enum Selection {
    /// One queue, or those of a name such as `orders,refunds`.
    List(BTreeSet<String>),
    /// A name such as `^shop\.`.
    Pattern(Regex),
}

impl Selection {
    pub(super) fn read(name: &str) -> Result<Self> {
        if !is_several(name) {
            return Ok(Self::List([name.into()].into()));
        }
        let invalid = |text: String| Error::new(ErrorKind::Invalid, "find topic").with_message(text);
        let list: BTreeSet<_> = name.split(',').map(|queue| queue.trim().to_owned()).collect();
        if list.iter().any(|queue| is_dead_letter_queue(queue)) {
            return Err(invalid(format!(
                "{name:?} includes a dead-letter queue; open it separately, or append `:topic` to its name \
                 if it is an ordinary topic"
            )));
        }
        if !name.starts_with('^') {
            if name.contains('^') {
                return Err(invalid(format!(
                    "the topic list `{name}` contains a pattern; use a single pattern instead, such as \
                     `^(a$|b)`"
                )));
            }
            return Ok(Self::List(list));
        }
        let pattern = Regex::new(name);
        pattern
            .map(Self::Pattern)
            .map_err(|error| invalid(format!("the pattern `{name}` is invalid: {error}")))
    }
}

/// Returns the topics that a pattern leaves out only because of the end of their names, and that are not ours.
pub(super) fn namesakes<'a>(pattern: &Regex, topics: &'a BTreeSet<String>) -> Vec<&'a str> {
    let is_namesake = |topic: &&str| {
        pattern.is_match(topic) && origin_of(topic).is_some_and(|origin| !is_topic_and_group(origin, topics))
    };
    topics.iter().map(String::as_str).filter(is_namesake).collect()
}

/// Returns true for a list or a pattern. The group in a name such as `dead@billing` can have any character.
pub(super) fn is_several(name: &str) -> bool {
    name.starts_with('^') || name.contains(',') && !name.contains('@')
}
