//! Shared access to a simulation, which turns each error into a panic at the line of the test.

use std::cell::RefCell;
use std::fmt;
use std::panic::Location;
use std::rc::Rc;

use super::simulation::Simulation;
use super::steps::Action;

#[derive(Clone)]
pub(super) struct Handle(Rc<RefCell<Simulation>>);

impl Handle {
    pub(super) fn new(simulation: Simulation) -> Self {
        Self(Rc::new(RefCell::new(simulation)))
    }

    /// Runs an action of the test and its immediate effects.
    #[track_caller]
    pub(super) fn act<T>(
        &self,
        name: &'static str,
        action: impl FnOnce(&mut Simulation) -> Result<T, String>,
    ) -> T {
        let location = Location::caller();
        self.query(name, |simulation| {
            simulation.begin(Action { name, location });
            let result = action(simulation);
            simulation.settle();

            // A failed application is the likely cause of any other error.
            simulation.check().and(result)
        })
    }

    /// Reads something that may not exist. No time passes.
    #[track_caller]
    pub(super) fn query<T>(
        &self,
        name: &'static str,
        query: impl FnOnce(&mut Simulation) -> Result<T, String>,
    ) -> T {
        let simulation = &mut *self.0.borrow_mut();
        match query(simulation) {
            Ok(result) => result,
            Err(error) => panic!("`{name}` failed: {error}\n\n{}", simulation.flow),
        }
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&Simulation) -> T) -> T {
        read(&self.0.borrow())
    }
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}
