//! The arguments of the command `limit`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum Limit {
    /// Show whether a shared rate limit is paused, and for how long
    Status {
        /// Name that the service passes to `shared_limit`
        name: String,
    },
    /// End the pause of a shared rate limit. Calls start again within 10 seconds
    Resume {
        /// Name that the service passes to `shared_limit`
        name: String,
    },
}
