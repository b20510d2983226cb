//! Counts the steps of a scenario, which are the points at which its owner can be killed.

use std::panic::Location;

/// A call of the test to a method that changes the cluster or waits for it.
#[derive(Clone, Copy)]
pub(super) struct Action {
    pub(super) name: &'static str,
    pub(super) location: &'static Location<'static>,
}

/// The steps of one run of a scenario.
pub(super) struct Steps {
    /// The description of each step so far.
    pub(super) taken: Vec<String>,
    /// The index of the step at which to kill the owner.
    kill_at: Option<usize>,
    action: Option<Action>,
}

impl Steps {
    pub(super) fn new(kill_at: Option<usize>) -> Self {
        Self {
            taken: Vec::new(),
            kill_at,
            action: None,
        }
    }

    pub(super) fn begin(&mut self, action: Action) {
        self.action = Some(action);
    }

    /// Counts a step that follows `event`, or else precedes the current action. Returns whether the
    /// owner is to be killed now.
    pub(super) fn take(&mut self, event: Option<&str>) -> bool {
        let Action { name, location } = self.action.expect("time passes only in an action");
        self.taken.push(match event {
            Some(event) => format!("during `{name}` at {location}, after {event}"),
            None => format!("before `{name}` at {location}"),
        });
        self.kill_at == Some(self.taken.len() - 1)
    }
}
