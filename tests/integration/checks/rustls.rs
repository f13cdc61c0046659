//! Checks that adding windlass does not change which provider rustls chooses for the other crates of a program.
//!
//! `tests/repository/neighbours` runs such programs.

use std::process::Command;

use crate::{CHECKOUT, read_toml};

#[test]
fn no_feature_of_the_library_turns_on_a_provider_of_rustls() {
    let manifest = read_toml("Cargo.toml");
    // The CLI is a program of its own.
    let features = manifest["features"].as_table().unwrap().keys().filter(|name| *name != "cli");
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--edges=normal", "--invert=rustls", "--depth=0", "--format={f}"])
        .arg(format!("--features={}", Vec::from_iter(features.cloned()).join(",")))
        .current_dir(CHECKOUT)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), "std,tls12");
}
