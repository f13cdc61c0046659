//! Runs rustdoc for any set of features, on one build of the dependencies.
//!
//! `cargo rustdoc` would build the dependencies again for each set, and again for `RUSTC_BOOTSTRAP`.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

pub(super) struct Rustdoc {
    /// The arguments that name the dependencies.
    dependencies: Vec<String>,
}

impl Rustdoc {
    /// Builds the metadata of all dependencies.
    pub(super) fn new() -> Self {
        let tree = cargo("tree --depth 1 --edges normal --prefix none");
        let direct = tree.lines().skip(1).map(|line| format!("#{}", line.replace(" v", "@")));
        let direct: Vec<_> = direct.collect();
        let mut dependencies = Vec::new();
        for line in cargo("check --lib --message-format json-render-diagnostics").lines() {
            let artifact: Value = serde_json::from_str(line).unwrap();
            // Dependencies of macros and build scripts have a second file.
            let Some([Value::String(file)]) = artifact["filenames"].as_array().map(Vec::as_slice) else {
                continue;
            };
            let package = artifact["package_id"].as_str().unwrap();
            let folder = format!("-Ldependency={}", Path::new(file).parent().unwrap().display());
            if !dependencies.contains(&folder) {
                dependencies.push(folder);
            }
            if file.ends_with(".rmeta") && direct.iter().any(|direct| package.ends_with(direct)) {
                let name =
                    new_name(package).unwrap_or_else(|| artifact["target"]["name"].as_str().unwrap().into());
                dependencies.push(format!("--extern={name}={file}"));
            }
        }
        Self { dependencies }
    }

    /// Documents the library with these features, and returns the JSON file.
    pub(super) fn json(&self, features: &[&str]) -> PathBuf {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("api");
        run(Command::new("rustdoc")
            .env("RUSTC_BOOTSTRAP", "1") // allows JSON on a stable toolchain
            .args(["src/lib.rs", "--crate-name=windlass", "--edition=2024", "--cap-lints=allow"])
            .args(["-Zunstable-options", "--output-format=json", "--out-dir"])
            .arg(&folder)
            .args(features.iter().map(|feature| format!("--cfg=feature=\"{feature}\"")))
            .args(&self.dependencies));
        folder.join("windlass.json")
    }
}

fn cargo(arguments: &str) -> String {
    let mut cargo = Command::new(env!("CARGO"));
    // Cargo sets these for a test. Some build scripts watch them, and would run again.
    for (name, _) in env::vars() {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    run(cargo.args(arguments.split(' ')).args(["--locked", "--all-features"]))
}

fn run(command: &mut Command) -> String {
    let output = command.current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    assert!(output.status.success(), "{command:?}:\n{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the name under which the code knows a package, if the manifest renames this version of it.
fn new_name(package_id: &str) -> Option<String> {
    let manifest: toml::Table = std::fs::read_to_string(super::MANIFEST).unwrap().parse().unwrap();
    manifest["dependencies"].as_table().unwrap().iter().find_map(|(name, dependency)| {
        let (package, version) = (dependency.get("package")?.as_str()?, dependency.get("version")?.as_str()?);
        package_id.contains(&format!("#{package}@{version}.")).then(|| name.replace('-', "_"))
    })
}
