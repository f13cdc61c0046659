//! A name on which a program or a script can rely.

use std::fmt;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// A command of the CLI, or one of its flags.
    Command,
    Feature,
    /// A Rust item, or a method, a field or a variant of one.
    Item,
    /// An environment variable.
    Variable,
}

impl Kind {
    const ALL: [Self; 4] = [Self::Command, Self::Feature, Self::Item, Self::Variable];

    fn label(self) -> &'static str {
        match self {
            Self::Command => "command",
            Self::Feature => "feature",
            Self::Item => "item",
            Self::Variable => "variable",
        }
    }

    fn separator(self) -> &'static str {
        if self == Self::Item { "::" } else { " " }
    }
}

/// Displayed as a line of `shown.txt`, such as `item windlass::Broker::publish` or `command windlass move --rate`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    pub(super) kind: Kind,
    /// Never empty.
    pub(super) parts: Vec<String>,
}

impl Name {
    pub(super) fn new(kind: Kind, text: &str) -> Self {
        Self { kind, parts: text.split(kind.separator()).map(str::to_owned).collect() }
    }

    pub(super) fn parse(line: &str) -> Self {
        let (label, text) = line.split_once(' ').unwrap();
        Self::new(Kind::ALL.into_iter().find(|kind| kind.label() == label).unwrap(), text)
    }

    pub(super) fn child(&self, part: &str) -> Self {
        Self { kind: self.kind, parts: [&self.parts[..], &[part.to_owned()]].concat() }
    }

    /// Returns the owners of this name from the outside in, and then the name itself.
    pub(super) fn lineage(&self) -> impl Iterator<Item = Self> {
        (1..=self.parts.len()).map(|length| Self { kind: self.kind, parts: self.parts[..length].to_vec() })
    }

    pub(super) fn last(&self) -> &str {
        self.parts.last().unwrap()
    }

    /// Returns the last part, and before it that of its owner, if it has one.
    pub(super) fn last_parts(&self) -> &[String] {
        &self.parts[self.parts.len().saturating_sub(2)..]
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.label(), self.parts.join(self.kind.separator()))
    }
}
