//! Stops and kills each node of a cluster whose members have different state versions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::HeaderMap;
use axum::routing::post;
use axum::{Json, Router};
use callring::tools::cluster::{Cluster, Plan};
use callring::tools::phone::{AckRule, Call, CallNo, CallState, End, Incoming, Phone};
use callring_proto::sip::Method;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::harness::examples::example;
use crate::harness::{Signal, TIMEOUT, invite, kill, new_phone, wait_for};

const CREDIT: Duration = Duration::from_secs(3);
const PROGRAMS: [&str; 3] = ["prepaid", "prepaid-next", "prepaid-next"];

/// The idempotency keys and the seconds of each account's charges.
type Charges = Arc<Mutex<BTreeMap<String, BTreeSet<(String, u64)>>>>;

/// Starts the billing service, and returns its URL.
fn start_billing(runtime: &Runtime, charges: Charges) -> String {
    let credit = async || Json(json!({ "seconds": CREDIT.as_secs() }));
    let charge = move |headers: HeaderMap, Json(charge): Json<Value>| async move {
        let key = headers["idempotency-key"].to_str().unwrap().to_owned();
        let account = charge["account"].as_str().unwrap().to_owned();
        let entry = (key, charge["seconds"].as_u64().unwrap());
        let mut charges = charges.lock().unwrap();
        charges.entry(account).or_default().insert(entry);
    };
    let routes = Router::new()
        .route("/credit", post(credit))
        .route("/charges", post(charge));

    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    runtime.spawn(axum::serve(listener, routes).into_future());
    url
}

/// Places two calls at each node. Each has a phone, and therefore an account, of its own.
fn place_calls(cluster: &Cluster) -> Vec<(Phone, CallNo)> {
    let place = |node: usize| {
        let phone = new_phone();
        let (call, response) = invite(&phone, cluster.node(node).sip(), "030123", AckRule::Same);
        assert_eq!(response.status, 200);
        (phone, call)
    };
    cluster.running().repeat(2).into_iter().map(place).collect()
}

/// Waits for the BYE of a call, and returns the call's duration.
fn wait_until_cut(phone: &Phone, call: CallNo) -> Duration {
    assert_eq!(phone.wait_end(call, TIMEOUT), Some(End::Remote));
    let call = phone.call(call);
    let is_bye = |request: &&Incoming| request.method == Method::Bye;
    let bye = call.incoming.iter().find(is_bye).expect("a BYE");
    bye.at - call.answered.expect("an answer").0
}

#[test]
#[expect(clippy::print_stdout, reason = "`--no-capture` shows it")]
fn every_call_is_cut_and_charged_once() {
    let (runtime, charges) = (Runtime::new().unwrap(), Charges::default());
    let carrier = new_phone();
    carrier.accept_calls();

    let mut plan = Plan::new(example(PROGRAMS[0]));
    plan.own_app = true;
    plan.copies = 3;
    plan.app = Some(format!(
        "[prepaid]\nswitch = '127.0.0.1'\ncarrier = '{}'\nbilling_url = '{}'\n",
        carrier.local(),
        start_billing(&runtime, Arc::clone(&charges))
    ));
    let mut cluster = Cluster::new(plan).unwrap();
    let start = |cluster: &mut Cluster, program| {
        cluster.deploy(example(program));
        let node = cluster.add().unwrap();
        cluster.await_membership().unwrap();
        node
    };
    let mut nodes = PROGRAMS.map(|program| start(&mut cluster, program));

    let mut calls = Vec::new();
    let mut longest = Duration::ZERO;
    for signal in [Signal::TERM, Signal::KILL] {
        for (node, program) in nodes.iter_mut().zip(PROGRAMS) {
            let round = place_calls(&cluster);
            kill(signal, cluster.node(*node).pid());
            assert!(cluster.node(*node).wait(TIMEOUT).unwrap().is_some());
            cluster.node_mut(*node).kill().unwrap();

            for (phone, call) in &round {
                longest = longest.max(wait_until_cut(phone, *call));
            }
            calls.extend(round);
            *node = start(&mut cluster, program);
        }
    }
    println!("the longest call lasted {longest:?} on {CREDIT:?} of credit");

    wait_for(|| match cluster.calls(nodes[0], 100).unwrap() {
        left if left.is_empty() && charges.lock().unwrap().len() == calls.len() => Ok(()),
        left => Err(format!("{left:?} {charges:?}")),
    });
    for (account, charges) in charges.lock().unwrap().iter() {
        let seconds: Vec<u64> = charges.iter().map(|(_, seconds)| *seconds).collect();
        assert_eq!(seconds, [CREDIT.as_secs()], "{account}: {charges:?}");
    }
    let is_ended = |call: &Call| call.state == CallState::Ended(End::Remote);
    let all_ended = carrier.wait(TIMEOUT, |agent| {
        agent
            .calls()
            .iter()
            .all(is_ended)
            .then_some(agent.calls().len())
    });
    assert_eq!(all_ended, Some(calls.len()));
}
