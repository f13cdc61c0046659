//! The folders of `src` are the layers of windlass.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Each module imports only from those before it.
const LAYERS: [&str; 17] = [
    "error",
    "clock",
    "precompiled",
    "message",
    "network",
    "codec",
    "source",
    "broker",
    "handler",
    "schedule",
    "consumer",
    "transaction",
    "engine",
    "drivers",
    "tools",
    "testing",
    "bin",
];

/// The imports that lead to a later layer or to another driver: the start of the importing file, and that of the import.
const EXCEPTIONS: [(&str, &str); 7] = [
    // `SourceOptions` can name a broker for dead letters, and a handler replies through the broker of its source.
    ("source/", "broker::Broker"),
    ("source/", "broker::{Broker, QueueStats}"),
    // These are metadata of a message, which only the feature of their driver provides.
    ("handler/router", "drivers::kafka::Record"),
    ("transaction/row", "drivers::redis::bullmq::JobOptions"),
    // The memory broker imitates RabbitMQ.
    ("drivers/memory", "drivers::rabbitmq::facts"),
    // The crash test runs on the memory broker, and the tools export what only one broker has.
    ("testing/", "drivers::"),
    ("tools/json_lines", "drivers::exports"),
];

/// The names that `Broker::system` returns.
const SYSTEMS: [&str; 9] =
    ["aws_sqs", "bullmq", "kafka", "memory", "nats", "postgresql", "rabbitmq", "redis", "sqlite"];

pub(crate) fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

fn src() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

/// Returns each line of code and of a template, with its file below `src`. Leaves out comments, and the tests, which stand at
/// the end of their file.
fn lines_of_code() -> Vec<(String, String)> {
    let mut lines = Vec::new();
    for file in files(&src()) {
        let name = file.strip_prefix(src()).unwrap().to_str().unwrap().replace('\\', "/");
        let is_code = name.ends_with(".rs") || name.ends_with(".html");
        if !is_code || name.ends_with("/tests.rs") || name.contains("/tests/") || name == "lib.rs" {
            continue;
        }
        let text = fs::read_to_string(&file).unwrap().replace("\r\n", "\n");
        let starts_of_tests = ["\n#[test]", "\n#[tokio::test", "\nmod tests {"].map(|start| text.find(start));
        let code = text[..starts_of_tests.into_iter().flatten().min().unwrap_or(text.len())].lines();
        let code = code.filter(|line| !line.trim_start().starts_with("//"));
        lines.extend(code.map(|line| (name.clone(), line.to_owned())));
    }
    lines
}

fn first_name(path: &str) -> &str {
    path.split(|c: char| c != '_' && !c.is_alphanumeric()).next().unwrap()
}

/// Returns true if a file below `src` may import `crate::{import}`.
fn may_import(file: &str, import: &str) -> bool {
    if EXCEPTIONS.iter().any(|(from, to)| file.starts_with(from) && import.starts_with(to)) {
        return true;
    }
    let layer = |path| LAYERS.iter().position(|layer| *layer == first_name(path));
    match (file.strip_prefix("drivers/").map(first_name), import.strip_prefix("drivers::").map(first_name)) {
        (Some("open" | "exports"), Some(_)) | (Some(_), Some("shared")) => true,
        (Some(from), Some(to)) => from == to,
        (None, Some(_)) => false,
        // A name from the top of the crate has no layer, because it would hide the real one.
        _ => layer(import).is_some() && layer(import) <= layer(file),
    }
}

