//! `demo --phones`: phones register with one node, that node is killed, and each phone is called
//! via the other nodes. The phones over TCP lose their connection, so their calls wait until they
//! register again.
//!
//! 1. [`register`]: all phones register with the first node. Those over UDP share one socket.
//! 2. [`kill`]: that node is killed.
//! 3. [`call`]: one caller dials every phone. Those over UDP answer, and the other calls wait.
//! 4. [`reconnect`]: the phones over TCP register with other nodes, and their calls ring.
//! 5. [`hang_up`]: the caller ends all calls. A phone is *reached* if it receives the BYE.

use std::sync::Arc;
use std::time::Instant;

use callring_proto::sip::Method;
use callring_runtime::pki;

use super::DemoArgs;
use super::registered_ua::{DOMAIN, PlacedCall, RegisteredUa, UaRegistration, htdigest_line};
use super::steps::{
    self, BatchResult, DIALOG_WINDOW, SETUP_WINDOW, TIMEOUT, count_names, list, summarise,
    wait_for_batch, wait_for_window,
};
use crate::tools::ToolError;
use crate::tools::cluster::Cluster;
use crate::tools::output::Printer;
use crate::tools::percentiles::ms;
use crate::tools::phone::{
    AckRule, Agent, Call, CallState, ClientTransaction, End, Phone, TransactionNo,
};

/// The node that all phones register with.
const FIRST_REGISTRAR: usize = 0;
/// One in this many phones uses TCP.
const TCP_EVERY: usize = 5;
/// The maximum number of phones over TCP, each of which needs a connection and a thread.
const TCP_MAX: usize = 50;

/// Runs the scenario. Returns true if every phone was reached.
pub(super) fn run(
    args: &DemoArgs,
    mut cluster: Cluster,
    printer: &Printer,
) -> Result<bool, ToolError> {
    let users: Vec<String> = (1..=args.calls).map(|n| format!("phone{n}")).collect();
    configure_users(&users, &mut cluster)?;
    let copies = "two replicas per call and registration";
    steps::start_cluster(args, &mut cluster, copies, printer)?;

    let caller = Phone::bind(([127, 0, 0, 1], 0).into())?;
    let (mut phones, registered) = register(users, &cluster, printer)?;

    let listed = cluster.registrations(FIRST_REGISTRAR, args.calls)?;
    let owners = count_names(listed.iter().map(|user| user.owner.clone()));
    let replicas = count_names(listed.iter().flat_map(|user| user.replicas.clone()));
    let text = format!(
        "owned by {}; replicas on {}",
        list(&owners),
        list(&replicas)
    );
    printer.print("", &text);

    let over_tcp = tcp_count(phones.len());
    let first = format!("registrations {}", phones[0].user);
    let commands = ["registrations --limit 5", &first];
    steps::pause(args, &cluster, FIRST_REGISTRAR, &commands, printer);

    let killed = kill(&mut cluster, &phones[..over_tcp], printer)?;
    steps::pause(args, &cluster, FIRST_REGISTRAR, &commands, printer);

    let called = call(&cluster, &caller, &mut phones, killed, printer);
    let Reconnection {
        reregistered,
        rings,
    } = reconnect(&cluster, &caller, &mut phones[..over_tcp], printer)?;
    let ended = hang_up(&cluster, &caller, &mut phones, printer);

    let mut batches = vec![registered, called, reregistered, rings, ended];
    batches.retain(|batch| batch.sent > 0);
    steps::table(&batches, printer);

    let first = &phones[0];
    let title = format!("{}, over TCP, in milliseconds from the kill:", first.user);
    let timeline = first.timeline(&cluster, &caller, FIRST_REGISTRAR, killed);
    steps::timeline(&title, &timeline, printer);
    Ok(print_result(&caller, &phones, printer))
}

/// Returns how many of the phones use TCP. They are the first in the list.
fn tcp_count(phone_count: usize) -> usize {
    phone_count.div_ceil(TCP_EVERY).min(TCP_MAX)
}

/// Configures the nodes to authenticate `users` and to route calls to their bindings.
fn configure_users(users: &[String], cluster: &mut Cluster) -> Result<(), ToolError> {
    let file = cluster.dir().join("users");
    let lines: String = users.iter().map(|user| htdigest_line(user)).collect();
    pki::write_new(&file, &lines)?;

    let listeners = ["udp", "tcp"].map(|kind| format!("{kind}://127.0.0.1:0"));
    cluster.listen(listeners.into());
    cluster.serve(format!(
        "[app]\nkind = \"b2bua\"\nopen = true\n[registrar]\ndomains = [\"{DOMAIN}\"]\n\
         users = {:?}\n[[route]]\nto = [\"registered\"]\n",
        file.display().to_string()
    ));
    Ok(())
}

