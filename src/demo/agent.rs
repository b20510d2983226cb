//! `demo --agent`: a caller sends a tone to an echo bot, while the bot, the node with the WebSocket
//! and the media engine are killed in turn.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Instant;

use super::cluster::Cluster;
use super::local_cluster::engine_of;
use super::output::Printer;
use super::process::{NodeProcess, Server};
use super::rehearsal::{self, Rehearsal, RehearsalTarget, Script, Victim};
use super::rtpengine::{Engine, free_address};
use super::tones::NOTES;
use super::{DemoError, steps};

struct AgentCluster {
    engines: [Engine; 2],
    first_bot: Server,
    cluster: Cluster,
}

fn start_bot(cluster: &Cluster) -> Result<(Server, SocketAddr), DemoError> {
    let (at, mut command) = (free_address(8_765)?, Command::new(cluster.program()));
    command.args(["demo", "--echo-bot", &at.to_string()]);
    Ok((cluster.beside(command, at)?, at))
}

/// Runs the scenario. Returns true if the echo returned after each kill.
pub(super) fn run(mut cluster: Cluster, printer: &Printer) -> Result<bool, DemoError> {
    let engines = [Engine::start(&cluster)?, Engine::start(&cluster)?];
    let ((first_bot, a), (_second_bot, b)) = (start_bot(&cluster)?, start_bot(&cluster)?);
    let app =
        format!("[app]\nkind = \"agent\"\n[app.agent]\nstream = [\"ws://{a}/\", \"ws://{b}/\"]\n");
    cluster.serve(app + &engines[0].table() + &engines[1].table());
    for _ in 0..3 {
        cluster.add()?;
    }
    cluster.meet()?;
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

impl RehearsalTarget for AgentCluster {
    fn kill(
        &mut self,
        victim: Victim,
        rehearsal: &Rehearsal<'_>,
    ) -> Result<Option<Instant>, DemoError> {
        let (what, pid, killed) = match victim {
            Victim::Application => (
                "the bot".into(),
                self.first_bot.pid(),
                self.first_bot.kill(),
            ),
            Victim::Node => {
                // Retry, because a list omits the streams of members that respond slowly.
                let calls = (0..9).flat_map(|at| self.cluster.calls(at % 3, 1).unwrap_or_default());
                let host = calls
                    .flat_map(|call| call.streams)
                    .find_map(|one| self.cluster.by_name(&one.member));
                let host = host.ok_or_else(|| DemoError("the cluster lists no stream".into()))?;
                let node = self.cluster.node_mut(host);
                (
                    format!("{}, which has the WebSocket", node.name()),
                    node.pid(),
                    node.kill()?,
                )
            }
            Victim::Engine => {
                let engine = engine_of(&self.engines, rehearsal)?;
                ("the media engine".into(), engine.pid(), engine.kill())
            }
        };
        rehearsal
            .printer
            .print("kill", &format!("SIGKILL to {what}, pid {pid}"));
        Ok(Some(killed))
    }

    fn note(&self) -> Option<u32> {
        Some(self.voice())
    }

    fn voice(&self) -> u32 {
        NOTES[0]
    }
}
