//! Passes the subscriber of `tracing` on to the threads of a driver.

/// Lets `work` log to the subscriber of the current thread, if there is one yet.
pub(crate) fn with_logs(work: impl FnOnce()) -> impl FnOnce() {
    let logs = tracing::dispatcher::get_default(Clone::clone);
    move || match logs.is::<tracing::subscriber::NoSubscriber>() {
        true => work(),
        false => tracing::dispatcher::with_default(&logs, work),
    }
}
