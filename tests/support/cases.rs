//! Turns the shared cases into tests. Each case runs on each driver, unless the driver names a reason against it.

/// Creates a test for each case of `$module`, on the broker that the expression after it connects to.
///
/// `skip case: "reason";` leaves a case out, and `slow case: "reason";` leaves it to `tests/run long`. The output of the
/// tests shows the reason.
macro_rules! cases {
    ($module:ident, $runtime:meta, [$($case:ident: $broker:expr),+ $(,)?] $($kind:ident $named:ident: $reason:literal;)*) => {
        macro_rules! $module {
            $(($named, $connect:expr) => { $crate::support::cases::case!($kind $reason, $module, $runtime, $named, $connect); };)*
            ($other:ident, $connect:expr) => { $crate::support::cases::case!(run, $module, $runtime, $other, $connect); };
        }
        $($module!($case, $broker);)+
    };
}
pub(crate) use cases;

macro_rules! case {
    (skip $reason:literal, $module:ident, $runtime:meta, $case:ident, $broker:expr) => {
        /// Has no body, because `tests/run long` also runs ignored tests.
        #[test]
        #[ignore = $reason]
        fn $case() {}
    };
    ($kind:ident $($reason:literal)?, $module:ident, $runtime:meta, $case:ident, $broker:expr) => {
        #[$runtime]
        $(#[ignore = $reason])?
        async fn $case() {
            $crate::support::$module::$case(&$broker.await).await;
        }
    };
}
pub(crate) use case;
