//! Checks that each name which the manual of the last release shows still exists, or has an upgrade step.
//!
//! `api/shown.txt` lists those names, so the check needs no git history. At a release, `WINDLASS_PIN_API=1 tests/run api`
//! writes that file again.

mod items;
mod manual;
mod name;
mod present;
mod send;

use std::collections::BTreeSet;
use std::{env, fs};

use self::manual::Words;
use self::name::Name;

const SHOWN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/checks/api/shown.txt");

#[test]
fn each_name_of_the_released_manual_exists_or_has_an_upgrade_step() {
    let present = present::names();
    if env::var_os("WINDLASS_PIN_API").is_some() {
        let shown = manual::shown(&present.canonical);
        fs::write(SHOWN, String::from_iter(shown.iter().map(|name| format!("{name}\n")))).unwrap();
    }
    let shown = BTreeSet::from_iter(fs::read_to_string(SHOWN).unwrap().lines().map(Name::parse));
    assert!(shown.len() > 500, "{SHOWN} is incomplete");
    let gone = unexplained(&shown, &present.all, &manual::upgrade_steps());
    assert!(
        gone.is_empty(),
        "The manual of the last release shows these names, but they are gone or hidden:\n\n{}\n\n\
         Restore each one, or write its upgrade step into docs/upgrading.md, above \"Two promises\". The step must have \
         the last two parts of the name as code, such as `Router::strict_kinds`; in a table, in the first column. The \
         step for a module, a type or a command covers all that it had.",
        gone.join("\n"),
    );
}

/// Returns the names that are gone without a step. If the owner of a name is gone, too, it stands for that name.
fn unexplained(shown: &BTreeSet<Name>, present: &BTreeSet<Name>, steps: &[Words]) -> Vec<String> {
    let outermost_gone = |name: &Name| name.lineage().find(|name| !present.contains(name));
    let gone = BTreeSet::from_iter(shown.iter().filter_map(outermost_gone));
    let has_step =
        |name: &Name| steps.iter().any(|step| name.last_parts().iter().all(|part| step.contains(part)));
    gone.iter().filter(|name| !has_step(name)).map(Name::to_string).collect()
}

#[test]
fn a_removed_name_needs_a_step_that_names_it() {
    let names = |lines: &[&str]| BTreeSet::from_iter(lines.iter().copied().map(Name::parse));
    let present =
        names(&["item windlass", "item windlass::Router", "command windlass", "command windlass move"]);
    for (removed, step, other) in [
        (
            "item windlass::Router::strict",
            "- Delete `Router::strict()`.",
            "- Use `Router`.\n- Delete `strict`.",
        ),
        (
            "command windlass move --rate",
            "Run `windlass move` without `--rate`.",
            "Run `move` without --rate.",
        ),
        (
            "feature old-lz4",
            "| a | b |\n|-|-|\n| `old-lz4` | `lz4` |",
            "| a | b |\n|-|-|\n| `lz4` | `old-lz4` |",
        ),
        ("variable WINDLASS_URL", "Rename `WINDLASS_URL`.", "Rename `WINDLASS_URL_2`."),
    ] {
        let shown = &present | &names(&[removed]);
        assert_eq!(unexplained(&shown, &present, &manual::steps(other)), [removed]);
        assert_eq!(unexplained(&shown, &present, &manual::steps(step)), [""; 0]);
    }
}

#[test]
fn the_step_for_a_type_covers_its_members() {
    let present = BTreeSet::from(["item windlass", "item windlass::live"].map(Name::parse));
    let shown = BTreeSet::from([Name::parse("item windlass::live::Plan::run")]);
    assert_eq!(unexplained(&shown, &present, &[]), ["item windlass::live::Plan"]);
    assert_eq!(unexplained(&shown, &present, &manual::steps("`live::Plan` is gone.")), [""; 0]);
}
