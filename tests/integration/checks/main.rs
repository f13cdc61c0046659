//! Checks of the public API, of the compiler's errors for wrong handlers, and of the package.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod api;
mod compiler;
mod diagnostics;
mod package;
mod rustls;

use std::fs;
use std::path::Path;

use windlass_integration as support;

const CHECKOUT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

fn read(file: &str) -> String {
    fs::read_to_string(Path::new(CHECKOUT).join(file)).unwrap()
}

/// Returns the texts of the files below a folder of the repository.
fn read_files(folder: &str, extension: &str) -> Vec<String> {
    let mut texts = Vec::new();
    for entry in fs::read_dir(Path::new(CHECKOUT).join(folder)).unwrap().map(Result::unwrap) {
        let path = format!("{folder}/{}", entry.file_name().display());
        if entry.path().is_dir() && entry.file_name() != "target" {
            texts.extend(read_files(&path, extension));
        } else if entry.path().extension().is_some_and(|found| found == extension) {
            texts.push(read(&path));
        }
    }
    texts
}

fn read_toml(file: &str) -> toml::Table {
    read(file).parse().unwrap()
}
