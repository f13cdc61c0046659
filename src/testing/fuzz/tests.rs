//! Runs a check on damaged samples and on extreme inputs, with limits for its time, its stack and its memory.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::{Strategy, any, prop_oneof};
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestRng, TestRunner};

use super::Parser;

/// The variable with the number of inputs for each parser.
const CASES: &str = "WINDLASS_FUZZ_CASES";

/// The timeout for one input. The largest ones need about a second, or minutes with a quadratic parser.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The stack size of a tokio worker.
const STACK: usize = 2 << 20;

/// The limits of numbers, and bytes with a meaning in one of the formats.
const TOKENS: [&[u8]; 20] = [
    b"\0",
    b"\xff",
    b"\0\0\0\0",
    b"\x7f\xff\xff\xff",
    b"\xff\xff\xff\xff",
    b"0",
    b"-1",
    b"4294967296",
    b"9223372036854775807",
    b"18446744073709551615",
    b"e308",
    b"\r\n",
    b"\n",
    b" ",
    b"%",
    b"%00",
    b"%FF",
    b"\\ud83d",
    "é".as_bytes(),
    "\u{2028}".as_bytes(),
];

/// Replaces `removed` bytes of an input.
#[derive(Debug, Clone)]
struct Edit {
    at: Index,
    removed: usize,
    inserted: Vec<u8>,
}

fn edits(samples: Vec<Vec<u8>>) -> impl Strategy<Value = Edit> {
    let piece = (select(samples), any::<Index>(), 1..40_usize).prop_map(|(sample, start, length)| {
        sample[start.index(sample.len())..].iter().copied().take(length).collect()
    });
    let inserted = prop_oneof![
        vec(any::<u8>(), 0..2),
        vec(b' '..=b'~', 1),
        select(&TOKENS[..]).prop_map(<[u8]>::to_vec),
        piece,
    ];
    // `None` keeps the length, so that the lengths in a binary format stay right.
    let removed = select(&[None, None, None, Some(0), Some(0), Some(1), Some(8), Some(usize::MAX)][..]);
    (any::<Index>(), removed, inserted).prop_map(|(at, removed, inserted)| Edit {
        at,
        removed: removed.unwrap_or(inserted.len()),
        inserted,
    })
}

fn apply(mut input: Vec<u8>, edit: Edit) -> Vec<u8> {
    let start = edit.at.index(input.len() + 1);
    input.splice(start..start.saturating_add(edit.removed).min(input.len()), edit.inserted);
    input
}

/// Returns true if the parser accepts the input. The error describes the harm.
fn run(parser: Parser, input: &[u8]) -> Result<bool, String> {
    let ((sender, receiver), bytes) = (mpsc::channel(), input.to_vec());
    let check = move || {
        let mut is_accepted = false;
        let memory = allocation_counter::measure(|| is_accepted = (parser.check)(&bytes).is_some());
        sender.send((is_accepted, memory.bytes_max))
    };
    thread::Builder::new().stack_size(STACK).spawn(check).unwrap();
    let harm = match receiver.recv_timeout(TIMEOUT) {
        Ok((is_accepted, memory)) if memory <= Parser::memory_limit(input) => return Ok(is_accepted),
        Ok((_, memory)) => format!("used {memory} bytes"),
        Err(RecvTimeoutError::Timeout) => format!("took over {TIMEOUT:?}"),
        Err(RecvTimeoutError::Disconnected) => "panicked".into(),
    };
    let start = input[..input.len().min(1_000)].escape_ascii();
    Err(format!("the check {harm} for an input of {} bytes: b\"{start}\"", input.len()))
}

pub(super) fn check_damaged_samples(parser: Parser) {
    let samples = (parser.samples)();
    for sample in &samples {
        assert_eq!(run(parser, sample), Ok(true), "{}", sample.escape_ascii());
    }
    let cases = std::env::var(CASES).map_or(1_000, |cases| cases.parse().expect(CASES));
    let config = Config { cases, failure_persistence: None, max_shrink_time: 10_000, ..Config::default() };
    let inputs = (select(samples.clone()), vec(edits(samples), 1..5))
        .prop_map(|(sample, edits)| edits.into_iter().fold(sample, apply));
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::XorShift));
    let result = runner.run(&inputs, |input| run(parser, &input).map(drop).map_err(TestCaseError::fail));
    result.unwrap_or_else(|failure| panic!("{failure}"));
}

pub(super) fn check_extremes(parser: Parser) {
    let harms: Vec<_> = (parser.extremes)().iter().filter_map(|input| run(parser, input).err()).collect();
    assert!(harms.is_empty(), "{}", harms.join("\n"));
}

#[test]
fn a_panic_and_too_much_memory_are_noticed() {
    let harm = |check| run(Parser { check, samples: Vec::new, extremes: Vec::new }, b"\xff").unwrap_err();
    assert!(harm(|input| input[1].checked_add(1).map(drop)).contains("panicked"));
    assert!(harm(|input| vec![0_u8; usize::from(input[0]) << 20].pop().map(drop)).contains("used"));
}
