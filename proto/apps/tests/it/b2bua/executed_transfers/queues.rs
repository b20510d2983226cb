//! Transfers and pickups of a queue's callers, and the state of the agent afterwards.

use callring_proto::app::Method;
use callring_proto::io::{ControlRequest, ControlResponse};
use callring_proto::queues::{AgentState, CallerSelection, QueueName, Request, Status};
use callring_testkit::SECOND;

use super::office::{CARRIER, COLLEAGUE, DESK, Dialog, Office, Setup};
use super::site::{QUEUE, WEBHOOK};
use super::table::site_setup;

fn state_of_desk(office: &mut Office) -> AgentState {
    office.run(SECOND);
    let queue = QueueName {
        app: WEBHOOK.to_owned(),
        name: QUEUE.to_owned(),
    };
    let request = Request::Show(queue, CallerSelection::Range { skip: 0, limit: 0 });
    let node = office.reachable()[0];
    office.world.ask(node, ControlRequest::Queues(request));
    office.run(SECOND / 10);

    match office.world.answers.pop_back() {
        Some(ControlResponse::Queues(Ok(Status::Queue(detail)))) => detail.agents[0].state,
        other => panic!("{other:?}"),
    }
}

/// Lets the carrier call the queue, and returns the dialog of the desk.
fn call_queue(office: &mut Office) -> Dialog {
    office.dial(CARRIER, QUEUE, "");
    office.run(SECOND);
    office.incoming(DESK)
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Transfer {
    Blind,
    /// The REFER is in the dialog of the caller.
    Attended,
    /// The REFER is in the dialog of the consultation.
    AttendedInReverse,
}

#[test]
fn agent_is_available_after_a_transfer() {
    for transfer in [
        Transfer::Blind,
        Transfer::Attended,
        Transfer::AttendedInReverse,
    ] {
        let mut office = Office::new(site_setup());
        let desk = call_queue(&mut office);
        office.hold(&desk);
        assert_eq!(state_of_desk(&mut office), AgentState::Talking);

        let consultation = (transfer != Transfer::Blind).then(|| office.dial(DESK, "201", ""));
        match &consultation {
            Some(other) if transfer == Transfer::AttendedInReverse => {
                office.refer(other, "0", Some(&desk));
            }
            other => office.refer(&desk, "201", other.as_ref()),
        }
        office.run(SECOND * 2);
        assert_eq!(office.notified(DESK).pop(), Some(200), "{transfer:?}");
        for dialog in consultation.iter().chain([&desk]) {
            if office.uas[DESK].dialogs.contains_key(&dialog.call_id) {
                office.send(dialog, "BYE", "", "");
            }
        }

        let state = state_of_desk(&mut office);
        assert_eq!(state, AgentState::Available, "{transfer:?}");
        assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]));
    }
}

#[test]
fn passed_transfer_does_not_reveal_the_dialog_of_the_caller() {
    let mut office = Office::new(Setup {
        passing_peers: &["phones"],
        ..site_setup()
    });
    let desk = call_queue(&mut office);
    let consultation = office.dial(DESK, "201", "");
    office.refer(&consultation, "0", Some(&desk));
    office.run(SECOND);

    let mut requests = office.uas[COLLEAGUE].requests.iter();
    let refer = requests.find(|request| *request.method() == Method::Refer);
    let text = String::from_utf8_lossy(refer.unwrap().bytes());
    assert!(text.contains(&desk.call_id), "{text}");
}

#[test]
fn agent_keeps_its_caller_after_a_failed_transfer() {
    let mut office = Office::new(site_setup());
    let desk = call_queue(&mut office);
    office.uas[COLLEAGUE].rejects = Some(486);
    office.refer(&desk, "201", None);
    office.run(SECOND * 2);
    assert_eq!(office.connected(), Some([CARRIER, DESK]));
    assert_eq!(state_of_desk(&mut office), AgentState::Talking);

    office.send(&desk, "BYE", "", "");
    assert_eq!(state_of_desk(&mut office), AgentState::Available);
    assert_eq!(office.connected(), None);
}

#[test]
fn agent_whose_ringing_is_picked_up_is_available() {
    let mut office = Office::new(site_setup());
    office.uas[DESK].answer_delay = SECOND * 600;
    let desk = call_queue(&mut office);
    let picker = office.pick_up(COLLEAGUE, &desk);
    office.run(SECOND * 2);
    assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]));
    assert_eq!(state_of_desk(&mut office), AgentState::Available);

    office.send(&picker, "BYE", "", "");
    office.assert_idle();
}
