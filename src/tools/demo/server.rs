//! `demo --server`: kills the SIP server behind a cluster, and checks that its callers continue at
//! the other server. The two servers are standalone nodes that answer calls.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use callring_proto::sip::Method;

use crate::admin::Client;
use crate::admin::api::StatusResponse;
use crate::tools::ToolError;
use crate::tools::cluster::Cluster;
use crate::tools::output::Printer;
use crate::tools::percentiles::ms;
use crate::tools::phone::{AckRule, CallNo, Phone, TransactionNo};
use crate::tools::process::Server;
use crate::tools::rtpengine::free_address;

const CALLS: usize = 20;
const TIMEOUT: Duration = Duration::from_secs(40);

/// Starts a server. Its address serves SIP over UDP, and the admin API over TCP.
fn start_server(cluster: &Cluster, name: &str) -> Result<(Server, SocketAddr), ToolError> {
    let address = free_address(5_090)?;
    let config = cluster.dir().join(format!("{name}.toml"));
    let text = format!(
        "[node]\nname = \"{name}\"\nshards = 1\n[admin]\nlisten = \"{address}\"\n\
         [[sip.listener]]\nlisten = \"udp://{address}\"\n"
    );
    std::fs::write(&config, text)?;

    let mut command = Command::new(cluster.program());
    command.env_clear().args(["node", "--config"]).arg(config);
    Ok((cluster.beside(command, address)?, address))
}

/// Waits until a server has `count` calls, and returns whether it has.
fn wait_for_calls(server: SocketAddr, count: usize) -> Result<bool, ToolError> {
    let client = Client::new(&format!("http://{server}"))?;
    let start = Instant::now();

    while start.elapsed() < TIMEOUT {
        let status = client.get::<StatusResponse>("/v1/status");
        if status.is_ok_and(|response| response.status.calls_owned == count as u64) {
            return Ok(true);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(false)
}

/// Runs the scenario. Returns true if every call survived.
pub(super) fn run(mut cluster: Cluster, printer: &Printer) -> Result<bool, ToolError> {
    let (server_a, a) = start_server(&cluster, "a")?;
    let (_server_b, b) = start_server(&cluster, "b")?;

    // This sets the configuration of the nodes that are started next.
    cluster.serve(format!(
        "[app]\nkind = \"b2bua\"\n\
         [[peer]]\nname = \"phones\"\nsources = [\"127.0.0.1\"]\n\
         [[peer]]\nname = \"farm\"\nsources = [\"{}\", \"{}\"]\naddress = [\"{a}\", \"{b}\"]\n\
         options_interval_s = 1\n\
         [[route]]\nto = [\"sip:ivr@{a}\", \"sip:ivr@{b}\"]\non_lost = \"redial\"\n",
        a.ip(),
        b.ip()
    ));
    for _ in 0..3 {
        cluster.add()?;
    }
    // Wait until the cluster has formed.
    cluster.await_membership()?;

    printer.print(
        "cluster",
        &format!("3 nodes in front of server A at {a} and B at {b}"),
    );

    let phone = Phone::bind(([127, 0, 0, 1], 0).into())?;
    let node = cluster.node(0).sip();
    let succeeds = |request: TransactionNo| {
        let response = phone.wait_final(request, TIMEOUT);
        response.is_some_and(|response| response.status == 200)
    };

    let mut calls: Vec<CallNo> = Vec::new();
    for _ in 0..CALLS {
        let (call, invite) = phone.invite(node, AckRule::Same);
        if succeeds(invite) {
            calls.push(call);
        }
    }
    if !wait_for_calls(a, CALLS)? {
        return Err(ToolError("not all calls have reached server A".into()));
    }
    printer.print("calls", &format!("{CALLS} callers are connected to A"));

    let killed = server_a.kill();
    printer.print("kill", &format!("SIGKILL to A, pid {}", server_a.pid()));
    let have_moved = wait_for_calls(b, CALLS)?;
    if have_moved {
        let took = ms(killed.elapsed());
        printer.print(
            "redial",
            &format!("all are connected to B, {took} after the kill"),
        );
    }

    let ended = calls
        .iter()
        .filter(|call| succeeds(phone.request(**call, Method::Bye, node)))
        .count();
    printer.print("hang up", &format!("{ended} of {CALLS} BYEs get 200"));

    let survived = have_moved && ended == CALLS && wait_for_calls(b, 0)?;
    let result = if survived {
        "every call survived the failure of its server"
    } else {
        "calls were lost"
    };
    printer.print("result", result);
    Ok(survived)
}
