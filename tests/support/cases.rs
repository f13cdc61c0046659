//! Turns the shared cases into tests. Each case runs on each driver, unless the driver names a reason against it.

/// Creates a test for each case of `$module`, on the broker that the expression after it connects to.
///
/// `skip case: "reason";` leaves a case out, and `slow case: "reason";` leaves it to `tests/run long`. The output of the
/// tests shows the reason.
#[macro_export]
macro_rules! cases {
    ($module:ident, $runtime:meta, [$($case:ident: $broker:expr),+ $(,)?] $($kind:ident $named:ident: $reason:literal;)*) => {
        macro_rules! $module {
            $(($named, $connect:expr) => { $crate::support::cases::case!($kind $reason, $module, $runtime, $named, $connect); };)*
            ($other:ident, $connect:expr) => { $crate::support::cases::case!(run, $module, $runtime, $other, $connect); };
        }
        $($module!($case, $broker);)+
    };
}
pub use cases;

/// Creates the test of one case. A skipped case never passes: it is ignored, and fails if it is forced to run.
#[macro_export]
macro_rules! case {
    (skip $reason:literal, $module:ident, $runtime:meta, $case:ident, $broker:expr) => {
        mod $case {
            #[test]
            #[ignore = $reason]
            fn is_unsupported() {
                panic!("{}; with `--ignored`, also pass `--skip ::is_unsupported`", $reason);
            }
        }
    };
    ($kind:ident $($reason:literal)?, $module:ident, $runtime:meta, $case:ident, $broker:expr) => {
        #[$runtime]
        $(#[ignore = $reason])?
        async fn $case() {
            $crate::support::$module::$case(&$broker.await).await;
        }
    };
}
pub use case;
