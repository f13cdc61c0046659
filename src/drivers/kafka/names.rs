//! Maps the name of a queue to topics and groups. Does no I/O.
//!
//! For the queue `orders` and the group `billing`, the default names are:
//!
//! - the main topic `orders`, read by the group `billing`;
//! - the retry topic `orders.billing.retry`, read by the group `billing.orders.retry`;
//! - the dead-letter topic `orders.billing.dlq`, read by the group `billing.orders.billing.dlq`.
//!
//! The queue `orders.dlq` stands for that dead-letter topic, and `dead@billing` for the dead letters of `billing` in
//! the topic `dead`. A name can also be a list or a pattern ([`Selection`]). Existing clusters have these names, so
//! changing one would strand retries, dead letters or offsets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use regex_lite::Regex;
use uuid::Uuid;

use crate::codec::queue::{dead_letter_queue, is_dead_letter_queue, origin_of};
use crate::error::{Error, ErrorKind, Result};
use crate::source::SourceOptions;

const LONGEST_TOPIC: usize = 249;

/// The end of a name that stands for exactly the topic before it, as in `pay.dlq:topic`.
const PLAIN: &str = ":topic";

/// The last part of the name of the topic that marks a keyed queue.
const MARKER: &str = "windlass-keyed";

/// A value for each partition.
pub(super) type ByPartition<T> = BTreeMap<i32, T>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Main,
    Retries,
    DeadLetters,
}

/// A topic, as one group uses it.
#[derive(Debug, Clone)]
pub(super) struct Topic {
    pub(super) name: String,
    pub(super) role: Role,
    /// The consumer group that reads it.
    ///
    /// Retries and dead letters have their own groups. In the user's group, the leader would need permissions for their
    /// topics, and it may be another program.
    pub(super) group: String,
    /// The value that marks the retries or dead letters of this reader: `<topic>@<group>` for retries, and the group
    /// for dead letters. Several owners can share a topic, because each skips the records of the others.
    pub(super) owner: String,
    /// The main topic, in which its records have usually begun. Empty if that is unknown.
    pub(super) origin: Arc<str>,
}

impl Topic {
    /// Returns the name of the topic in which a record has begun. The records of the usual one share an allocation.
    pub(super) fn share(&self, origin: &str) -> Arc<str> {
        if *self.origin == *origin { Arc::clone(&self.origin) } else { origin.into() }
    }

    /// Returns the group that the user has named, from which those for retries and dead letters are derived.
    pub(super) fn group_of_user(&self) -> &str {
        match self.role {
            Role::Main => &self.group,
            Role::Retries => self.owner.split_once('@').map_or(&self.group, |(_, group)| group),
            Role::DeadLetters => &self.owner,
        }
    }

    /// Returns the retry topic with its backup group, which keeps the offsets while no source reads the retries.
    pub(super) fn backup(&self) -> Self {
        Self { group: format!("{}.offsets", self.group), ..self.clone() }
    }
}

/// The topics behind the name of a queue.
#[derive(Debug, Clone)]
pub(super) enum Topics {
    Queue { main: Topic, retries: Topic, dead_letters: Topic },
    DeadLetters(Topic),
}

impl Topics {
    pub(super) fn all(&self) -> Vec<&Topic> {
        match self {
            Self::Queue { main, retries, dead_letters } => vec![main, retries, dead_letters],
            Self::DeadLetters(topic) => vec![topic],
        }
    }

    /// Returns the topics that a source reads.
    pub(super) fn consumed(&self) -> Vec<&Topic> {
        match self {
            Self::Queue { main, retries, .. } => vec![main, retries],
            Self::DeadLetters(topic) => vec![topic],
        }
    }

    /// Returns the topic that a source always reads.
    pub(super) fn first(&self) -> &Topic {
        let (Self::Queue { main: topic, .. } | Self::DeadLetters(topic)) = self;
        topic
    }

    /// Returns true if `create_queue` with the name of the queue creates the topic for its dead letters.
    pub(super) fn has_default_dead_letters(&self, names: &Names) -> bool {
        let Topic { name, owner, .. } = self.dead_letters();
        match self {
            Self::Queue { main, .. } => *name == names.derive(&main.name, owner, "dlq"),
            Self::DeadLetters(_) => origin_of(name).is_some(),
        }
    }

    pub(super) fn retries(&self) -> &Topic {
        let (Self::Queue { retries: topic, .. } | Self::DeadLetters(topic)) = self;
        topic
    }

