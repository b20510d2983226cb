//! A seeded simulation that kills, pauses or cuts off the owner, and fails the media engine, at any
//! step of a transfer. The transferee must end up connected to the party that the NOTIFY reports.

use callring_proto::base::rng;
use callring_testkit::{MS, SECOND};
use rand::RngExt as _;

use super::application::EXTENSIONS;
use super::office::{CARRIER, COLLEAGUE, DESK, Dialog, Office, Setup, THIRD};
use crate::b2bua::relayed::LOST;

/// A relayed transfer whose target answers at once takes fewer steps than this.
const STEPS: u32 = 40;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill {
        loses_frames: bool,
    },
    Pause,
    /// The endpoints reach both sides.
    Partition,
    Unplug,
}

impl Fault {
    fn begin(self, office: &mut Office, owner: usize) {
        match self {
            Self::Kill { loses_frames } => {
                office.world.kill(owner);
                if loses_frames {
                    office.world.lose(owner);
                }
            }
            Self::Pause => office.world.freeze(owner),
            Self::Partition => office.world.split(&[owner]),
            Self::Unplug => {
                office.world.split(&[owner]);
                office.unplugged = Some(owner);
            }
        }
    }

    fn end(self, office: &mut Office, owner: usize) {
        match self {
            Self::Kill { .. } => office.world.declare_down(owner),
            Self::Pause => office.world.thaw(owner, (0, 1), |_| {}),
            Self::Partition => office.world.heal(),
            Self::Unplug => {
                office.world.heal();
                office.unplugged = None;
            }
        }
    }
}

/// Prepares one of six kinds of transfer. Returns the consultation, if there is one, and the UA
/// that ends up with the call.
fn prepare(office: &mut Office, kind: u8) -> (Option<Dialog>, usize) {
    let (mut consultation, mut target) = (None, COLLEAGUE);
    match kind {
        0 => consultation = Some(office.dial(DESK, "201", "")),
        1 => (office.uas[COLLEAGUE].rejects, target) = (Some(486), DESK),
        2 => {
            let colleague = &mut office.uas[COLLEAGUE];
            (colleague.rejects, colleague.forwards_to) = (Some(302), Some("sip:202@192.0.2.1"));
            target = THIRD;
        }
        _ => office.uas[COLLEAGUE].answer_delay = MS * [0, 200, 2_000][usize::from(kind) - 3],
    }
    (consultation, target)
}

fn simulate(seed: u32) {
    let mut rng = rng::from_seed(std::array::from_fn(|at| seed.to_le_bytes()[at % 4]));
    let (relays, virtual_ip, is_outbound, loses_frames) = rng.random();
    let mut office = Office::new(Setup {
        relays,
        virtual_ip,
        ..Setup::default()
    });
    let [carrier, desk] = office.connect(is_outbound);
    let key = office
        .world
        .key_of(&[&carrier, &desk][usize::from(is_outbound)].call_id);
    let owner = office.world.owners()[0];
    let (consultation, target) = prepare(&mut office, rng.random_range(0..6));
    let kill = Fault::Kill { loses_frames };
    let fault = [kill, kill, Fault::Pause, Fault::Partition][seed as usize % 4];
    let hangs_up = rng.random_ratio(1, 3);
    office.refer(&desk, "201", consultation.as_ref());
    let steps = [2, 4].map(|span| rng.random_range(0..STEPS * span / 4));
    let mut has_hung_up = false;
    for step in 0..STEPS {
        if step == steps[0] {
            fault.begin(&mut office, owner);
        }
        if step == steps[1] && relays && consultation.is_none() {
            office.engines.live += 1;
            office.world.signal_call((owner + 1) % 3, key, LOST);
        }
        office.step();
        if hangs_up && !has_hung_up && office.refer_status() == Some(202) {
            office.send(&desk, "BYE", "", "");
            has_hung_up = true;
        }
    }
    office.run(MS * rng.random_range(0..4_000));
    fault.end(&mut office, owner);
    // A target may have to time out a 200 that it has sent to the dead owner.
    office.run(SECOND * 70);
    // The new owner rejects a REFER that the old one had received and not accepted.
    if office.refer_status() == Some(500) {
        office.refer(&desk, "201", consultation.as_ref());
        office.run(SECOND * 10);
    }
    // docs/guarantees.md: the changes of one side of a partition are discarded.
    let is_split = matches!(fault, Fault::Partition);
    let is_undone =
        is_split && consultation.is_some() && office.connected() == Some([CARRIER, DESK]);
    let (target, outcome) = match target {
        _ if is_undone => (DESK, 481),
        DESK => (DESK, 486),
        _ => (target, 200),
    };
    let is_over = has_hung_up && target == DESK;
    let expected = (!is_over).then_some([CARRIER, target]);
    assert_eq!(office.connected(), expected, "{:#?}", office.history());
    let mut notified = office.notified(DESK);
    notified.retain(|status| *status >= 200);
    notified.dedup();
    // docs/routing.md lists these two cases.
    let is_excused = is_split || has_hung_up && notified.is_empty();
    assert!(
        notified == [outcome] || is_excused,
        "{:#?}",
        office.history()
    );
    if !is_over {
        office.send(&carrier, "BYE", "", "");
    }
    office.run(SECOND * 40);
    assert_eq!(office.connected(), None);
    let cdr = office
        .cdrs
        .iter()
        .rfind(|revised| revised.aged.cdr.id == key.to_string());
    assert_eq!(cdr.unwrap().transfers.last().unwrap().status, outcome);
}

