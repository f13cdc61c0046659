use std::fs;
use std::path::{Path, PathBuf};

/// Modules import only from their own layer and the layers above it. Drivers never import each other.
const LAYERS: [&[&str]; 6] = [
    &["backoff", "clock", "codec", "error", "message", "queue"],
    &["broker", "source"],
    &["consumer", "dead_letters", "deliveries", "handler", "metrics"],
    &["engine"],
    &["amqp10", "memory", "postgres", "rabbitmq", "redis", "sqs"],
    &["admin", "conformance", "open"],
];

/// The layer of the drivers.
const DRIVERS: usize = 4;

fn layer(module: &str) -> usize {
    let layer = LAYERS.iter().position(|modules| modules.contains(&module));
    layer.unwrap_or_else(|| panic!("`{module}` has no layer; add it to `LAYERS` in {}", file!()))
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Returns the modules that a line of code names as `crate::module`.
fn imports(line: &str) -> impl Iterator<Item = &str> {
    let code = line.split("//").next().unwrap_or_default();
    assert!(!code.contains("crate::{"), "use one line for each module: {line}");
    code.split("crate::")
        .skip(1)
        .map(|rest| rest.split(|c: char| c != '_' && !c.is_alphanumeric()).next().unwrap())
}

fn is_allowed(from: &str, to: &str) -> bool {
    let (from_layer, to_layer) = (layer(from), layer(to));
    from == to || to_layer < from_layer || to_layer == from_layer && from_layer != DRIVERS
}

#[test]
fn modules_import_only_from_the_layers_above() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for file in files(&src) {
        let inner = file.strip_prefix(&src).unwrap().to_str().unwrap();
        let module = inner.split(['/', '.']).next().unwrap();
        if matches!(module, "lib" | "bin" | "guide") {
            continue;
        }
        let text = fs::read_to_string(&file).unwrap();
        for (number, line) in text.lines().enumerate() {
            let wrong = imports(line).find(|import| {
                !import.is_empty() && !import.starts_with("__") && !is_allowed(module, import)
            });
            assert_eq!(wrong, None, "src/{inner}:{} imports a module of a lower layer", number + 1);
        }
    }
}

#[test]
fn wrong_imports_are_found() {
    assert_eq!(imports("use crate::engine::Engine; // crate::memory").collect::<Vec<_>>(), ["engine"]);
    assert!(!is_allowed("source", "engine"));
    assert!(is_allowed("engine", "source"));
}

/// Returns the names that a file imports from its parent module, outside of its tests.
fn siblings(file: &Path) -> Vec<String> {
    let text = fs::read_to_string(file).unwrap();
    let paths = text.lines().filter_map(|line| line.strip_prefix("use super::"));
    paths.map(|path| path.split([':', ';']).next().unwrap().to_owned()).collect()
}

#[test]
fn the_parts_of_the_consumer_and_of_the_engine_import_in_no_circle() {
    fn visit(file: &Path, path: &[&Path]) {
        assert!(file.exists(), "{:?} imports from its parent", path.last());
        assert!(!path.contains(&file), "a circle: {path:?}");
        for sibling in siblings(file) {
            visit(&file.with_file_name(sibling + ".rs"), &[path, &[file]].concat());
        }
    }
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let parts = ["consumer", "engine"].into_iter().flat_map(|folder| files(&src.join(folder)));
    parts.filter(|file| !file.ends_with("tests.rs")).for_each(|file| visit(&file, &[]));
}
