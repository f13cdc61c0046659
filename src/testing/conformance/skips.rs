//! Collects and reports the checks that a case could not run.

use std::any::type_name;
use std::collections::BTreeSet;
use std::io::{Write, stderr};
use std::ops::Deref;

use parking_lot::Mutex;

/// The extent and the reason of each skip in one case.
#[derive(Default)]
pub(super) struct Skips(Mutex<BTreeSet<(&'static str, String)>>);

impl Skips {
    /// Notes that the case does not apply.
    pub(super) fn all(&self, reason: &str) {
        self.0.lock().insert(("skipped", reason.to_owned()));
    }

    /// Notes that one check of the case does not apply.
    pub(super) fn part(&self, reason: &str) {
        self.0.lock().insert(("partly skipped", reason.to_owned()));
    }

    /// Prints the skips of a case on the harness `H`.
    pub(super) fn report<H>(self, case: &str) {
        for (extent, reason) in self.0.into_inner() {
            // The test runner would hide `eprintln!`, and may have printed a part of a line.
            let line = format!("\n{extent}: {case} on {}: {reason}\n", type_name::<H>());
            stderr().write_all(line.as_bytes()).expect("report a skipped case");
        }
    }
}

/// The harness of a running case, with its skips.
pub(super) struct Case<H> {
    pub(super) harness: H,
    pub(super) skips: Skips,
}

impl<H> Deref for Case<H> {
    type Target = H;

    fn deref(&self) -> &H {
        &self.harness
    }
}
