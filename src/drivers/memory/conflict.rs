//! Compares a declaration with an existing exchange or queue, in the settings that RabbitMQ 4.3 compares.

use std::fmt::Display;

use super::arguments;
use crate::broker::topology::routing::is_same_value;
use crate::broker::topology::{Conflict, ExchangeSpec, QueueSpec};
use crate::error::Result;
use crate::message::{HeaderValue, Headers};

pub(super) fn check_exchange(declared: &ExchangeSpec, existing: &ExchangeSpec) -> Result<()> {
    check_setting(declared, "type", &declared.kind, &existing.kind)?;
    check_setting(declared, "durable", declared.durable, existing.durable)?;
    check_setting(declared, "auto_delete", declared.auto_delete, existing.auto_delete)?;
    check_setting(declared, "internal", declared.internal, existing.internal)?;
    check_argument(declared, "alternate-exchange", &declared.arguments, &existing.arguments)
}

/// Returns an error if RabbitMQ would refuse to declare a queue that exists with other settings.
///
/// windlass adds default arguments to a quorum queue, and does without them if the existing queue lacks them. So this
/// compares the first of the `variants` whose added arguments the existing queue has.
pub(super) fn check_queue(declared: &QueueSpec, existing: &QueueSpec) -> Result<()> {
    let has_defaults = |variant: &&QueueSpec| {
        let mut added = variant.added_arguments().iter();
        added.all(|name| check_argument(variant, name, &variant.arguments, &existing.arguments).is_ok())
    };
    let variants = declared.variants();
    let declared = variants.iter().find(has_defaults).unwrap_or(declared);
    let kind = existing.kind().unwrap_or("classic");
    check_setting(declared, "durable", declared.durable, existing.durable)?;
    check_setting(declared, "auto_delete", declared.auto_delete, existing.auto_delete)?;
    check_setting(declared, "x-queue-type", declared.kind().unwrap_or("classic"), kind)?;
    arguments::known_to(kind)
        .try_for_each(|name| check_argument(declared, name, &declared.arguments, &existing.arguments))
}

fn check_setting<T: PartialEq + Into<HeaderValue>>(
    object: &dyn Display,
    setting: &str,
    declared: T,
    existing: T,
) -> Result<()> {
    if declared == existing {
        return Ok(());
    }
    Err(Conflict { object, setting, declared: Some(declared.into()), existing: Some(existing.into()) }
        .into_error())
}

fn check_argument(object: &dyn Display, setting: &str, declared: &Headers, existing: &Headers) -> Result<()> {
    match (declared.get(setting).cloned(), existing.get(setting).cloned()) {
        (None, None) => Ok(()),
        (Some(declared), Some(existing)) if is_same_value(&declared, &existing) => Ok(()),
        (declared, existing) => Err(Conflict { object, setting, declared, existing }.into_error()),
    }
}
