//! Runs rustdoc and rustc on the metadata that clippy has left.
//!
//! Cargo would build the dependencies again for each set of features, and again for `RUSTC_BOOTSTRAP`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use serde_json::Value;

use crate::{CHECKOUT, read_toml};

pub(crate) struct Compiler {
    /// The arguments that name the dependencies of windlass.
    dependencies: BTreeSet<String>,
    /// The metadata of windlass itself.
    library: String,
}

impl Compiler {
    /// Reads the JSON messages of cargo from the file in `CLIPPY_METADATA`.
    pub(crate) fn new() -> Self {
        let messages = env::var("CLIPPY_METADATA").expect("run `tests/run api` or `tests/run diagnostics`");
        let direct = direct_dependencies();
        let mut compiler = Self { dependencies: BTreeSet::new(), library: String::new() };
        for line in fs::read_to_string(messages).unwrap().lines() {
            let artifact: Value = serde_json::from_str(line).unwrap();
            // Each crate has its own folder, also one with macros.
            for file in artifact["filenames"].as_array().into_iter().flatten() {
                let folder = Path::new(file.as_str().unwrap()).parent().unwrap();
                compiler.dependencies.insert(format!("-Ldependency={}", folder.display()));
            }
            let Some(file) = metadata_of(&artifact) else { continue };
            let package = artifact["package_id"].as_str().unwrap();
            let name = artifact["target"]["name"].as_str().unwrap();
            if name == "windlass" {
                compiler.library = file.into();
            } else if direct.iter().any(|direct| package.contains(direct)) {
                let name = new_name(package).unwrap_or_else(|| name.into());
                compiler.dependencies.insert(format!("--extern={name}={file}"));
            }
        }
        compiler
    }

    /// Documents the library with these features in `folder`, and returns the JSON file.
    pub(crate) fn document(&self, features: &[&str], folder: &Path) -> PathBuf {
        let output = Command::new("rustdoc")
            .env("RUSTC_BOOTSTRAP", "1") // allows JSON on a stable toolchain
            .env("CARGO_MANIFEST_DIR", CHECKOUT) // has the templates of the dashboard
            .env("CARGO_PKG_VERSION", "0.0.0")
            .args(["src/lib.rs", "--crate-name=windlass", "--edition=2024", "--cap-lints=allow"])
            .args(["-Zunstable-options", "--output-format=json", "--document-hidden-items", "--out-dir"])
            .arg(folder)
            .args(features.iter().map(|feature| format!("--cfg=feature=\"{feature}\"")))
            .args(&self.dependencies)
            .current_dir(CHECKOUT)
            .output()
            .unwrap();
        assert!(output.status.success(), "{features:?}:\n{}", String::from_utf8_lossy(&output.stderr));
        folder.join("windlass.json")
    }

    /// Returns the errors for a program that uses windlass, and must not compile.
    pub(crate) fn errors(&self, program: &Path) -> String {
        let output = Command::new("rustc")
            .env_remove("RUSTC_BOOTSTRAP") // would change the hints
            .arg(program)
            .args(["--edition=2024", "--emit=metadata", "--verbose", "--diagnostic-width=140", "-Adead_code"])
            .args([
                "--out-dir",
                env!("CARGO_TARGET_TMPDIR"),
                "--extern",
                &format!("windlass={}", self.library),
            ])
            .args(self.dependencies.iter().filter(|argument| argument.starts_with("-L")))
            .output()
            .unwrap();
        assert!(!output.status.success(), "{} compiles", program.display());
        String::from_utf8(output.stderr).unwrap()
    }
}

/// Returns the file of a library that was only checked. Those for macros and build scripts have a second file.
fn metadata_of(artifact: &Value) -> Option<&str> {
    let [Value::String(file)] = &artifact["filenames"].as_array()?[..] else { return None };
    let is_library = artifact["target"]["crate_types"][0] != "bin" && artifact["profile"]["test"] == false;
    (is_library && file.ends_with(".rmeta")).then_some(file)
}

/// Returns a part of the package id of each dependency. The lock file names a version only if it has several.
fn direct_dependencies() -> Vec<String> {
    let lock = read_toml("Cargo.lock");
    let mut packages = lock["package"].as_array().unwrap().iter();
    let windlass = packages.find(|package| package["name"].as_str() == Some("windlass")).unwrap();
    let entries = windlass["dependencies"].as_array().unwrap().iter().map(|entry| entry.as_str().unwrap());
    entries
        .map(|entry| entry.split_once(' ').unwrap_or((entry, "")))
        .map(|(name, version)| format!("#{name}@{version}"))
        .collect()
}

/// Returns the name under which the code knows a package, if the manifest renames this version of it.
fn new_name(package_id: &str) -> Option<String> {
    let manifest = read_toml("Cargo.toml");
    manifest["dependencies"].as_table().unwrap().iter().find_map(|(name, dependency)| {
        let (package, version) = (dependency.get("package")?.as_str()?, dependency.get("version")?.as_str()?);
        package_id.contains(&format!("#{package}@{version}.")).then(|| name.replace('-', "_"))
    })
}
