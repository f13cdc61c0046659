//! Chooses the declarations that share the next round trip.

use std::collections::BTreeSet;
use std::sync::Weak;

use super::object::Object;
use super::protocol::Via;
use super::scope::Scope;
use super::state::State;

/// The most objects in a batch. A caller who arrives during a batch has to wait for its end.
pub(super) const BATCH_SIZE: usize = 128;

/// Objects of one [stage](Object::stage) for one connection, in their order.
pub(super) struct Batch {
    pub(super) via: Via,
    pub(super) objects: Vec<Object>,
}

impl State {
    /// Returns the next objects of the caller with the smallest scope, so that a large topology cannot hold up a small one.
    /// The next objects of further callers join them as long as they fit entirely.
    pub(super) fn next_batch(&self) -> Option<Batch> {
        let mut scopes = Vec::from_iter(self.awaited.iter().filter_map(Weak::upgrade));
        scopes.sort_by_key(|scope| scope.size());
        let due = self.backlog.due();
        // After a loss of data, callers also wait for objects outside of their scopes.
        let first = scopes.iter().find_map(|scope| due.iter().find(|object| scope.contains(object)));
        let first = first.or(due.front())?;
        let (stage, via) = (first.stage(), self.connection_for(first));

        let mut chosen = BTreeSet::new();
        for scope in scopes.iter().map(|scope| &**scope).chain([&Scope::All]) {
            let own = due.iter().enumerate().filter(|(_, object)| scope.contains(object));
            // A scope that is at an earlier stage has to finish that first.
            let ready = own.take_while(|(_, object)| object.stage() == stage);
            let fitting = ready.filter(|(_, object)| self.connection_for(object) == via);
            let places = fitting.map(|(place, _)| place).filter(|place| !chosen.contains(place));
            let places = Vec::from_iter(places.take(BATCH_SIZE));
            if chosen.len() + places.len() > BATCH_SIZE {
                break;
            }
            chosen.extend(places);
        }
        Some(Batch { via, objects: chosen.into_iter().map(|place| due[place].clone()).collect() })
    }
}
