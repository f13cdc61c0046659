//! Compares the public API with `api/released.txt`, the API of the last release.
//!
//! Each line of that file must still hold. New lines are additions, and are allowed. At a release, run the comparison
//! with `WINDLASS_PIN_API=1` to write the file again.

mod listing;
mod rustdoc;
#[cfg(all(feature = "admin", feature = "cli"))]
mod send;
mod widened;

use std::collections::{BTreeMap, BTreeSet};
use std::{env, fs};

use self::listing::list;
use self::rustdoc::Rustdoc;

const MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/project/api/released.txt");

/// The heading of the API without any features.
const CORE: &str = "(no features)";

/// The lines of the API for each feature.
type Api = BTreeMap<String, BTreeSet<String>>;

#[test]
#[ignore = "depends on the JSON format of rustdoc; `tests/run api` runs it"]
fn the_released_api_is_still_there() {
    if env::var_os("WINDLASS_PIN_API").is_some() {
        fs::write(RELEASED, print(&current(&BTreeSet::new()))).unwrap();
        return;
    }
    let released = parse(&widened::widen(&fs::read_to_string(RELEASED).unwrap()));
    let paths = released.values().flatten().filter_map(|line| line.strip_prefix("use ")).collect();
    let current = current(&paths);
    let broken = difference(&released, &current);
    assert!(
        broken.is_empty(),
        "the released API is broken; restore these lines:\n\n{}\nThese lines are new:\n\n{}",
        print(&broken),
        print(&difference(&current, &released)),
    );
}

/// Returns the API without features, and with each feature alone.
fn current(released_paths: &BTreeSet<&str>) -> Api {
    let manifest: toml::Table = fs::read_to_string(MANIFEST).unwrap().parse().unwrap();
    let features = manifest["features"].as_table().unwrap();
    let rustdoc = Rustdoc::new();
    let mut api = Api::from([(CORE.to_owned(), list(&rustdoc.json(&[]), released_paths, &BTreeSet::new()))]);
    for feature in features.keys() {
        let enabled = enabled_by(feature, features);
        let mut lines = list(&rustdoc.json(&enabled), released_paths, &api[CORE]);
        lines.extend(enabled.iter().map(|feature| format!("feature {feature}")));
        api.insert(feature.clone(), lines);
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
        (feature.clone(), other.get(feature).map_or_else(|| lines.clone(), |other| lines - other))
    });
    missing.filter(|(_, lines)| !lines.is_empty()).collect()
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
