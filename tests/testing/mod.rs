//! Tests of the crash test and of the conformance suite.

mod conformance;
mod crash_test;
