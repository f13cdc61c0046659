//! Finds the names and the positions of the messages in a `.proto` file. The registry has checked the rest.

use std::iter;

use crate::codec::confluent::schema::Schema;

/// The deepest nesting of messages.
pub(super) const MAX_DEPTH: usize = 64;

/// The limit for a name and for the package, in bytes. Each message has a copy of the names around it.
const MAX_NAME: usize = 1_024;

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

    /// Returns the names of the messages for which a producer may have written these indexes.
    ///
    /// The client for Java counts the messages in the registered text. Clients that count in a descriptor, such as the one
    /// for Python, include the messages that protoc adds. The registry reorders the text, so their positions are unknown.
    /// With one map in the outer message, the message at `[0, 1]` may thus be written as `[0, 2]`.
    pub(super) fn names_at(&self, indexes: &[usize]) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|message| self.may_be_at(message, indexes)).map(|message| &*message.name)
    }

    fn may_be_at(&self, message: &Declared, indexes: &[usize]) -> bool {
        let outer = |message: &Declared| message.parent.map(|parent| &self.0[parent]);
        let levels = iter::successors(Some(message), |message| outer(message));
        message.indexes.len() == indexes.len()
            && levels.zip(message.indexes.iter().zip(indexes).rev()).all(|(message, (first, index))| {
                (*first..=first + outer(message).map_or(0, |outer| outer.generated)).contains(index)
            })
    }

    pub(super) fn names(&self) -> String {
        self.0.iter().map(|message| format!("`{}`", message.name)).collect::<Vec<_>>().join(", ")
    }
}

impl Schema for Outline {
    const TYPE: &str = "PROTOBUF";
    const NEEDS_REFERENCES: bool = false;

    fn parse(text: &str, _: &[(String, String)]) -> Result<Self, String> {
        if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte))
        {
            return Err(
                "the registry returned a Base64 descriptor instead of the text of a `.proto` file".into()
            );
        }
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
                        return Err(format!("message types are nested more than {MAX_DEPTH} levels deep"));
                    }
                    if name.len() > MAX_NAME {
                        return Err(format!("a message name has more than {MAX_NAME} bytes"));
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
            return Err("the `.proto` file declares no message type".into());
        }
        if let Some(package) = package {
            if package.len() > MAX_NAME {
                return Err(format!("the package name has more than {MAX_NAME} bytes"));
            }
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
