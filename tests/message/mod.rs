//! Tests of messages and their headers.

mod conversions;
mod trace;
