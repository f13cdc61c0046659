//! Finds out how a queue treats priorities, for the guard of the publisher.

use super::connection::{LOG, Server};
use super::errors::is_forbidden;
use super::management::Management;
use crate::drivers::rabbitmq::facts::keyed;
use crate::drivers::rabbitmq::facts::priorities::Levels;
use crate::drivers::rabbitmq::rules::priority_guard::Sorting;
use crate::error::Result;
use crate::message::Headers;

/// The arguments of a queue. `None` if the user has no permission for it.
pub(super) struct Arguments(Option<Headers>);

impl Arguments {
    pub(super) async fn find(server: &Server, queue: &str, is_first_look: bool) -> Result<Self> {
        match Management::new(server, "publish").describe(queue).await {
            Err(error) if is_forbidden(&error) => {
                if is_first_look {
                    tracing::info!(
                        target: LOG, queue,
                        "cannot check whether the queue honours priorities, because its arguments are hidden from \
                         this user; publishing them unchecked"
                    );
                }
                Ok(Self(None))
            }
            found => Ok(Self(Some(found?.declaration.arguments))),
        }
    }
}

impl Sorting for Arguments {
    fn levels(&self) -> Option<Levels> {
        // This driver connects to no release before 4.3.
        self.0.as_ref().map(|arguments| Levels::of(arguments, None))
    }

    fn is_keyed(&self) -> bool {
        self.0.as_ref().is_some_and(|arguments| keyed::obstacle(arguments).is_none())
    }

    fn is_hidden(&self) -> bool {
        self.0.is_none()
    }
}
