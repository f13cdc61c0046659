//! Runs the checks of `windlass::fuzz` under libFuzzer.

use std::path::Path;
use std::{fs, panic};

use windlass::fuzz::Parser;

/// Defines the target for the parser with this name.
#[macro_export]
macro_rules! target {
    ($name:ident) => {
        use windlass::fuzz::$name::PARSER;

        libfuzzer_sys::fuzz_target!(
            init: $crate::prepare(stringify!($name), PARSER),
            |input: &[u8]| $crate::check(PARSER, input)
        );
    };
}

/// Adds the samples of a parser to the corpus that `cargo fuzz` passes to its target.
pub fn prepare(name: &str, parser: Parser) {
    // The hook of libFuzzer would also report the panics of a client library that windlass turns into errors.
    // The default hook would count the memory of their backtraces.
    panic::set_hook(Box::new(|panic| eprintln!("{panic}")));
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name);
    fs::create_dir_all(&corpus).expect("create the corpus");
    for (number, sample) in (parser.samples)().iter().enumerate() {
        fs::write(corpus.join(format!("sample-{number}")), sample).expect("write a sample");
    }
}

/// Panics if the check fails for this input, or needs too much memory.
pub fn check(parser: Parser, input: &[u8]) {
    let used = allocation_counter::measure(|| _ = (parser.check)(input)).bytes_max;
    assert!(used <= Parser::memory_limit(input), "the check used {used} bytes");
}
