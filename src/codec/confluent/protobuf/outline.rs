//! Finds the names and the positions of the messages in a `.proto` file. The registry has checked the rest.

use crate::codec::confluent::schema::Schema;

/// The deepest nesting of messages.
pub(super) const MAX_DEPTH: usize = 64;

pub(super) struct Outline(Vec<Declared>);

struct Declared {
    /// The name with the package and the outer messages.
    name: String,
    indexes: Vec<usize>,
    /// The position of the outer message in the outline.
    parent: Option<usize>,
    /// The number of messages that are declared inside.
    nested: usize,
    /// The number of fields that are maps or groups. For each, protoc adds a nested message.
    generated: usize,
}

impl Outline {
    pub(super) fn indexes_of(&self, name: &str) -> Option<&[usize]> {
        self.0.iter().find(|message| message.name == name).map(|message| &*message.indexes)
    }

    pub(super) fn name_at(&self, indexes: &[usize]) -> Option<&str> {
        self.0.iter().find(|message| message.indexes == indexes).map(|message| &*message.name)
    }

    /// Returns true if a producer may have written these indexes for the message with this name.
    ///
    /// Clients that count in a descriptor, such as the one for Python, include the messages that protoc adds. The registry
    /// reorders the text, so their positions are unknown. With one map in the outer message, `[0, 1]` may thus be `[0, 2]`.
    pub(super) fn may_mean(&self, indexes: &[usize], name: &str) -> bool {
        let mut current =
            self.0.iter().find(|message| message.name == name && message.indexes.len() == indexes.len());
        for (level, index) in indexes.iter().enumerate().rev() {
            let Some(message) = current else { return false };
            current = message.parent.map(|parent| &self.0[parent]);
            let first = message.indexes[level];
            if !(first..=first + current.map_or(0, |parent| parent.generated)).contains(index) {
                return false;
            }
        }
        true
    }

    pub(super) fn names(&self) -> String {
        self.0.iter().map(|message| format!("`{}`", message.name)).collect::<Vec<_>>().join(", ")
    }
}

impl Schema for Outline {
    const TYPE: &str = "PROTOBUF";
    const NEEDS_REFERENCES: bool = false;

    fn parse(text: &str, _: &[(String, String)]) -> Result<Self, String> {
        let tokens = tokens(text);
        let (mut messages, mut package, mut outermost) = (Vec::<Declared>::new(), None, 0);
        // The open braces, each with the message that it is in.
        let mut open = Vec::<Option<usize>>::new();
        for position in 0..tokens.len() {
            let parent = open.last().copied().flatten();
            match (&tokens[..=position], parent) {
                ([.., "message", name, "{"], _) => {
                    let (name, mut indexes, count) = match parent.map(|parent| &mut messages[parent]) {
                        Some(outer) => {
                            (format!("{}.{name}", outer.name), outer.indexes.clone(), &mut outer.nested)
                        }
                        None => ((*name).to_owned(), Vec::new(), &mut outermost),
                    };
                    indexes.push(*count);
                    *count += 1;
                    if indexes.len() > MAX_DEPTH {
                        return Err(format!("its messages are nested more than {MAX_DEPTH} levels deep"));
                    }
                    open.push(Some(messages.len()));
                    messages.push(Declared { name, indexes, parent, nested: 0, generated: 0 });
                }
                ([.., "{"], _) => open.push(parent),
                ([.., "}"], _) => drop(open.pop()),
                ([.., "map", "<"] | [.., "group", _, "="], Some(parent)) => messages[parent].generated += 1,
                ([.., "package", name, ";"], _) if open.is_empty() => package = Some(*name),
                _ => {}
            }
        }
        if messages.is_empty() {
            return Err("it declares no message".into());
        }
        if let Some(package) = package {
            messages.iter_mut().for_each(|message| message.name = format!("{package}.{}", message.name));
        }
        Ok(Self(messages))
    }
}

/// Splits a file into words and signs. Leaves out comments, and the content of strings.
fn tokens(mut text: &str) -> Vec<&str> {
    let is_word = |letter: char| letter.is_alphanumeric() || matches!(letter, '_' | '.');
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        let (token, rest) = if let Some(comment) = text.strip_prefix("//") {
            ("", comment.split_once('\n').unwrap_or_default().1)
        } else if let Some(comment) = text.strip_prefix("/*") {
            ("", comment.split_once("*/").unwrap_or_default().1)
        } else if matches!(first, '"' | '\'') {
            let mut letters = text[1..].chars();
            while let Some(letter) = letters.next().filter(|letter| *letter != first) {
                if letter == '\\' {
                    letters.next();
                }
            }
            ("\"", letters.as_str())
        } else if is_word(first) {
            text.split_at(text.find(|letter| !is_word(letter)).unwrap_or(text.len()))
        } else {
            text.split_at(first.len_utf8())
        };
        if !token.trim().is_empty() {
            tokens.push(token);
        }
        text = rest;
    }
    tokens
}
