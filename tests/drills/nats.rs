//! The events of NATS.

pub(crate) const CELLS: &[(&str, &str)] = &[];