/// Registers a phone for each user, all with one node.
fn register(
    users: Vec<String>,
    cluster: &Cluster,
    printer: &Printer,
) -> Result<(Vec<RegisteredUa>, BatchResult), ToolError> {
    let start = Instant::now();
    let udp_agent = Arc::new(Phone::bind(([127, 0, 0, 1], 0).into())?);
    let total = users.len();
    let over_tcp = tcp_count(total);

    let mut phones: Vec<RegisteredUa> = Vec::new();
    let mut requests = Vec::new();
    for user in users {
        let count = phones.len();
        printer.progress(&format!("phone {} of {total}", count + 1));
        wait_for_window(&udp_agent, &requests, SETUP_WINDOW);

        let uses_udp = count >= over_tcp;
        let registration = UaRegistration::begin(
            &user,
            cluster,
            FIRST_REGISTRAR,
            uses_udp.then_some(&udp_agent),
        )?;
        if uses_udp {
            requests.push(registration.register);
        }

        phones.push(RegisteredUa {
            user,
            registrations: vec![registration],
            called: None,
            reached: false,
        });
    }

    let responses: Vec<ClientTransaction> = phones
        .iter()
        .map(|phone| phone.registrations[0].await_response())
        .collect();
    let batch = summarise(
        "REGISTER to a node, with digest authentication",
        responses.iter(),
    );

    let text = format!(
        "{total}, {over_tcp} of them over TCP; {} have registered with {} in {}",
        batch.succeeded,
        cluster.node(FIRST_REGISTRAR).name(),
        ms(start.elapsed())
    );
    printer.print("phones", &text);

    if batch.succeeded == 0 {
        return Err(ToolError("no phone has registered".into()));
    }
    Ok((phones, batch))
}

/// Kills the node that the phones registered with, and returns the time of the kill.
fn kill(
    cluster: &mut Cluster,
    tcp_phones: &[RegisteredUa],
    printer: &Printer,
) -> Result<Instant, ToolError> {
    let node = cluster.node_mut(FIRST_REGISTRAR);
    let killed = node.kill()?;

    let has_lost = |phone: &&RegisteredUa| phone.latest_ua().wait(TIMEOUT, Agent::lost).is_some();
    let text = format!(
        "SIGKILL to {}, pid {}; {} TCP connections are lost",
        node.name(),
        node.pid(),
        tcp_phones.iter().filter(has_lost).count()
    );
    printer.print("kill", &text);
    Ok(killed)
}

/// Calls every phone via the surviving nodes. Those over UDP answer, and the other calls wait.
fn call(
    cluster: &Cluster,
    caller: &Phone,
    phones: &mut [RegisteredUa],
    killed: Instant,
    printer: &Printer,
) -> BatchResult {
    let total = phones.len();
    let over_tcp = tcp_count(total);
    let live_nodes = cluster.running();

    let mut requests: Vec<TransactionNo> = Vec::new();
    for (count, phone) in phones.iter_mut().enumerate() {
        // The calls to phones over TCP stay pending, so they do not count as outstanding requests.
        let outstanding = requests.get(over_tcp..).unwrap_or_default();
        wait_for_window(caller, outstanding, SETUP_WINDOW);
        printer.progress(&format!("call {} of {total}", count + 1));
        let node = live_nodes[count % live_nodes.len()];
        let to = cluster.node(node).sip();
        let (call, invite) = caller.invite_uri(&phone.uri(), to, AckRule::Same);
        phone.called = Some(PlacedCall {
            call,
            invite,
            bye: None,
            node,
        });
        requests.push(invite);
    }

    let (tcp_invites, udp_invites) = requests.split_at(over_tcp);
    let answered = wait_for_batch(
        "INVITE to another node, for phones over UDP",
        caller,
        udp_invites,
    );

    let mut text = String::from("every phone is called through the other nodes");
    if let Some(first) = steps::first_response_at(caller, udp_invites) {
        let since_kill = ms((caller.epoch() + first).saturating_duration_since(killed));
        text += &format!(
            "; {} answer, the first {since_kill} after the kill",
            answered.succeeded
        );
    }
    printer.print("call", &text);

    // A 100 Trying shows that the node has accepted the call.
    let is_waiting =
        |invite: &ClientTransaction| invite.outcome.is_none() && !invite.provisional.is_empty();
    let _ = caller.wait(TIMEOUT, |agent| {
        tcp_invites
            .iter()
            .map(|invite| agent.exchange(*invite))
            .all(|invite| invite.outcome.is_some() || is_waiting(invite))
            .then_some(())
    });
    let count = caller.look(|agent| {
        tcp_invites
            .iter()
            .filter(|invite| is_waiting(agent.exchange(**invite)))
            .count()
    });
    let text = format!("{count} calls wait for phones that have lost their connection");
    printer.print("", &text);

    answered
}

