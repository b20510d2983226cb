//! A local cluster for a rehearsal: three nodes, two rtpengines and the IVR application, each as a
//! child process.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use super::cluster::Cluster;
use super::output::Printer;
use super::percentiles::ms;
use super::process::{NodeProcess, Server};
use super::rehearsal::{CALL, Rehearsal, RehearsalTarget, Victim};
use super::rtpengine::{Engine, free_address};
use super::{DemoError, menu};

/// How long the application stays down. A DTMF event is due for delivery during that time.
const APP_DOWNTIME: Duration = Duration::from_millis(400);

pub(super) struct LocalCluster {
    engines: [Engine; 2],
    menu: (Server, SocketAddr),
    /// The number of digits that each caller has sent.
    digits: usize,
    cluster: Cluster,
}

impl LocalCluster {
    pub(super) fn start(mut cluster: Cluster, printer: &Printer) -> Result<Self, DemoError> {
        let start = Instant::now();
        printer.progress("starting engines, application and nodes");
        let engines = [Engine::start(&cluster)?, Engine::start(&cluster)?];
        let at = free_address(9_000)?;
        let menu = (start_menu(&cluster, at)?, at);
        cluster
            .serve(menu::install(cluster.dir(), at)? + &engines[0].table() + &engines[1].table());
        for _ in 0..3 {
            cluster.add()?;
        }
        cluster.meet()?;
        let took = ms(start.elapsed());
        printer.print(
            "cluster",
            &format!("3 nodes, 2 rtpengines and an application, one process each; ready in {took}"),
        );
        printer.print(
            "",
            "the application is a stateless IVR menu: each DTMF digit raises the tone one step",
        );
        Ok(Self {
            engines,
            menu,
            digits: 0,
            cluster,
        })
    }

    pub(super) fn nodes(&self) -> Vec<SocketAddr> {
        self.cluster.nodes().iter().map(NodeProcess::sip).collect()
    }

    fn owner(&self, rehearsal: &Rehearsal<'_>) -> Result<usize, DemoError> {
        let id = rehearsal.callers[0].phone().call(CALL).call_id;
        // Retry, because a list omits the calls of members that respond slowly.
        let mut lists = (0..9).flat_map(|at| self.cluster.calls(at % 3, 1_000).unwrap_or_default());
        let owner = lists
            .find(|line| line.call_id == id)
            .and_then(|line| self.cluster.by_name(&line.owner));
        owner.ok_or_else(|| DemoError("the cluster does not list the call".into()))
    }
}

/// Returns the process of the engine that the first caller sends to.
pub(super) fn engine_of<'a>(
    engines: &'a [Engine],
    rehearsal: &Rehearsal<'_>,
) -> Result<&'a Server, DemoError> {
    let host = rehearsal.callers[0].engine().map(|at| at.ip());
    let engine = engines.iter().find(|one| Some(one.address.ip()) == host);
    engine
        .map(|one| &one.process)
        .ok_or_else(|| DemoError("the call has no media engine".into()))
}

fn start_menu(cluster: &Cluster, at: SocketAddr) -> std::io::Result<Server> {
    let mut command = Command::new(cluster.program());
    command.args(["demo", "--menu", &at.to_string()]);
    cluster.beside(command, at)
}

impl RehearsalTarget for LocalCluster {
    fn kill(
        &mut self,
        victim: Victim,
        rehearsal: &Rehearsal<'_>,
    ) -> Result<Option<Instant>, DemoError> {
        let (what, pid, killed) = match victim {
            Victim::Application => (
                "the application".to_owned(),
                self.menu.0.pid(),
                self.menu.0.kill(),
            ),
            Victim::Node => {
                let owner = self.owner(rehearsal)?;
                let node = self.cluster.node_mut(owner);
                (
                    format!("{}, the owner of call 1", node.name()),
                    node.pid(),
                    node.kill()?,
                )
            }
            Victim::Engine => {
                let engine = engine_of(&self.engines, rehearsal)?;
                (
                    "the media engine of call 1".to_owned(),
                    engine.pid(),
                    engine.kill(),
                )
            }
        };
        rehearsal
            .printer
            .print("kill", &format!("SIGKILL to {what}, pid {pid}"));
        // Wait for audio from the new media server, because DTMF sent to the dead one would be
        // lost.
        if victim == Victim::Engine && rehearsal.wait_for_audio(self.note()).contains(&false) {
            return Ok(Some(killed));
        }
        self.digits += 1;
        rehearsal.send_dtmf(char::from(b'0' + self.digits as u8));
        if victim == Victim::Application {
            std::thread::sleep(APP_DOWNTIME);
            self.menu.0 = start_menu(&self.cluster, self.menu.1)?;
            let (pid, after) = (self.menu.0.pid(), ms(killed.elapsed()));
            rehearsal.printer.print(
                "",
                &format!("restarted as pid {pid}, {after} after the kill"),
            );
        }
        Ok(Some(killed))
    }

    fn note(&self) -> Option<u32> {
        Some(menu::tone(self.digits))
    }
}
