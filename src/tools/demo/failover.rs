//! The default demo scenario: calls are set up through one node, that node is killed, and the calls
//! continue through the others.
//!
//! After the kill, each call's requests go to an *outsider*: a node that neither owned the call nor
//! holds a replica. That shows that any node can find the call's new owner. Most calls get a
//! re-INVITE and a BYE from the user agent, and the others are hung up through the admin API.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use callring_proto::sip::Method;

use super::DemoArgs;
use super::steps::{
    self, BatchResult, DIALOG_WINDOW, SETUP_WINDOW, TIMEOUT, count_names, list, wait_for_batch,
    wait_for_window,
};
use super::timeline::{self, CallHistory, RequestTimes};
use crate::admin::api::Call as ListedCall;
use crate::tools::ToolError;
use crate::tools::cluster::Cluster;
use crate::tools::output::Printer;
use crate::tools::percentiles::ms;
use crate::tools::phone::{AckRule, CallNo, End, Outcome, Phone, TransactionNo};

/// One in this many calls is ended by the cluster instead of the user agent.
const HANG_UP_EVERY: usize = 5;

/// An answered call, and the INVITE that has set it up.
#[derive(Clone, Copy)]
struct AnsweredCall {
    call: CallNo,
    invite: TransactionNo,
}

/// A call of the demo and its placement in the cluster.
struct DemoCall {
    call: CallNo,
    invite: TransactionNo,
    /// The cluster's list entry for the call before the kill.
    listed: ListedCall,
    /// A live node that is neither its owner nor a replica.
    outsider: usize,
    /// True if the cluster is to end the call.
    is_ended_by_cluster: bool,
    /// True once the call has continued after the kill, and ended normally.
    survived: bool,
}

/// Runs the scenario. Returns true if every call was answered and survived.
pub(super) fn run(
    args: &DemoArgs,
    mut cluster: Cluster,
    printer: &Printer,
) -> Result<bool, ToolError> {
    steps::start_cluster(args, &mut cluster, "one replica per call", printer)?;
    let phone = Phone::bind(([127, 0, 0, 1], 0).into())?;
    let (answered, invites) = set_up(args, &cluster, &phone, printer)?;
    let (victim, mut demo_calls) = locate_calls(&cluster, &phone, &answered, printer)?;

    let name = cluster.node(victim).name().to_owned();
    let call = format!("call {}", demo_calls[0].listed.key);
    let commands = ["calls --limit 5", &call];
    steps::pause(args, &cluster, victim, &commands, printer);

    let killed = cluster.node_mut(victim).kill()?;
    let pid = cluster.node(victim).pid();
    printer.print("kill", &format!("SIGKILL to {name}, pid {pid}"));
    steps::pause(args, &cluster, victim, &commands, printer);

    let (mut batches, history) = continue_calls(&cluster, &phone, &mut demo_calls, killed, printer);
    batches.insert(0, invites);
    batches.extend(hang_up(&cluster, &phone, &mut demo_calls, printer));

    steps::table(&batches, printer);
    if let Some(history) = history {
        let title = "one of these calls, in milliseconds from the kill:";
        steps::timeline(title, &timeline::lines(&history), printer);
    }
    print_cluster_status(&cluster, printer);
    Ok(print_result(args, &demo_calls, printer))
}

/// Sets up all calls through the first node. Returns the answered ones, and the INVITEs' results.
fn set_up(
    args: &DemoArgs,
    cluster: &Cluster,
    phone: &Phone,
    printer: &Printer,
) -> Result<(Vec<AnsweredCall>, BatchResult), ToolError> {
    let first_node = cluster.node(0);
    let start = Instant::now();
    let mut invites = Vec::new();
    for count in 1..=args.calls {
        wait_for_window(phone, &invites, SETUP_WINDOW);
        printer.progress(&format!("call {count} of {}", args.calls));
        let (_, invite) = phone.invite(first_node.sip(), AckRule::Same);
        invites.push(invite);
    }
    let batch = wait_for_batch("INVITE to a node", phone, &invites);

    let calls = phone.look(|agent| {
        invites
            .iter()
            .map(|invite| AnsweredCall {
                call: agent.exchange(*invite).call,
                invite: *invite,
            })
            .filter(|placed| agent.call(placed.call).was_answered())
            .collect::<Vec<_>>()
    });

    let text = format!(
        "{} of {} answered by {} in {}",
        calls.len(),
        args.calls,
        first_node.name(),
        ms(start.elapsed())
    );
    printer.print("calls", &text);

    if calls.is_empty() {
        return Err(ToolError("no call was answered".into()));
    }

    Ok((calls, batch))
}