/// The ways in which two calls are joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Joining {
    Answered,
    Ringing,
    Pickup,
}

/// Fails the owner of either call, or the third node, while they are joined or afterwards.
fn simulate_joining(seed: u32) {
    let mut rng = rng::from_seed(std::array::from_fn(|at| seed.to_le_bytes()[at % 4]));
    let kind = [Joining::Answered, Joining::Ringing, Joining::Pickup][seed as usize % 3];
    let (relays, virtual_ip, loses_frames, has_application): (_, _, _, bool) = rng.random();
    let dial_to = (has_application && kind != Joining::Pickup).then_some(EXTENSIONS);
    let setup = Setup {
        relays,
        virtual_ip,
        dial_to,
        ..Setup::default()
    };
    let kill = Fault::Kill { loses_frames };
    let fault = [kill, kill, Fault::Pause, Fault::Unplug][seed as usize % 4];
    let (victim, steps) = (rng.random_range(0..3), rng.random_range(0..STEPS));
    let (ingress, loses_engine) = (rng.random_range(0..2), relays && rng.random_ratio(1, 3));

    let mut office = Office::new(setup);
    match kind {
        Joining::Answered => {}
        Joining::Ringing => office.uas[COLLEAGUE].answer_delay = MS * 1_500,
        Joining::Pickup => office.uas[DESK].answer_delay = SECOND * 600,
    }
    let [carrier, desk] = office.connect(false);
    office.ingress = ingress;
    let second = match kind {
        Joining::Pickup => office.pick_up(COLLEAGUE, &desk),
        _ => office.dial(DESK, "201", ""),
    };
    if kind != Joining::Pickup {
        office.refer(&desk, "201", Some(&second));
    }

    (0..steps).for_each(|_| office.step());
    fault.begin(&mut office, victim);
    office.run(MS * rng.random_range(0..4_000));
    fault.end(&mut office, victim);
    office.run(SECOND * 10);
    // The new owner rejects a REFER that the old one had received and not accepted.
    if office.refer_status() == Some(500) {
        office.refer(&desk, "201", Some(&second));
    }
    // docs/routing.md: a phone that is called again has another dialog.
    if office.uas[DESK].invites.len() > 1 && office.status_of(&second) == Some(481) {
        office.pick_up(COLLEAGUE, &office.incoming(DESK));
    }
    office.run(SECOND * 40);

    if loses_engine {
        let calls = Vec::from_iter(office.engines.calls());
        office.engines.live += 1;
        for call in calls {
            office.world.signal_call(office.reachable()[0], call, LOST);
        }
    }
    if kind != Joining::Pickup {
        assert_eq!(
            office.notified(DESK).last(),
            Some(&200),
            "{:#?}",
            office.history()
        );
        office.send(&desk, "BYE", "", "");
    }
    office.run(SECOND * 15);
    assert_eq!(
        office.connected(),
        Some([CARRIER, COLLEAGUE]),
        "{:#?}",
        office.history()
    );
    assert!(office.uas[CARRIER].invites.is_empty());
    if kind == Joining::Answered {
        assert_eq!(office.uas[COLLEAGUE].invites.len(), 1);
    }
    office.send(&carrier, "BYE", "", "");
    office.assert_idle();
}

fn simulate_all(seeds: impl Iterator<Item = u32>, simulate: fn(u32)) {
    let fails = |seed: &u32| std::panic::catch_unwind(|| simulate(*seed)).is_err();
    assert_eq!(Vec::from_iter(seeds.filter(fails)), [0; 0]);
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn transfer_survives_faults() {
    simulate_all(0..100, simulate);
}

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn joining_of_calls_survives_faults() {
    // In the last two, the consulted phone is about to be called again.
    simulate_all((0..120).chain([247, 376]), simulate_joining);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long suite: ./test.sh --long"]
    fn transfer_survives_faults_with_2000_seeds() {
        simulate_all(0..2_000, simulate);
    }

    #[test]
    #[ignore = "long suite: ./test.sh --long"]
    fn joining_of_calls_survives_faults_with_2000_seeds() {
        simulate_all(0..2_000, simulate_joining);
    }
}
