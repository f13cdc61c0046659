//! Collects the names that the working tree has.

#[path = "../../../../src/bin/windlass"]
#[allow(unused)] // only the definition of the command line is needed
mod program {
    pub(super) mod args;
    mod files;
}

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use clap::{Command, CommandFactory};

use super::items;
use super::manual::words;
use super::name::{Kind, Name};
use crate::compiler::Compiler;
use crate::{read_files, read_toml};

/// The beginnings of the environment variables that windlass reads.
const VARIABLE_PREFIXES: [&str; 3] = ["WINDLASS_", "PG", "AWS_"];

pub(super) struct Present {
    pub(super) all: BTreeSet<Name>,
    /// The same, but each member of a type has only its shortest path.
    pub(super) canonical: BTreeSet<Name>,
}

pub(super) fn names() -> Present {
    let manifest = read_toml("Cargo.toml");
    let features = Vec::from_iter(manifest["features"].as_table().unwrap().keys().map(String::as_str));
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("api");
    let mut items = items::list(&Compiler::new().document(&features, &folder));
    // The modules in `guide` are the pages of the manual.
    items.retain(|path, _| path.parts.len() <= 2 || path.parts[1] != "guide");

    let mut canonical = BTreeSet::from_iter(features.iter().map(|feature| Name::new(Kind::Feature, feature)));
    canonical.extend(variables());
    add_command(Name::new(Kind::Command, "windlass"), &program::args::Cli::command(), &mut canonical);
    canonical.extend(without_longer_paths(&items).cloned());
    Present { all: canonical.iter().chain(items.keys()).cloned().collect(), canonical }
}

fn without_longer_paths(items: &BTreeMap<Name, u64>) -> impl Iterator<Item = &Name> {
    let mut shortest = BTreeMap::new();
    for (path, id) in items {
        let length = shortest.entry(*id).or_insert(usize::MAX);
        *length = path.parts.len().min(*length);
    }
    let is_member = |path: &Name| path.last_parts()[0].starts_with(char::is_uppercase);
    items
        .iter()
        .filter(move |(path, id)| !is_member(path) || path.parts.len() == shortest[*id])
        .map(|(path, _)| path)
}

fn add_command(name: Name, command: &Command, names: &mut BTreeSet<Name>) {
    let flags = command.get_arguments().filter_map(clap::Arg::get_long);
    names.extend(flags.map(|flag| name.child(&format!("--{flag}"))));
    for inner in command.get_subcommands() {
        add_command(name.child(inner.get_name()), inner, names);
    }
    names.insert(name);
}

/// Returns the variables that the code names outside of its comments. For the CLI, that includes its help.
fn variables() -> impl Iterator<Item = Name> {
    let files = read_files("src", "rs");
    let code = files.iter().flat_map(|file| file.lines()).filter(|line| !line.trim_start().starts_with("//"));
    let is_variable = |word: &&str| VARIABLE_PREFIXES.iter().any(|prefix| word.starts_with(prefix));
    Vec::from_iter(code.flat_map(words).filter(is_variable).map(|word| Name::new(Kind::Variable, word)))
        .into_iter()
}
