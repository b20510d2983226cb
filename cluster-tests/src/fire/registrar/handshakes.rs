//! What handshakes of TLS do to calls over UDP at the same node. There is one: three, with
//! their callers, leave two cores nothing to spare even without handshakes.

use std::time::Duration;

use callring::demo::figures::Figures;

use super::{Report, Scene, Size};
use crate::arena::{PATIENCE, wait_until};
use crate::fleet::Spec;
use crate::load::{Load, Pace};
use crate::swarm::{Act, Order};

const CALLS_PER_S: u32 = 1_000;
/// With and without by turns, so that what else the machine does meets both.
const ROUNDS: usize = 5;

impl Scene<'_> {
    /// How long calls at the first node take to be answered while something is done.
    fn calls_beside(&mut self, work: impl FnOnce(&mut Self)) -> Figures {
        let load = Load::new(2);
        let pace = Pace {
            calls_per_s: CALLS_PER_S,
            infos_per_s: 0,
            bye_after: Some(Duration::from_millis(100)),
        };
        load.set(pace, &self.fleet.sips(&[0]));
        work(self);
        load.quiet();
        wait_until(PATIENCE, || (load.held_count() == 0).then_some(()));
        let tally = load.tally();
        let whole = tally.answered == tally.placed && tally.lost.is_empty();
        self.report.expect(whole, || tally.to_string());
        tally.setup.figures
    }
}

/// Phones connect at their rate, each with a full handshake, and register; a tenth of them a round.
/// As many do so at a neighbour that has nothing to do with the calls: that much is the machine's.
pub fn handshakes(size: &Size) -> Report {
    let mut scene = Scene::of(1, size, 1);
    let neighbour = scene.fleet.add(Spec {
        apart: true,
        ..Spec::default()
    });
    scene.swarm.stand_back();
    let each = size.phones / ROUNDS / 2;
    let mut p99 = [Vec::new(), Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        let [here, there] = [0, neighbour].map(|door| {
            let first = (2 * round + door) * each;
            let phones = (first..first + each).map(|one| (one, door));
            Order {
                anew: true,
                ..scene.order_of(Act::Change, phones.collect())
            }
        });
        let calm = scene.calls_beside(|_| std::thread::sleep(here.over));
        let apart = scene.calls_beside(|scene| drop(scene.run("connected", &there, |_| {})));
        let beside = scene.calls_beside(|scene| drop(scene.run("connected", &here, |_| {})));
        scene.report.tell(format!(
            "calls alone: {calm}; handshakes at a neighbour: {apart}; at their node: {beside}"
        ));
        for (all, figures) in p99.iter_mut().zip([calm, apart, beside]) {
            all.push(figures.percentile(99));
        }
    }
    let middle = |all: Vec<Duration>| all.into_iter().collect::<Figures>().percentile(50);
    let [calm, apart, beside] = p99.map(middle);
    let text = format!(
        "=> the middle round's p99: {calm:.2?} alone, {apart:.2?} beside handshakes at a \
         neighbour, {beside:.2?} at their node"
    );
    let report = &mut scene.report;
    report.expect(!size.strict || beside < 2 * calm, || text.clone());
    report.tell(text);
    scene.finish()
}
