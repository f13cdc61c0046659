//! Lists an API as lines of text, such that a breaking change removes a line.
//!
//! `public_api` prints the signatures. This module gives types stable names, and adds lines for items that cannot grow.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::Path;

use public_api::PublicItem;
use serde_json::Value;

/// Traits that rustdoc lists, but that stable Rust cannot name.
const UNSTABLE: [&str; 3] = ["std::Freeze for", "std::UnsafeUnpin for", "std::StructuralPartialEq for"];

/// Lists the API in a JSON file of rustdoc. A type with several paths is named by one of the `released_paths`, and
/// among those by one that needs no feature. So it has the same name with each feature.
pub(super) fn list(
    json: &Path,
    released_paths: &BTreeSet<&str>,
    core: &BTreeSet<String>,
) -> BTreeSet<String> {
    let api = public_api::Builder::from_rustdoc_json(json).omit_blanket_impls(true).sorted(false).build();
    let api =
        api.expect("`public-api` cannot read the JSON of this rustdoc; update it, or use the Rust of CI");
    let json: Value = serde_json::from_slice(&fs::read(json).unwrap()).unwrap();
    let index = &json["index"];
    let raw = |item: &PublicItem| &index[item.id().0.to_string()];

    let mut exports = HashMap::<_, Vec<_>>::new();
    for item in api.items() {
        if ["struct", "enum", "trait", "type_alias"].iter().any(|kind| raw(item)["inner"][kind].is_object()) {
            exports.entry(item.id()).or_default().push(own_path(item));
        }
    }
    let mut names = HashMap::new();
    for paths in exports.values() {
        let needs_feature = |path: &str| !core.contains(&format!("use {path}"));
        let name = paths.iter().min_by_key(|path| {
            (!released_paths.contains(path.as_str()), needs_feature(path), path.len(), *path)
        });
        names.extend(paths.iter().map(|path| (path.as_str(), name.unwrap().as_str())));
    }

    let mut lines: BTreeSet<_> = names.keys().map(|path| format!("use {path}")).collect();
    for item in api.items() {
        let limits = limits(raw(item), index).into_iter().map(|limit| format!("{} {limit}", own_path(item)));
        let texts = limits.chain([signature(item)]);
        lines.extend(texts.map(|text| words(&text).map(|word| rename(word, &names)).collect::<String>()));
    }
    // A function may become `const`.
    let plain: Vec<_> = lines.iter().map(|line| line.replace("pub const fn ", "pub fn ")).collect();
    lines.extend(plain);
    // The guide exists only in the documentation, and a type may gain an auto trait.
    lines.retain(|line| !line.contains("windlass::guide") && !line.contains(" !std::"));
    // A hidden type for the simulation, which rustdoc lists among the implementors of `Driver`.
    lines.retain(|line| !line.contains("crash_test::faulty::"));
    lines.retain(|line| !UNSTABLE.iter().any(|name| line.contains(name)));
    lines
}

/// Leaves out the private fields of a tuple struct.
fn signature(item: &PublicItem) -> String {
    item.to_string().replace("_, _", "_").replace("(_)", "")
}

/// Describes the parts of an item that an addition would break.
fn limits(item: &Value, index: &Value) -> Vec<String> {
    let members = |ids: &Value| {
        let items = ids.as_array().unwrap().iter().map(|id| &index[id.to_string()]);
        let names = items.filter(|item| !has_default(item)).map(|item| item["name"].as_str().unwrap());
        Vec::from_iter(names.collect::<BTreeSet<_>>()).join(", ")
    };
    let inner = &item["inner"];
    let mut limits = Vec::new();
    if item["attrs"].as_array().is_some_and(|attributes| attributes.contains(&"non_exhaustive".into())) {
        return limits;
    }
    if let Some(variants) = inner.pointer("/enum/variants") {
        limits.push(format!("has only the variants [{}]", members(variants)));
    }
    if let Some(plain) = inner.pointer("/struct/kind/plain").or(inner.pointer("/variant/kind/struct"))
        && plain["has_stripped_fields"] == false
    {
        limits.push(format!("has only the fields [{}]", members(&plain["fields"])));
    }
    if inner["struct"]["kind"] == "unit" || inner["variant"]["kind"] == "plain" {
        limits.push("has no fields".into());
    }
    if let Some(items) = inner.pointer("/trait/items") {
        limits.push(format!("requires only [{}]", members(items)));
    }
    if inner["trait"]["is_dyn_compatible"] == true {
        limits.push("is dyn compatible".into());
    }
    limits
}

fn has_default(item: &Value) -> bool {
    item["inner"]["function"]["has_body"] == true || item["inner"]["assoc_const"]["value"].is_string()
}

fn own_path(item: &PublicItem) -> String {
    words(&item.to_string()).find(|word| word.starts_with("windlass::")).unwrap().trim_end_matches(':').into()
}

/// Splits a line into paths and the text between them.
fn words(line: &str) -> impl Iterator<Item = &str> {
    let in_path = |byte: &u8| byte.is_ascii_alphanumeric() || b"_:".contains(byte);
    line.as_bytes().chunk_by(move |a, b| in_path(a) == in_path(b)).map(|word| str::from_utf8(word).unwrap())
}

/// Gives each type one name. Drops the modules of other crates, because rustdoc prints their private paths.
fn rename(word: &str, names: &HashMap<&str, &str>) -> String {
    match word.split("::").collect::<Vec<_>>()[..] {
        ["windlass", ..] => {
            let mut ends = word.match_indices(':').map(|(end, _)| end).chain([word.len()]);
            let renamed = ends.find_map(|end| Some(format!("{}{}", names.get(&word[..end])?, &word[end..])));
            renamed.unwrap_or_else(|| word.into())
        }
        ["core" | "alloc" | "std", module, .., name @ ("Error" | "Result")] => {
            format!("std::{module}::{name}")
        }
        ["core" | "alloc" | "std", .., name] => format!("std::{name}"),
        [package, .., name] => format!("{package}::{name}"),
        _ => word.into(),
    }
}
