//! The events of SQS.

pub(crate) const CELLS: &[(&str, &str)] = &[];
