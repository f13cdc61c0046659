use std::fs;
use std::path::{Path, PathBuf};

/// Modules import only from their own layer and the layers above it. Drivers never import each other.
const LAYERS: [&[&str]; 7] = [
    &[
        "backoff",
        "clock",
        "codec",
        "connection",
        "defaults_page",
        "error",
        "exporters",
        "message",
        "network",
        "precompiled",
        "queue",
        "text",
        "topology",
        "warnings",
    ],
    &["broker", "source"],
    &["consumer", "deliveries", "handler", "schedule"],
    &["engine"],
    &[
        "calls",
        "connecting",
        "contract",
        "escaping",
        "exclusive",
        "fuzzing",
        "memo",
        "progress",
        "publishing",
        "rabbitmq_rules",
        "redis_client",
        "retention",
        "thread_logs",
    ],
    &["amqp10", "bullmq", "kafka", "memory", "nats", "postgres", "rabbitmq", "redis", "sqlite", "sqs"],
    &[
        "admin",
        "conformance",
        "crash_test",
        "dead_letters",
        "exports",
        "fuzz",
        "inbox",
        "json_lines",
        "live",
        "metrics",
        "open",
        "operations",
        "outbox",
        "overview",
        "router",
        "transaction",
    ],
];

/// The layer of the drivers.
const DRIVERS: usize = 5;

fn layer(module: &str) -> usize {
    let layer = LAYERS.iter().position(|modules| modules.contains(&module));
    layer.unwrap_or_else(|| panic!("`{module}` has no layer; add it to `LAYERS` in {}", file!()))
}

pub(crate) fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Returns the modules that a line of code names as `crate::module`.
fn imports(line: &str) -> impl Iterator<Item = &str> {
    let code = line.split("//").next().unwrap_or_default();
    assert!(!code.contains("crate::{"), "use one line for each module: {line}");
    code.split("crate::")
        .skip(1)
        .map(|rest| rest.trim_start_matches("drivers::"))
        .map(|rest| rest.split(|c: char| c != '_' && !c.is_alphanumeric()).next().unwrap())
}

fn is_allowed(from: &str, to: &str) -> bool {
    let (from_layer, to_layer) = (layer(from), layer(to));
    from == to || to_layer < from_layer || to_layer == from_layer && from_layer != DRIVERS
}

#[test]
fn modules_import_only_from_the_layers_above() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for file in files(&src).into_iter().filter(|file| file.extension().is_some_and(|end| end == "rs")) {
        let inner = file.strip_prefix(&src).unwrap().to_str().unwrap().replace('\\', "/");
        let module = inner.trim_start_matches("drivers/").split(['/', '.']).next().unwrap();
        if matches!(module, "lib" | "bin" | "drivers" | "guide") {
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

/// The public types of a driver, such as `kafka::Record`, have capitals. `drivers::exports` is made for tools.
#[test]
fn tools_import_no_internals_of_a_driver() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for tool in ["admin", "operations", "outbox", "router"] {
        for file in files(&src.join(tool)).into_iter().chain([src.join(format!("{tool}.rs"))]) {
            let text = fs::read_to_string(&file).unwrap();
            let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
            for path in code.flat_map(|line| line.split("crate::").skip(1)) {
                let (module, item) = path.split_once("::").unwrap_or_default();
                let is_internal = match module {
                    "drivers" => !item.starts_with("exports"),
                    _ => LAYERS[DRIVERS].contains(&module) && !item.starts_with(char::is_uppercase),
                };
                assert!(!is_internal, "{} imports {path}", file.display());
            }
        }
    }
}

#[test]
fn each_log_of_a_driver_names_its_public_target() {
    for file in files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/drivers")) {
        let text = fs::read_to_string(&file).unwrap();
        for level in ["error!(", "warn!(", "info!(", "debug!("] {
            let mut logs = text.split(level).skip(1);
            assert!(logs.all(|log| log.trim_start().starts_with("target:")), "{}", file.display());
        }
    }
}

/// Code that only some features need has a `cfg`, or an `allow` on the single item.
#[test]
fn no_module_allows_dead_code() {
    for file in files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src")) {
        let text = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
        for (line, next) in text.lines().zip(text.lines().skip(1)) {
            let is_blanket = line.starts_with("#![") || next.starts_with("impl") || next.contains("mod ");
            assert!(!(is_blanket && line.contains("dead_code")), "{}: {line}", file.display());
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
