//! Tests of the examples, the manual and the rules for the source code.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod examples;
mod layers;
mod logs;
mod manual;
mod markdown;
mod precompiled;
#[path = "../support/mod.rs"]
mod support;
