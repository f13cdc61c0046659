//! Reads the words that the manual and its upgrade steps show as code.

use std::collections::BTreeSet;

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use super::name::Name;
use crate::{read, read_files};

pub(super) type Words = BTreeSet<String>;

/// Splits code into identifiers, flags such as `--dry-run`, and features such as `crash-test`.
pub(super) fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|c: char| !c.is_alphanumeric() && c != '_' && c != '-')
}

/// Returns the names that the README, the pages in `docs` and the examples show.
///
/// The manual often has a method without its type. Such a word stands for the members of the types that the manual names
/// anywhere. If none of those has it, it stands for the members of all types. So the list errs towards more names.
pub(super) fn shown(names: &BTreeSet<Name>) -> Vec<&Name> {
    let pages = read_files("docs", "md").into_iter().chain([read("README.md")]);
    let code = Vec::from_iter(pages.map(|page| code_of(&page)).chain(read_files("examples", "rs")));
    let lines = code.iter().flat_map(|code| code.lines()).filter(|line| !line.trim_start().starts_with("//"));
    let words = BTreeSet::from_iter(lines.flat_map(words));

    let is_named = |name: &&Name| name.last_parts().iter().all(|part| words.contains(&**part));
    let taken = BTreeSet::from_iter(names.iter().filter(is_named).map(Name::last));
    let is_implied = |name: &&Name| words.contains(name.last()) && !taken.contains(name.last());
    names.iter().filter(|name| is_named(name) || is_implied(name)).collect()
}

/// Returns the code of a page, including the labels of its links, which name the type of a method.
fn code_of(page: &str) -> String {
    let (mut code, mut is_in_block) = (Vec::new(), false);
    for event in Parser::new_ext(page, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::CodeBlock(_)) => is_in_block = true,
            Event::End(TagEnd::CodeBlock) => is_in_block = false,
            Event::Text(text) if is_in_block => code.push(text),
            Event::Start(Tag::Link { id, .. }) if id.starts_with('`') => code.push(id),
            Event::Code(text) => code.push(text),
            _ => {}
        }
    }
    code.join("\n")
}

/// Returns the steps since the last release. The rest of these files is about earlier ones.
pub(super) fn upgrade_steps() -> Vec<Words> {
    let (upgrading, changelog) = (read("docs/upgrading.md"), read("CHANGELOG.md"));
    let newest =
        [upgrading.split_once("\n## Two promises").unwrap().0, changelog.split("\n## ").nth(1).unwrap()];
    newest.into_iter().flat_map(steps).collect()
}

/// Returns the code of each paragraph, list item and table row. Only the first cell of a row has what is gone.
pub(super) fn steps(text: &str) -> Vec<Words> {
    let (mut steps, mut is_past_first_cell) = (vec![Words::new()], false);
    for event in Parser::new_ext(text, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::Paragraph | Tag::Item | Tag::TableRow) => {
                steps.push(Words::new());
                is_past_first_cell = false;
            }
            Event::End(TagEnd::TableCell) => is_past_first_cell = true,
            Event::Code(code) if !is_past_first_cell => {
                steps.last_mut().unwrap().extend(words(&code).map(str::to_owned));
            }
            _ => {}
        }
    }
    steps
}