#[test]
fn the_top_of_src_has_only_the_layers() {
    let entries = fs::read_dir(src()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let modules = BTreeSet::from_iter(entries.map(|name| first_name(&name).to_owned()));
    assert_eq!(modules, LAYERS.into_iter().chain(["lib"]).map(str::to_owned).collect());
}

#[test]
fn each_folder_imports_only_from_those_above_it() {
    for (file, line) in lines_of_code().into_iter().filter(|(file, _)| !file.starts_with("bin/")) {
        // A macro expands in other modules and crates, so it needs the public paths.
        for import in line.replace("$crate::", "").split("crate::").skip(1) {
            // An exported macro has no other path than the top of the crate.
            let is_import = !line.contains(&format!("(in crate::{import}")) && !import.starts_with("__");
            assert!(!is_import || may_import(&file, import), "src/{file} must not import this: {line}");
        }
    }
}

#[test]
fn wrong_imports_are_found() {
    for (file, import, is_allowed) in [
        ("engine/state.rs", "source::Prefetch;", true),
        ("source/state.rs", "engine::Engine;", false),
        ("handler.rs", "topology::Topology;", false),
        ("handler.rs", "{clock, consumer};", false),
        ("drivers/nats/driver.rs", "drivers::shared::connecting;", true),
        ("drivers/nats/driver.rs", "drivers::redis::client;", false),
        ("drivers/shared/facts.rs", "drivers::kafka::names;", false),
        ("tools/overview.rs", "drivers::rabbitmq::admin;", false),
    ] {
        assert_eq!(may_import(file, import), is_allowed, "{file}: {import}");
    }
}

/// Code that depends on a broker asks for a fact, which the driver of another crate can have, too.
#[test]
fn only_drivers_compare_the_name_of_a_broker() {
    for (file, line) in lines_of_code().into_iter().filter(|(file, _)| !file.starts_with("drivers")) {
        for system in SYSTEMS {
            let comparisons =
                [format!("== \"{system}\""), format!("!= \"{system}\""), format!("\"{system}\" =>")];
            assert!(!comparisons.iter().any(|comparison| line.contains(comparison)), "src/{file}: {line}");
        }
    }
}

#[test]
fn the_contract_for_drivers_hides_nothing() {
    let is_contract = |file: &str| file == "engine/driver.rs" || file.starts_with("broker/backend");
    let contract = Vec::from_iter(lines_of_code().into_iter().filter(|(file, _)| is_contract(file)));
    for name in ["Driver", "Backend", "Tools"] {
        assert!(contract.iter().any(|(_, line)| line.starts_with(&format!("pub trait {name}:"))), "{name}");
    }
    assert_eq!(contract.iter().find(|(_, line)| line.contains("doc(hidden)")), None);
}

#[test]
fn each_log_of_a_driver_names_its_public_target() {
    for file in files(&src().join("drivers")) {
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
    for file in files(&src()) {
        let text = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
        for (line, next) in text.lines().zip(text.lines().skip(1)) {
            let is_blanket = line.starts_with("#![") || next.starts_with("impl") || next.contains("mod ");
            assert!(!(is_blanket && line.contains("dead_code")), "{}: {line}", file.display());
        }
    }
}

/// Returns the files beside this one that it imports, outside of its tests.
fn imported_siblings(file: &Path) -> Vec<PathBuf> {
    let text = fs::read_to_string(file).unwrap();
    let imports = text.lines().filter_map(|line| line.strip_prefix("use super::"));
    let names = imports.flat_map(|import| match import.strip_prefix('{') {
        Some(list) => Vec::from_iter(list.split(", ").map(first_name)),
        None => vec![first_name(import)],
    });
    // Some file systems would find the file `driver.rs` for the type `Driver`.
    let modules = names.filter(|name| !name.contains(char::is_uppercase));
    modules.map(|name| file.with_file_name(format!("{name}.rs"))).filter(|file| file.exists()).collect()
}

#[test]
fn the_files_of_a_folder_import_in_no_circle() {
    fn visit(file: &Path, path: &[&Path], cleared: &mut BTreeSet<PathBuf>) {
        assert!(!path.contains(&file), "a circle: {path:?}");
        // The connection of each SQL driver wakes the sources that wait, and these need the driver's statements.
        if file.ends_with("waiters.rs") || cleared.contains(file) {
            return;
        }
        for sibling in imported_siblings(file) {
            visit(&sibling, &[path, &[file]].concat(), cleared);
        }
        cleared.insert(file.to_owned());
    }
    let mut cleared = BTreeSet::new();
    for file in files(&src()).iter().filter(|file| file.extension().is_some_and(|end| end == "rs")) {
        visit(file, &[], &mut cleared);
    }
}
