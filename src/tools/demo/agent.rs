//! `demo --agent`: a caller sends a tone to an echo bot, while the bot, the node with the WebSocket
//! and the media engine are killed in turn.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Instant;

use super::steps;
use crate::admin::api::Call as ListedCall;
use crate::tools::ToolError;
use crate::tools::cluster::Cluster;
use crate::tools::output::Printer;
use crate::tools::process::{NodeProcess, Server};
use crate::tools::rehearse::local_cluster::engine_of;
use crate::tools::rehearse::rehearsal::{
    self, KilledProcess, Rehearsal, RehearsalTarget, Script, Victim,
};
use crate::tools::rtpengine::{Engine, free_address};
use crate::tools::tones::NOTES;

struct AgentCluster {
    engines: [Engine; 2],
    first_bot: Server,
    cluster: Cluster,
}

fn start_bot(cluster: &Cluster) -> Result<(Server, SocketAddr), ToolError> {
    let address = free_address(8_765)?;
    let mut command = Command::new(cluster.program());
    command.args(["demo", "--echo-bot", &address.to_string()]);
    Ok((cluster.beside(command, address)?, address))
}

/// Runs the scenario. Returns true if the echo returned after each kill.
pub(super) fn run(mut cluster: Cluster, printer: &Printer) -> Result<bool, ToolError> {
    let engines = [Engine::start(&cluster)?, Engine::start(&cluster)?];
    let (first_bot, first_address) = start_bot(&cluster)?;
    let (_second_bot, second_address) = start_bot(&cluster)?;

    let app = format!(
        "[app]\nkind = \"agent\"\n\
         [app.agent]\nstream = [\"ws://{first_address}/\", \"ws://{second_address}/\"]\n"
    );
    // This sets the configuration of the nodes that are started next.
    cluster.serve(app + &engines[0].table() + &engines[1].table());
    for _ in 0..3 {
        cluster.add()?;
    }
    // Wait until the cluster has formed.
    cluster.await_membership()?;

    printer.print(
        "cluster",
        "3 nodes, 2 rtpengines and 2 bots, one process each",
    );
    printer.print(
        "",
        "the caller sends a tone, and a bot returns it over a WebSocket",
    );

    let via = Vec::from_iter(cluster.nodes().iter().map(NodeProcess::sip));
    let script = Script {
        uri: format!("sip:agent@{}", via[0]),
        via,
        calls: 1,
        timeout: steps::TIMEOUT,
        max_gap: None,
        wav: None,
    };
    rehearsal::run(
        &mut AgentCluster {
            engines,
            first_bot,
            cluster,
        },
        &script,
        printer,
    )
}

impl AgentCluster {
    /// Returns the index of the node that has the WebSocket.
    fn stream_host(&self) -> Result<usize, ToolError> {
        let host = |call: ListedCall| {
            let mut streams = call.streams.iter();
            streams.find_map(|stream| self.cluster.by_name(&stream.member))
        };
        self.cluster
            .find_in_calls(1, host)?
            .ok_or_else(|| ToolError("the cluster lists no stream".into()))
    }
}

impl RehearsalTarget for AgentCluster {
    fn kill(
        &mut self,
        victim: Victim,
        rehearsal: &Rehearsal<'_>,
    ) -> Result<Option<Instant>, ToolError> {
        let killed = match victim {
            Victim::Application => KilledProcess::server(&self.first_bot, "the bot"),
            Victim::Node => {
                let host = self.stream_host()?;
                KilledProcess::node(self.cluster.node_mut(host), "which has the WebSocket")?
            }
            Victim::Engine => {
                KilledProcess::server(engine_of(&self.engines, rehearsal)?, "the media engine")
            }
        };

        killed.print(rehearsal.printer);
        Ok(Some(killed.at))
    }

    fn expected_tone(&self) -> Option<u32> {
        Some(self.sent_tone())
    }

    fn sent_tone(&self) -> u32 {
        NOTES[0]
    }
}