    pub(super) fn dead_letters(&self) -> &Topic {
        let (Self::Queue { dead_letters: topic, .. } | Self::DeadLetters(topic)) = self;
        topic
    }
}

/// The parameters of the URL that decide about names.
#[derive(Default)]
pub(super) struct Names {
    pub(super) group: Option<String>,
    pub(super) retry_topic: Option<String>,
    /// The start of the names of the retry and dead-letter topics.
    pub(super) prefix: String,
}

impl Names {
    pub(super) fn group_of<'a>(&'a self, options: &'a SourceOptions) -> Result<&'a str> {
        options.group.as_deref().or(self.group.as_deref()).ok_or_else(|| {
            invalid("no consumer group is set; add one to the URL, as in `kafka://host?group=billing`")
        })
    }

    /// Returns the topics behind the name of a single queue.
    pub(super) fn topics(&self, queue: &str, options: &SourceOptions) -> Result<Topics> {
        // `dead@billing` is accepted only if the options make it its own dead-letter queue. Otherwise it fails below, as
        // an invalid topic name.
        if let Some((topic, group)) =
            queue.split_once('@').filter(|_| options.dead_letters_of(queue) == queue)
        {
            return dead_letters(topic.into(), group, "").map(Topics::DeadLetters);
        }
        let group = self.group_of(options)?;
        if let Some(origin) = origin_of(queue) {
            let origin = topic_of(origin)?;
            return dead_letters(self.derive(origin, group, "dlq"), group, origin).map(Topics::DeadLetters);
        }
        let queue = topic_of(queue)?;
        let topic = |name: String, role, reader| Topic {
            name,
            role,
            group: reader,
            owner: format!("{queue}@{group}"),
            origin: queue.into(),
        };
        let main = topic(queue.into(), Role::Main, group.into());
        let name = self.retry_topic.clone().unwrap_or_else(|| self.derive(queue, group, "retry"));
        // With its dots, `eu.sales` of `shop` would share commits with `sales` of `shop.eu`. No two topics differ only
        // in `.` and `_`.
        let retries = topic(name, Role::Retries, format!("{group}.{}.retry", queue.replace('.', "_")));
        let chosen = options.dead_letter_queue.clone().filter(|_| options.dead_letter_broker().is_none());
        let name = chosen.unwrap_or_else(|| self.derive(queue, group, "dlq"));
        if [queue, &name].contains(&&*retries.name) {
            return Err(invalid(
                "`retry_topic` must differ from the main topic and the dead-letter topic; choose another \
                 topic",
            ));
        }
        if name == queue {
            return Err(invalid(
                "the dead-letter topic must differ from the main topic; set `dead_letter_queue` to another \
                 topic",
            ));
        }
        Ok(Topics::Queue { main, retries, dead_letters: dead_letters(name, group, queue)? })
    }

    /// Returns the topic that had the retries of a queue before its user set a prefix.
    pub(super) fn retries_without_prefix(&self, topics: &Topics) -> Option<Topic> {
        let Topics::Queue { main, retries, .. } = topics else { return None };
        let name = derive(&main.name, &main.group, "retry");
        (self.retry_topic.is_none() && name != retries.name).then(|| Topic { name, ..retries.clone() })
    }

    pub(super) fn derive(&self, topic: &str, group: &str, suffix: &str) -> String {
        derive(&format!("{}{topic}", self.prefix), group, suffix)
    }

    /// Returns true for the topics of Kafka itself, for `retry_topic`, for markers, and for names that stand for dead
    /// letters.
    pub(super) fn is_reserved(&self, name: &str) -> bool {
        name.starts_with("__")
            || name.rsplit_once('.').is_some_and(|(_, end)| end == MARKER)
            || self.retry_topic.as_deref() == Some(name)
            || origin_of(name).is_some()
    }

    /// Returns true if some group would use this name for the retries of one of `topics`.
    pub(super) fn may_have_retries(&self, name: &str, topics: &BTreeSet<String>) -> bool {
        let Some(stem) = name.strip_suffix(".retry") else { return false };
        let mut stems = stem.strip_prefix(&self.prefix).into_iter().chain([stem]);
        stems.any(|stem| is_topic_and_group(stem, topics))
    }

    /// Returns the queues to list. That needs no permission to read, so only the names decide.
    pub(super) fn queues_among(&self, topics: &BTreeSet<String>) -> Vec<String> {
        topics
            .iter()
            .filter(|name| !self.is_reserved(name) && !self.may_have_retries(name, topics))
            .cloned()
            .collect()
    }