/// Queries the owner and replicas of each call. Returns the node that owns the most, and the calls.
fn locate_calls(
    cluster: &Cluster,
    phone: &Phone,
    answered: &[AnsweredCall],
    printer: &Printer,
) -> Result<(usize, Vec<DemoCall>), ToolError> {
    // An ACK may still be in flight when its 200 has arrived.
    let listed_calls = await_listed_calls(cluster, phone, answered)?;
    let owners = count_names(listed_calls.values().map(|listed| listed.owner.clone()));
    let replicas = count_names(
        listed_calls
            .values()
            .flat_map(|listed| listed.replicas.clone()),
    );

    printer.print(
        "",
        &format!(
            "owned by {}; replicas on {}",
            list(&owners),
            list(&replicas)
        ),
    );

    let victim = owners
        .iter()
        .max_by_key(|(_, count)| **count)
        .and_then(|(name, _)| cluster.by_name(name))
        .ok_or_else(|| ToolError("the cluster lists no calls".into()))?;
    let victim_name = cluster.node(victim).name().to_owned();

    let mut demo_calls = Vec::new();
    for (index, &AnsweredCall { call, invite }) in answered.iter().enumerate() {
        let listed = &listed_calls[&call];
        let outsiders: Vec<usize> = (0..cluster.nodes().len())
            .filter(|node| {
                let name = cluster.node(*node).name();
                name != victim_name
                    && name != listed.owner
                    && !listed.replicas.iter().any(|replica| replica == name)
            })
            .collect();
        // The calls are spread over their possible outsiders.
        let outsider = *outsiders
            .get(index % outsiders.len().max(1))
            .ok_or_else(|| ToolError("every node is the owner or a replica of this call".into()))?;

        demo_calls.push(DemoCall {
            call,
            invite,
            listed: listed.clone(),
            outsider,
            is_ended_by_cluster: index % HANG_UP_EVERY == HANG_UP_EVERY - 1,
            survived: false,
        });
    }
    Ok((victim, demo_calls))
}

