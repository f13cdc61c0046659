//! Reports the checks that a case could not run.

use std::any::type_name;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{Write, stderr};

tokio::task_local! {
    /// The extent and the reason of each skip in the running case.
    static SKIPS: RefCell<BTreeSet<(&'static str, String)>>;
}

/// Notes that the case does not apply.
pub(super) fn skip(reason: &str) {
    SKIPS.with(|skips| skips.borrow_mut().insert(("skipped", reason.to_owned())));
}

/// Notes that one check of the case does not apply.
pub(super) fn skip_part(reason: &str) {
    SKIPS.with(|skips| skips.borrow_mut().insert(("partly skipped", reason.to_owned())));
}

/// Runs a case on the harness `H`, and prints its skips.
pub(super) async fn reporting_skips<H>(case: &str, checks: impl Future<Output = ()>) {
    let skips = SKIPS.scope(RefCell::default(), async {
        checks.await;
        SKIPS.with(RefCell::take)
    });
    for (extent, reason) in skips.await {
        // The test runner would hide `eprintln!`, and may have printed a part of a line.
        let line = format!("\n{extent}: {case} on {}: {reason}\n", type_name::<H>());
        stderr().write_all(line.as_bytes()).expect("report a skipped case");
    }
}
