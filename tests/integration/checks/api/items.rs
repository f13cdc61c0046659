//! Lists the public Rust items from the JSON of rustdoc, without the hidden ones.
//!
//! The JSON has them, because a module such as `topology` is hidden in its layer, and public through its re-export.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde::Deserialize;
use serde_json::Value;

use super::name::{Kind, Name};

#[derive(Deserialize)]
struct Crate {
    root: u64,
    index: BTreeMap<u64, Item>,
}

#[derive(Deserialize)]
struct Item {
    name: Option<String>,
    attrs: Vec<Value>,
    /// Has one field, whose name is the kind of the item.
    inner: Value,
}

/// Returns each path with the id of its item. A re-export gives an item several paths.
pub(super) fn list(file: &Path) -> BTreeMap<Name, u64> {
    let json = fs::read(file).unwrap();
    let mut reader = serde_json::Deserializer::from_slice(&json);
    reader.disable_recursion_limit(); // types nest deeply
    let library = Crate::deserialize(&mut reader).unwrap();
    let mut paths = BTreeMap::new();
    library.add(Name::new(Kind::Item, "windlass"), library.root, &mut paths);
    paths
}

impl Crate {
    fn add(&self, path: Name, id: u64, paths: &mut BTreeMap<Name, u64>) {
        self.add_members(&path, id, paths);
        paths.insert(path, id);
    }

    fn add_members(&self, path: &Name, id: u64, paths: &mut BTreeMap<Name, u64>) {
        // The index lacks the items of other crates.
        let Some(Item { inner, .. }) = self.index.get(&id) else { return };
        if let Some(target) = inner["type_alias"]["type"]["resolved_path"]["id"].as_u64() {
            return self.add_members(path, target, paths);
        }
        let lists = [
            &inner["module"]["items"],
            &inner["struct"]["kind"]["plain"]["fields"],
            &inner["struct"]["impls"],
            &inner["enum"]["variants"],
            &inner["enum"]["impls"],
            &inner["variant"]["kind"]["struct"]["fields"],
            &inner["trait"]["items"],
            &inner["impl"]["items"],
        ];
        for id in lists.into_iter().filter_map(Value::as_array).flatten().map(|id| id.as_u64().unwrap()) {
            let Some(Item { name, attrs, inner }) = self.index.get(&id) else { continue };
            if attrs.iter().any(|attribute| attribute["other"] == "#[doc(hidden)]") {
                continue;
            }
            if let Some(export) = inner.get("use") {
                assert_eq!(export["is_glob"], false, "{path} has a glob export; name each item instead");
                self.add(path.child(export["name"].as_str().unwrap()), export["id"].as_u64().unwrap(), paths);
            } else if let Some(name) = name {
                self.add(path.child(name), id, paths);
            } else if inner["impl"]["trait"].is_null() {
                // The methods of a trait are listed with that trait.
                self.add_members(path, id, paths);
            }
        }
    }
}
