//! Finds the programs that `tests/run` builds before the tests start.

use std::path::PathBuf;

use crate::profile_folder;

/// Returns the path of the CLI.
pub fn cli() -> PathBuf {
    find("windlass")
}

/// Returns the path of an example.
pub fn example(name: &str) -> PathBuf {
    find(&format!("examples/{name}"))
}

fn find(program: &str) -> PathBuf {
    let path = profile_folder().join(program);
    let build = "cargo build --workspace --all-features --bins --examples";
    assert!(path.exists(), "{} does not exist; run `{build}` with the same profile", path.display());
    path
}
