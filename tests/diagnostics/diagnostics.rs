//! Pins the errors of the compiler for wrong handlers. After a change, run `TRYBUILD=overwrite tests/run diagnostics`, and read the texts.

#[test]
fn a_wrong_handler_gets_a_clear_error() {
    trybuild::TestCases::new().compile_fail("wrong/*.rs");
}
