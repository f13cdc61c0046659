//! Copies, with lapin on both ends.

use crate::support::copy_cases::copy_tests;
use crate::support::rabbit::copies::Lapin;

copy_tests! { Lapin::new("amqp"); }
