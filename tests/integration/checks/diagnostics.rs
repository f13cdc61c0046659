//! Pins the compiler's errors for wrong handlers.
//!
//! After a change, run `WINDLASS_PIN_ERRORS=1 tests/run diagnostics`, and read the new texts.

use std::{env, fs};

use crate::compiler::Compiler;

#[test]
fn a_wrong_handler_gets_a_clear_error() {
    let compiler = Compiler::new();
    let files = fs::read_dir("checks/wrong").unwrap().map(|entry| entry.unwrap().path());
    let programs = Vec::from_iter(files.filter(|file| file.extension().is_some_and(|end| end == "rs")));
    assert!(!programs.is_empty());
    for program in programs {
        let found = normalize(&compiler.errors(&program));
        let pinned = program.with_extension("stderr");
        if env::var_os("WINDLASS_PIN_ERRORS").is_some() {
            fs::write(&pinned, &found).unwrap();
        }
        assert!(found == fs::read_to_string(&pinned).unwrap(), "{} differs from:\n{found}", pinned.display());
    }
}

/// Removes what changes with unrelated code: paths, line numbers, and the examples of types that implement a trait.
fn normalize(errors: &str) -> String {
    let mut text = String::new();
    let mut is_in_list = false;
    for line in errors.lines().take_while(|line| !line.starts_with("error: aborting")) {
        is_in_list &= line.starts_with("        ");
        let line = line.trim_start_matches(|character: char| character == ' ' || character.is_ascii_digit());
        if !is_in_list && !line.starts_with("--> ") && !line.starts_with("::: ") {
            text = text + line + "\n";
        }
        is_in_list |= line.starts_with("= help: the following other types");
    }
    text
}