/// Returns the cluster's list entries for the demo's calls, once all of them are listed.
fn await_listed_calls(
    cluster: &Cluster,
    phone: &Phone,
    answered: &[AnsweredCall],
) -> Result<BTreeMap<CallNo, ListedCall>, ToolError> {
    let by_id: BTreeMap<String, CallNo> = answered
        .iter()
        .map(|AnsweredCall { call, .. }| (phone.call(*call).call_id, *call))
        .collect();

    let until = Instant::now() + Duration::from_secs(5);
    loop {
        // The node with the index 1 lists up to 10,000 calls of the whole cluster.
        let listed_calls: BTreeMap<CallNo, ListedCall> = cluster
            .calls(1, 10_000)?
            .into_iter()
            .filter_map(|listed| Some((*by_id.get(&listed.call_id)?, listed)))
            .collect();
        if listed_calls.len() == answered.len() {
            return Ok(listed_calls);
        }
        if Instant::now() > until {
            return Err(ToolError(format!(
                "the cluster lists {} of {} calls",
                listed_calls.len(),
                answered.len()
            )));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Sends a re-INVITE and then a BYE for each call, via a node without its state. Also returns the
/// timeline of one call.
fn continue_calls(
    cluster: &Cluster,
    phone: &Phone,
    demo_calls: &mut [DemoCall],
    killed: Instant,
    printer: &Printer,
) -> (Vec<BatchResult>, Option<CallHistory>) {
    let continued: Vec<&mut DemoCall> = demo_calls
        .iter_mut()
        .filter(|demo_call| !demo_call.is_ended_by_cluster)
        .collect();

    let send_all = |label: &'static str, method: Method, demo_calls: &[&mut DemoCall]| {
        let mut requests = Vec::new();
        for demo_call in demo_calls {
            wait_for_window(phone, &requests, DIALOG_WINDOW);
            printer.progress(&format!(
                "{method} {} of {}",
                requests.len() + 1,
                demo_calls.len()
            ));
            let to = cluster.node(demo_call.outsider).sip();
            requests.push(phone.request(demo_call.call, method.clone(), to));
        }
        let batch = wait_for_batch(label, phone, &requests);
        (requests, batch)
    };

    let label = "re-INVITE to a node without the call's state";
    let (invites, reinvite_batch) = send_all(label, Method::Invite, &continued);
    let first_response_at = steps::first_response_at(phone, &invites);
    let since_kill =
        first_response_at.map(|at| (phone.epoch() + at).saturating_duration_since(killed));
    let text = format!(
        "{} re-INVITEs sent to other nodes; the first 200 arrives {} after the kill",
        invites.len(),
        since_kill.map_or_else(|| "never".into(), ms)
    );
    printer.print("failover", &text);

    // Query the new owner before the BYE removes the call.
    let successor = continued.first().and_then(|demo_call| {
        let node = *cluster.running().first()?;
        let response = cluster.call(node, &demo_call.listed.key).ok()?;
        Some((response.call.owner, response.call.epoch))
    });

    let (byes, bye_batch) = send_all("BYE to the same node", Method::Bye, &continued);
    let history = continued.first().and_then(|demo_call| {
        Some(CallHistory {
            owner: demo_call.listed.owner.clone(),
            replicas: demo_call.listed.replicas.clone(),
            other: cluster.node(demo_call.outsider).name().to_owned(),
            successor,
            invite: request_times(phone, demo_call.invite)?,
            killed: killed.saturating_duration_since(phone.epoch()),
            reinvite: request_times(phone, *invites.first()?)?,
            bye: request_times(phone, *byes.first()?)?,
        })
    });

    for (demo_call, (invite, bye)) in continued.into_iter().zip(invites.iter().zip(&byes)) {
        demo_call.survived = [invite, bye]
            .iter()
            .all(|request| phone.exchange(**request).status() == Some(200));
    }
    (vec![reinvite_batch, bye_batch], history)
}

/// Returns the times of a request and of its final response.
fn request_times(phone: &Phone, request: TransactionNo) -> Option<RequestTimes> {
    let exchange = phone.exchange(request);
    match exchange.outcome {
        Some(Outcome::Answered(answer)) => Some(RequestTimes {
            sent: exchange.sent_at,
            answered: answer.at,
        }),
        Some(Outcome::TimedOut(_)) | None => None,
    }
}

/// Ends the remaining calls through the admin API of a node without their state.
fn hang_up(
    cluster: &Cluster,
    phone: &Phone,
    demo_calls: &mut [DemoCall],
    printer: &Printer,
) -> Option<BatchResult> {
    let mut calls: Vec<&mut DemoCall> = demo_calls
        .iter_mut()
        .filter(|demo_call| demo_call.is_ended_by_cluster)
        .collect();
    if calls.is_empty() {
        return None;
    }

    let mut rejection = None;
    let mut requested_at = Vec::new();
    for demo_call in &calls {
        printer.progress(&format!(
            "hanging up {} of {}",
            requested_at.len() + 1,
            calls.len()
        ));
        requested_at.push(phone.epoch().elapsed());
        if let Err(error) = cluster.hang_up(demo_call.outsider, &demo_call.listed.key) {
            rejection.get_or_insert(error.to_string());
        }
    }

    let live_addresses: Vec<_> = cluster
        .running()
        .into_iter()
        .map(|node| cluster.node(node).sip())
        .collect();
    let until = Instant::now() + TIMEOUT;
    let mut times = Vec::new();
    for (demo_call, requested_at) in calls.iter_mut().zip(requested_at) {
        let remaining = until.saturating_duration_since(Instant::now());
        let ended = phone.wait_end(demo_call.call, remaining) == Some(End::Remote);
        let call = phone.call(demo_call.call);
        let byes: Vec<_> = call.incoming_with(&Method::Bye).collect();
        let has_single_bye = match byes[..] {
            [bye] => bye.answered == 200 && live_addresses.contains(&bye.source),
            _ => false,
        };
        demo_call.survived = ended && has_single_bye;
        times.extend(byes.first().map(|bye| bye.at.saturating_sub(requested_at)));
    }

    let survived = calls.iter().filter(|demo_call| demo_call.survived).count();
    let text = format!(
        "{} calls are hung up through a node that does not have their state",
        calls.len()
    );
    printer.print("hang up", &text);
    if let Some(text) = rejection {
        printer.print("", &format!("a node rejected the request: {text}"));
    }

    Some(BatchResult {
        label: "`callring hangup`, until the phone receives a BYE",
        sent: calls.len(),
        succeeded: survived,
        latencies: times.into_iter().collect(),
    })
}

fn print_cluster_status(cluster: &Cluster, printer: &Printer) {
    let Some(status) = cluster
        .running()
        .first()
        .and_then(|node| cluster.status(*node).ok())
    else {
        return;
    };

    let status = status.status;
    let text = format!(
        "{} takeovers, {} messages relayed, {} calls left",
        status.takeovers, status.relayed, status.calls_owned
    );
    printer.print("cluster", &text);
}

/// Prints the result. Returns true if every call was answered and survived.
fn print_result(args: &DemoArgs, demo_calls: &[DemoCall], printer: &Printer) -> bool {
    let survived = demo_calls
        .iter()
        .filter(|demo_call| demo_call.survived)
        .count();
    let unanswered = args.calls as usize - demo_calls.len();
    let mut text = format!("{survived} of {} answered calls survived", demo_calls.len());
    if unanswered > 0 {
        text.push_str(&format!("; {unanswered} were never answered"));
    }

    printer.print("result", &text);
    survived == demo_calls.len() && unanswered == 0
}
