//! Tests of the options of a source, and of sources that a program writes or wraps.

mod options;
mod own_source;
mod wrapper_mistakes;
mod wrappers;
