//! Twenty faulty services and ten correct ones, which use only the public API. They are model-labelled.

mod correct;
mod fakes;
mod faulty;
