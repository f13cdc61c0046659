//! Reaches the exporter of each supported version of the crate `metrics`.
//!
//! Each version has its own global recorder, and discards its metrics if the program has installed none.

/// Runs a block once for each version. In the block, `$facade` names the crate.
///
/// Meanwhile, the other version discards its metrics. Otherwise, a recorder that forwards from one version to the other
/// would count everything twice.
macro_rules! for_each_version {
    (|$facade:ident| $block:block) => {{
        ::metrics_0_25::with_local_recorder(&::metrics_0_25::NoopRecorder, || {
            use ::metrics as $facade;
            $block
        });
        ::metrics::with_local_recorder(&::metrics::NoopRecorder, || {
            use ::metrics_0_25 as $facade;
            $block
        });
    }};
}

pub(super) use for_each_version;