/// The results for the phones over TCP that register again.
struct Reconnection {
    reregistered: BatchResult,
    /// The waiting calls, timed from the REGISTER until they ring.
    rings: BatchResult,
}

/// Registers the disconnected phones with other nodes, so that their waiting calls ring.
fn reconnect(
    cluster: &Cluster,
    caller: &Phone,
    phones: &mut [RegisteredUa],
    printer: &Printer,
) -> Result<Reconnection, ToolError> {
    let live_nodes = cluster.running();
    for (count, phone) in phones.iter_mut().enumerate() {
        // Use a different node from the caller's.
        let node = live_nodes[(count + 1) % live_nodes.len()];
        let registration = UaRegistration::begin(&phone.user, cluster, node, None)?;
        phone.registrations.push(registration);
    }

    let responses: Vec<ClientTransaction> = phones
        .iter()
        .map(|phone| phone.registrations[1].await_response())
        .collect();
    let reregistered = summarise("REGISTER to another node, over TCP", responses.iter());

    let invites: Vec<TransactionNo> = phones
        .iter()
        .filter_map(|phone| phone.called.as_ref())
        .map(|called| called.invite)
        .collect();
    let answered = wait_for_batch(
        "from that REGISTER until the waiting call rings",
        caller,
        &invites,
    );

    let until = Instant::now() + TIMEOUT;
    let rings = phones
        .iter()
        .zip(&responses)
        .filter_map(|(phone, register)| {
            let (at, _) = phone.answered_call(until, |_| true)?.answered?;
            Some(at.saturating_sub(register.sent_at))
        });
    let rings = BatchResult {
        latencies: rings.collect(),
        ..answered
    };

    let text = format!(
        "{} phones register with other nodes; {} waiting calls ring and are answered",
        reregistered.succeeded, rings.succeeded
    );
    printer.print("reconnect", &text);
    Ok(Reconnection {
        reregistered,
        rings,
    })
}

/// Ends all calls from the caller's side and checks that each callee receives the BYE.
fn hang_up(
    cluster: &Cluster,
    caller: &Phone,
    phones: &mut [RegisteredUa],
    printer: &Printer,
) -> BatchResult {
    let mut byes = Vec::new();
    for called in phones.iter_mut().filter_map(|phone| phone.called.as_mut()) {
        if caller.call(called.call).was_answered() {
            wait_for_window(caller, &byes, DIALOG_WINDOW);
            printer.progress(&format!("BYE {}", byes.len() + 1));
            let to = cluster.node(called.node).sip();
            let bye = caller.request(called.call, Method::Bye, to);
            called.bye = Some(bye);
            byes.push(bye);
        }
    }

    let answered = wait_for_batch(
        "BYE to the same node, until the phone receives it",
        caller,
        &byes,
    );

    let until = Instant::now() + TIMEOUT;
    let mut times = Vec::new();
    for phone in phones {
        let Some(bye) = phone.called.as_ref().and_then(|called| called.bye) else {
            continue;
        };

        let has_ended = |call: &Call| call.state == CallState::Ended(End::Remote);
        let received = phone
            .answered_call(until, has_ended)
            .and_then(|call| Some(call.incoming_with(&Method::Bye).next()?.at));

        let bye = caller.exchange(bye);
        if let Some(received) = received
            && bye.status() == Some(200)
        {
            let sent_at = caller.epoch() + bye.sent_at;
            let received_at = phone.latest_ua().epoch() + received;
            times.push(received_at.saturating_duration_since(sent_at));
            phone.reached = true;
        }
    }

    BatchResult {
        succeeded: times.len(),
        latencies: times.into_iter().collect(),
        ..answered
    }
}

/// Prints the result. Returns true if every phone was reached.
fn print_result(caller: &Phone, phones: &[RegisteredUa], printer: &Printer) -> bool {
    let is_registered =
        |phone: &&RegisteredUa| phone.registrations[0].await_response().status() == Some(200);
    let (registered, unregistered): (Vec<_>, Vec<_>) = phones.iter().partition(is_registered);
    let reached = registered.iter().filter(|phone| phone.reached).count();
    let unreached = phones.iter().filter(|phone| !phone.reached);
    let statuses = count_names(unreached.map(|phone| {
        let called = phone.called.as_ref();
        let status = called.and_then(|called| caller.exchange(called.invite).status());
        status.map_or_else(|| "no response".into(), |status| status.to_string())
    }));

    if !statuses.is_empty() {
        let text = format!("calls to the remaining phones got {}", list(&statuses));
        printer.print("", &text);
    }

    let mut text = format!(
        "{reached} of {} registered phones reached",
        registered.len()
    );
    if !unregistered.is_empty() {
        text.push_str(&format!("; {} could not register", unregistered.len()));
    }
    printer.print("result", &text);
    reached == phones.len()
}
