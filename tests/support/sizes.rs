//! The two sizes of a slow test: a small one for each edit, and the full one for `tests/run long simulation`.

/// Returns true if `WINDLASS_FULL_SIZE` is set. The tests on servers, in `tests/integration`, always have their full size.
pub fn is_full_size() -> bool {
    env!("CARGO_PKG_NAME") != "windlass" || std::env::var_os("WINDLASS_FULL_SIZE").is_some()
}

/// Returns the value for the size of this run. The small one must still exceed the limit that the test is about.
pub fn sized<T>(small: T, full: T) -> T {
    if is_full_size() { full } else { small }
}
