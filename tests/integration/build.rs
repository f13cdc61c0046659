//! Joins the Rust programs of the README into one file, as a reader would. `drivers/rabbitmq/readme.rs` runs them.

use std::path::Path;
use std::{env, fs, io};

const README: &str = "../../README.md";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={README}");
    let readme = fs::read_to_string(README)?;
    let blocks =
        readme.split("```rust").skip(1).filter_map(|rest| rest.split_once('\n')?.1.split("```").next());
    let programs = String::from_iter(blocks).replace(r#""sqlite://queue.db""#, "&url()");
    let folder = env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?;
    fs::write(Path::new(&folder).join("readme.rs"), programs)
}
