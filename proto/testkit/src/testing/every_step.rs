//! Repeats a scenario with the owner killed at each of its steps.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::flow::MessageFlow;
use super::handle::Handle;
use super::simulation::Simulation;
use super::steps::Steps;
use super::{Cluster, Setup};

/// Runs `scenario` on a new cluster without a failure, and then once for each of its steps, with
/// the call's owner killed at that step. Returns the descriptions of the steps.
///
/// There is a step before each action of the scenario, and after each message, each start and end
/// of a task, each change of the call's record and each arrival of that change at a replica.
/// Frames that the owner has sent and that have not arrived are lost with it.
///
/// The same scenario must pass in every run, so it has to allow for what a takeover may change:
///
/// - Time. A lost message is retransmitted, which delays the scenario by up to a second. If the
///   owner dies as it acknowledges a rejected INVITE, that leg only ends at its timeout of 32 s.
/// - The number of a task's [runs](super::StartedTask::runs), and the call's owner.
/// - A signal, or a request to an endpoint, may arrive twice.
/// - A call that has no replica yet starts again from the retransmitted INVITE, with a new key.
///
/// If the caller of such a call has had a provisional response, the call would be lost, as the
/// replication policy permits. The owner is not killed at those steps. They occur only until the
/// application answers, dials or starts a task.
///
/// # Panics
/// If a run fails. The message names the step, and shows the message flow of that run.
#[track_caller]
pub fn kill_owner_at_every_step(
    setup: impl Into<Setup>,
    scenario: impl Fn(&Cluster),
) -> Vec<String> {
    let setup = setup.into();
    let steps = match run(&setup, &scenario, None) {
        Ok(steps) => steps,
        Err(failure) => panic!("the scenario fails even without a kill: {failure}"),
    };
    assert!(!steps.is_empty(), "the scenario has no call");

    for (index, step) in steps.iter().enumerate() {
        let name = format!("step {} of {}, {step}", index + 1, steps.len());
        match run(&setup, &scenario, Some(index)) {
            Ok(taken) => assert!(
                taken.get(index) == Some(step),
                "the scenario or the application is not deterministic: a run did not reach {name}"
            ),
            Err(failure) => {
                panic!("the scenario fails if the owner is killed at {name}:\n{failure}")
            }
        }
    }
    steps
}

/// Returns the steps of one run, or its failure with the message flow.
fn run(
    setup: &Setup,
    scenario: &dyn Fn(&Cluster),
    kill_at: Option<usize>,
) -> Result<Vec<String>, String> {
    let simulation = Simulation::new(setup.clone(), Some(Steps::new(kill_at)));
    let cluster = Cluster {
        handle: Handle::new(simulation),
    };

    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| scenario(&cluster))) {
        let message = text_of(&*panic);
        return Err(if message.contains(MessageFlow::HEADING) {
            message.to_owned()
        } else {
            format!("{message}\n\n{}", cluster.message_flow())
        });
    }

    let steps = |simulation: &Simulation| simulation.steps.as_ref().map(|it| it.taken.clone());
    Ok(cluster
        .handle
        .read(steps)
        .expect("this run counts its steps"))
}

fn text_of(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let literal = panic.downcast_ref::<&str>().copied();
    formatted.or(literal).unwrap_or("the scenario has panicked")
}
