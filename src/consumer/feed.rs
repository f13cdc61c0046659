//! Passes the messages of the scheduler to the loop of a stream, which takes the place of the workers.
//!
//! So a stream keeps keys in order, isolates suspects and notices a stall by the same rules as a consumer. A loop counts as one
//! worker that is free whenever it polls its stream, however many deliveries it holds.

mod receiving;
mod settling;
mod state;

pub(crate) use receiving::Buffer;
pub(crate) use state::{Feed, Started};
