//! Tests of the tools for dead letters, waiting messages and the overview, in memory.

mod confirmations;
mod dead_letters;
mod json_lines;
mod overview;
mod selecting;
mod stored;
mod transfer;
mod waiting_messages;
