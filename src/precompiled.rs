//! Keeps the bodies of async functions out of the user's crate.

use futures::future::BoxFuture;

/// A future whose code is compiled once, in this crate.
///
/// The body of an `async fn` is compiled in each crate that awaits it, like a generic function, and so is everything
/// that the body awaits. For `open`, that would be every driver. So a public `async fn` with a large body only awaits a
/// private function that returns this type:
///
/// ```text
/// pub async fn close(&self) -> Result<()> {
///     self.close_boxed().await
/// }
///
/// #[inline(never)]
/// fn close_boxed(&self) -> Precompiled<'_, Result<()>> {
///     Box::pin(async move { … })
/// }
/// ```
///
/// The body is compiled in the crate that creates the box. So the private function must have no type parameters, and
/// must not be inlined. `benches/compile` measures the result.
///
/// The box costs an allocation. Code that runs for each message moves its work into plain functions instead.
pub(crate) type Precompiled<'a, T> = BoxFuture<'a, T>;
