//! `demo --balancer`: the failover scenario of JAIN SIP HA, with a caller, a load balancer and two
//! nodes. The call's owner is killed at the ACK, and the other node answers the BYE.
//!
//! The balancer is an edge node.

use std::time::{Duration, Instant};

use callring_proto::sip::Method;

use crate::tools::ToolError;
use crate::tools::cluster::Cluster;
use crate::tools::output::Printer;
use crate::tools::percentiles::ms;
use crate::tools::phone::{AckRule, Phone, TransactionNo};

/// The addresses of the balancer and the two nodes, as in the JAIN SIP HA sample of 2010.
const BALANCER: &str = "udp://127.0.0.1:5050";
const NODES: [&str; 2] = ["udp://127.0.0.1:5070", "udp://127.0.0.1:5080"];
/// How long a request may take before it counts as failed.
const TIMEOUT: Duration = Duration::from_secs(35);

/// Runs the scenario. Returns true if the call survived.
pub(super) fn run(mut cluster: Cluster, printer: &Printer) -> Result<bool, ToolError> {
    let start = Instant::now();
    for sip in NODES {
        cluster.listen(vec![sip.into()]);
        cluster.add()?;
    }
    cluster.role("edge");
    cluster.listen(vec![BALANCER.into()]);
    let edge = cluster.add()?;
    // Wait until the cluster has formed.
    cluster.await_membership()?;

    let balancer = cluster.node(edge).sip();
    let took = ms(start.elapsed());
    let first = cluster.node(0).sip().port();
    let second = cluster.node(1).sip().port();
    let text = format!(
        "n1 on port {first}, n2 on {second}, the balancer (an edge node) on {}; ready in {took}",
        balancer.port()
    );
    printer.print("nodes", &text);

    let phone = Phone::bind(([127, 0, 0, 1], 0).into())?;
    let (call, invite) = phone.invite(balancer, AckRule::Wait);
    let response = final_status(&phone, invite, "INVITE")?;

    let calls = cluster.calls(edge, 1)?;
    let listed = calls
        .first()
        .ok_or(ToolError("the cluster lists no call".into()))?;
    let owner = cluster
        .by_name(&listed.owner)
        .ok_or(ToolError("the call's owner is not one of the nodes".into()))?;
    let text = format!(
        "INVITE to the balancer gets {response}; {} owns the call, and replicated it to {} first",
        listed.owner,
        listed.replicas.join(",")
    );
    printer.print("call", &text);

    phone.ack(call, balancer);
    let killed = cluster.node_mut(owner).kill()?;
    let pid = cluster.node(owner).pid();
    printer.print(
        "kill",
        &format!("SIGKILL to {}, pid {pid}, on the ACK", listed.owner),
    );

    let bye = phone.request(call, Method::Bye, balancer);
    let status = final_status(&phone, bye, "BYE")?;
    let took = ms(killed.elapsed());
    let successor = cluster
        .call(edge, &listed.key)
        .map_or_else(|_| "an unknown node".into(), |response| response.call.owner);
    let text = format!("BYE to the balancer gets {status} from {successor}, {took} after the kill");
    printer.print("hang up", &text);

    let survived = status == 200 && successor != listed.owner;
    let result = if survived {
        "the call survived the failure of its node"
    } else {
        "the call was lost"
    };
    printer.print("result", result);
    Ok(survived)
}

/// Waits for a request's final response and returns its status.
fn final_status(phone: &Phone, request: TransactionNo, method: &str) -> Result<u16, ToolError> {
    let response = phone.wait_final(request, TIMEOUT);
    let response =
        response.ok_or_else(|| ToolError(format!("no final response to the {method}")))?;
    Ok(response.status)
}
