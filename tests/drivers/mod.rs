//! Tests of `open` and of the memory broker. `sqlite` is a binary of its own, and `tests/integration` has the other drivers.

mod memory;
mod schemes;
