//! The private traits that built-in drivers implement, and the facts about each broker.
//!
//! # The shape of a driver
//!
//! The public traits `Driver` and `Backend` are for other crates. They are released, so each new argument or fact would need
//! a new method. Built-in drivers therefore implement the private `BuiltinDriver` and `BuiltinBackend`.
//! Their methods take request values, and the facts about a broker are fields of one value. One adapter for each trait has
//! the forwarders, and refuses the options that a broker lacks.
//!
//! A driver has these files, if it has their jobs.
//!
//! | file | job |
//! |---|---|
//! | `options` | reads the URL and the settings |
//! | `connection` | connects, and replaces a lost connection |
//! | `errors` | maps the errors of the broker to kinds |
//! | `names` | maps the name of a queue to those in the broker |
//! | `message` | converts messages |
//! | `checks` | finds out if a source can work |
//! | `publisher` | publishes |
//! | `browse` | lists queues, and counts and reads their messages |
//! | `backend` | implements `BuiltinBackend` |
//! | `driver` | implements `BuiltinDriver` |
//!
//! The results of `checks` can become wrong while a source is open. If a driver implements `look`, the engine calls it when
//! the source opens, after a reconnect, after an error from the broker, and once a minute. `engine/looks.rs` has that
//! schedule. A look that fails, or finds messages that the source cannot get, sets a `Blockage`. Consumers watch it, and
//! report a stall.

pub(crate) mod backend;
pub(crate) mod driver;
pub(crate) mod facts;
