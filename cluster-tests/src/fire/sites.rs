//! Two sites, far apart. What it costs that a copy lies in the other one before a phone is told,
//! and what it buys: one site vanishes while calls are being answered.

use callring::proto::sip::Method;

use super::{Options, Report};
use crate::arena::{PATIENCE, wait_until};
use crate::fleet::{Common, Fleet, Spec};
use crate::load::{Load, Pace};
use crate::relay::Weather;

const WEST: [usize; 2] = [0, 1];
const EAST: [usize; 2] = [2, 3];

/// Runs the experiment with this `ack`. Sites are 30 ms apart, there and back, unless
/// [`Options::weather`] says otherwise.
pub fn sites_with(ack: &'static str, options: &Options) -> Report {
    let mut report = Report::default();
    let common = Common {
        copies: 3,
        ack,
        relay: Some((options.weather.unwrap_or(Weather::new(15, 0)), options.seed)),
        // A member that is passed over for being slow would be a second fault.
        silence: Some(std::time::Duration::from_millis(500)),
        ..Common::default()
    };
    let site = |site| Spec {
        site,
        ..Spec::default()
    };
    let mut fleet = Fleet::start(common, &["west", "west", "east", "east"].map(site));
    let load = Load::new(2);
    let pace = Pace {
        calls_per_s: options.rate,
        infos_per_s: 0,
        bye_after: None,
    };
    load.set(pace, &fleet.sips(&WEST));
    let enough = || (load.held_count() >= options.calls as usize).then_some(());
    report.expect(wait_until(PATIENCE * 2, enough).is_some(), || {
        "calls are not answered".into()
    });
    report.tell(format!(
        "ack = {ack}, INVITE to 200: {}",
        load.tally().setup
    ));
    for at in WEST {
        let dead = fleet.sip(at);
        fleet.kill(at);
        load.leave_out(dead);
    }
    load.quiet();
    let (calls, doors) = (load.held(), fleet.sips(&EAST));
    load.set_doors(&doors);
    for method in [Method::Info, Method::Bye] {
        let asked = load.ask_all(&calls, &method, &doors, options.rate);
        load.settle(&asked, PATIENCE);
        report.tell(format!("a site lost, {method}: {}", load.times(&asked)));
    }
    let tally = load.tally();
    report.tell(tally.to_string());
    report.expect(tally.lost.is_empty(), || format!("lost: {:?}", tally.lost));
    report.judge_nodes(&mut fleet);
    report
}

/// With `ack = "site"`.
pub fn sites(options: &Options) -> Report {
    sites_with("site", options)
}