    /// Returns a name for the dead letters of a queue that [`topics`](Self::topics) understands without the options.
    pub(super) fn dead_letter_queue(&self, queue: &str, options: &SourceOptions) -> Result<String> {
        if options.dead_letter_broker().is_some() {
            let text =
                "this queue's dead letters are stored on another broker; connect to that broker instead";
            return Err(Error::new(ErrorKind::NotFound, "find topic").with_message(text));
        }
        let topics = self.topics(queue, options)?;
        let Topic { name, owner, .. } = topics.dead_letters();
        let is_default = options.dead_letter_queue.is_none() && Some(owner) == self.group.as_ref();
        Ok(if is_default { dead_letter_queue(queue) } else { format!("{name}@{owner}") })
    }
}

/// Returns true if a name is one of `topics`, followed by a dot and more.
pub(super) fn is_topic_and_group(name: &str, topics: &BTreeSet<String>) -> bool {
    name.match_indices('.').any(|(dot, _)| topics.contains(&name[..dot]))
}

/// Returns the topic for the name of a queue that is no dead-letter queue.
pub(super) fn topic_of(queue: &str) -> Result<&str> {
    if is_several(queue) {
        return Err(invalid(format!(
            "{queue:?} is a list or pattern of topics, but this operation needs a single topic"
        )));
    }
    let topic = queue.strip_suffix(PLAIN).unwrap_or(queue);
    check_topic(topic).map(|()| topic)
}

fn dead_letters(name: String, group: &str, origin: &str) -> Result<Topic> {
    check_topic(&name)?;
    Ok(Topic {
        group: format!("{group}.{name}"),
        name,
        role: Role::DeadLetters,
        owner: group.into(),
        origin: origin.into(),
    })
}

/// Returns the name of the topic that marks this one as a keyed queue. All groups must agree on it, so it has no prefix.
pub(super) fn marker_of(topic: &str) -> String {
    with_suffix(topic, MARKER)
}

fn derive(topic: &str, group: &str, suffix: &str) -> String {
    with_suffix(&format!("{topic}.{group}"), suffix)
}

/// Returns `<stem>.<suffix>`. If Kafka would refuse that name, a hash stands for the parts that are changed.
fn with_suffix(stem: &str, suffix: &str) -> String {
    let name = format!("{stem}.{suffix}");
    if check_topic(&name).is_ok() {
        return name;
    }
    let end = format!("-{:08x}.{suffix}", Uuid::new_v5(&Uuid::nil(), name.as_bytes()).as_fields().0);
    let mut start = stem.replace(|c| !is_allowed(c), "-");
    start.truncate(LONGEST_TOPIC - end.len());
    start + &end
}

fn is_allowed(character: char) -> bool {
    character.is_ascii_alphanumeric() || "._-".contains(character)
}

pub(super) fn check_topic(name: &str) -> Result<()> {
    if name.len() <= LONGEST_TOPIC && name.chars().all(is_allowed) && !matches!(name, "" | "." | "..") {
        return Ok(());
    }
    Err(invalid(format!(
        "{name:?} is not a valid topic name; use 1 to 249 ASCII letters, digits, `.`, `_` and `-`"
    )))
}

fn invalid(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "find topic").with_message(text)
}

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

/// Returns true for a list or a pattern. The group in a name such as `dead@billing` can have any character.
fn is_several(name: &str) -> bool {
    name.starts_with('^') || name.contains(',') && !name.contains('@')
}

#[test]
fn any_group_gets_valid_topics_of_its_own() {
    let groups = ["billing", "my group:1", "my-group-1", "my group;1", &"é".repeat(300), &"é".repeat(301)];
    let names = groups.map(|group| derive("orders", group, "dlq"));
    assert_eq!(names[0], "orders.billing.dlq");
    assert!(names.iter().all(|name| check_topic(name).is_ok()), "{names:?}");
    assert_eq!(std::collections::BTreeSet::from(names).len(), groups.len());
}

#[test]
fn the_marker_of_any_topic_is_valid_and_no_queue() {
    assert_eq!(marker_of("orders"), "orders.windlass-keyed");
    for marker in ["orders", &"a".repeat(LONGEST_TOPIC)].map(marker_of) {
        assert!(check_topic(&marker).is_ok() && Names::default().is_reserved(&marker), "{marker}");
    }
}
