//! Tests of what only the memory broker has.

mod expiring;
mod history;
mod imitation;
