//! Compares the public API with `api/released.txt`, the API of the last release.
//!
//! Each line of that file must still hold. New lines are additions, and are allowed. At a release,
//! `WINDLASS_PIN_API=1 tests/run api` writes the file again.

mod listing;
mod send;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{env, fs};

use self::listing::list;
use crate::compiler::Compiler;
use crate::read_toml;

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/checks/api/released.txt");

/// The headings of the API without any features, and with all of them.
const CORE: &str = "(no features)";
const ALL: &str = "(all features)";

/// The lines of the API for each feature.
type Api = BTreeMap<String, BTreeSet<String>>;

#[test]
fn the_released_api_is_there_without_features_and_with_all() {
    let released = parse(&fs::read_to_string(RELEASED).unwrap());
    let features = features();
    let all = features.keys().map(String::as_str).collect();
    let current = current("api-all", [(ALL, all)], &released);
    let expected = [
        (CORE.into(), released[CORE].clone()),
        (ALL.into(), with_shared_names(released.into_values().flatten().collect())),
    ];
    assert_kept(&expected.into(), &current);
}

#[test]
#[ignore = "runs rustdoc for each feature; `tests/run api` and `tests/run long` do that"]
fn each_feature_has_its_released_api() {
    let released = parse(&fs::read_to_string(RELEASED).unwrap());
    let features = features();
    let sets = features.keys().map(|feature| (&**feature, enabled_by(feature, &features)));
    if env::var_os("WINDLASS_PIN_API").is_some() {
        fs::write(RELEASED, print(&current("api-each", sets, &Api::new()))).unwrap();
    } else {
        let current = current("api-each", sets, &released);
        let expected = released.into_iter().map(|(feature, lines)| (feature, with_shared_names(lines)));
        assert_kept(&expected.collect(), &current);
    }
}

/// Both RabbitMQ drivers export the same `Properties`. With both, the listing has each path, and names the type by the shorter one.
fn with_shared_names(lines: BTreeSet<String>) -> BTreeSet<String> {
    if !lines.contains("feature amqp10") {
        return lines;
    }
    let renamed = lines.into_iter().map(|line| {
        if line.starts_with("use ") {
            line
        } else {
            line.replace("rabbitmq::Properties", "amqp10::Properties")
        }
    });
    renamed.collect()
}

fn assert_kept(released: &Api, current: &Api) {
    let broken = difference(released, current);
    assert!(
        broken.is_empty(),
        "the released API is broken; restore these lines:\n\n{}\nThese lines are new:\n\n{}",
        print(&broken),
        print(&difference(current, released)),
    );
}

fn features() -> toml::Table {
    read_toml("Cargo.toml")["features"].as_table().unwrap().clone()
}

/// Returns the API without features, and with each of these named sets. Each test needs its own `folder`.
fn current<'a>(folder: &str, sets: impl IntoIterator<Item = (&'a str, Vec<&'a str>)>, released: &Api) -> Api {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(folder);
    let paths = released.values().flatten().filter_map(|line| line.strip_prefix("use ")).collect();
    let compiler = Compiler::new();
    let mut api =
        Api::from([(CORE.to_owned(), list(&compiler.document(&[], &folder), &paths, &BTreeSet::new()))]);
    for (name, features) in sets {
        let mut lines = list(&compiler.document(&features, &folder), &paths, &api[CORE]);
        lines.extend(features.iter().map(|feature| format!("feature {feature}")));
        api.insert(name.to_owned(), lines);
    }
    api
}

/// Returns `feature`, and the features that it turns on.
fn enabled_by<'a>(feature: &'a str, features: &'a toml::Table) -> Vec<&'a str> {
    let Some(others) = features.get(feature) else { return Vec::new() };
    let others = others.as_array().unwrap().iter().map(|other| other.as_str().unwrap());
    others.flat_map(|other| enabled_by(other, features)).chain([feature]).collect()
}

/// Returns the lines of `api` that `other` lacks.
fn difference(api: &Api, other: &Api) -> Api {
    let missing = api.iter().map(|(feature, lines)| {
        (feature.clone(), other.get(feature).map_or_else(|| lines.clone(), |other| unmet(lines, other)))
    });
    missing.filter(|(_, lines)| !lines.is_empty()).collect()
}

/// Returns the lines that do not hold for `other`. A trait may require fewer methods there.
fn unmet(lines: &BTreeSet<String>, other: &BTreeSet<String>) -> BTreeSet<String> {
    let mut unmet = lines - other;
    for (name, fewer) in other.iter().filter_map(|line| required_methods(line)) {
        unmet.retain(|line| {
            required_methods(line).is_none_or(|(own, methods)| own != name || !fewer.is_subset(&methods))
        });
    }
    unmet
}

fn required_methods(line: &str) -> Option<(&str, BTreeSet<&str>)> {
    let (name, methods) = line.strip_suffix(']')?.split_once(" requires only [")?;
    Some((name, methods.split_terminator(", ").collect()))
}

/// Leaves out the lines that a feature inherits, because [`parse`] restores them.
fn print(api: &Api) -> String {
    let sections = api.iter().filter_map(|(feature, lines)| {
        let own = lines - &inherited(api, feature);
        (!own.is_empty()).then(|| format!("## {feature}\n{}\n", Vec::from_iter(own).join("\n")))
    });
    sections.collect()
}

fn parse(text: &str) -> Api {
    let sections = text.split("## ").skip(1).map(|section| {
        let mut lines = section.lines().map(str::to_owned);
        (lines.next().unwrap(), lines.collect())
    });
    let own: Api = sections.collect();
    own.iter().map(|(feature, lines)| (feature.clone(), lines | &inherited(&own, feature))).collect()
}

/// Returns the items that need no feature, and those of the other features that `feature` turns on.
fn inherited(api: &Api, feature: &str) -> BTreeSet<String> {
    let enabled = api[feature].iter().filter_map(|line| line.strip_prefix("feature "));
    let others = enabled.chain([CORE]).filter(|other| *other != feature);
    let lines = others.filter_map(|other| api.get(other)).flatten();
    lines.filter(|line| !line.starts_with("feature ")).cloned().collect()
}

#[test]
fn an_item_may_lose_its_feature_but_not_gain_one() {
    let always = parse("## (no features)\npub fn a()\n## json\nfeature json\n");
    let optional = parse("## (no features)\n## json\nfeature json\npub fn a()\n");
    assert_eq!(print(&difference(&optional, &always)), "");
    assert_eq!(print(&difference(&always, &optional)), "## (no features)\npub fn a()\n");
}

#[test]
fn a_method_may_gain_a_default_but_not_lose_one() {
    let fewer = parse("## (no features)\nSource requires only [ack]\n");
    let more = parse("## (no features)\nSource requires only [ack, close]\n");
    assert_eq!(print(&difference(&more, &fewer)), "");
    assert_eq!(difference(&fewer, &more), fewer);
}
