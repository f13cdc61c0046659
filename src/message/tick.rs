//! The tick of a scheduled message.

use std::time::SystemTime;

use super::Message;

impl Message {
    pub(crate) const TICK: &str = "windlass-tick";

    /// Returns the time for which a [schedule](crate::guide::reference::schedules) has published this message.
    ///
    /// It stays the same however late the message runs, so take the day of a report from it, and not from the clock. It is
    /// stored in the header `windlass-tick`, as in `2027-01-08T03:00:00Z`.
    pub fn tick(&self) -> Option<SystemTime> {
        humantime::parse_rfc3339(self.headers().get(Self::TICK)?.as_str()?).ok()
    }
}
