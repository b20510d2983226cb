//! The local cluster in which `callring rehearse` kills components during calls: three nodes, two
//! rtpengines and the IVR application, each as a child process.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use super::menu;
use super::rehearsal::{KilledProcess, Rehearsal, RehearsalTarget, Victim};
use crate::tools::ToolError;
use crate::tools::cluster::Cluster;
use crate::tools::output::Printer;
use crate::tools::percentiles::ms;
use crate::tools::process::{NodeProcess, Server};
use crate::tools::rtp_ua::CALL;
use crate::tools::rtpengine::{Engine, free_address};

/// How long the application stays down. A DTMF event is due for delivery during that time.
const APP_DOWNTIME: Duration = Duration::from_millis(400);

pub(super) struct LocalCluster {
    engines: [Engine; 2],
    menu: Server,
    menu_address: SocketAddr,
    /// The number of digits that each caller has sent.
    digits: usize,
    cluster: Cluster,
}

impl LocalCluster {
    pub(super) fn start(mut cluster: Cluster, printer: &Printer) -> Result<Self, ToolError> {
        let start = Instant::now();
        printer.progress("starting engines, application and nodes");

        let engines = [Engine::start(&cluster)?, Engine::start(&cluster)?];
        let menu_address = free_address(9_000)?;
        let menu = start_menu(&cluster, menu_address)?;

        let app = menu::install(cluster.dir(), menu_address)?;
        // This sets the configuration of the nodes that are started next.
        cluster.serve(app + &engines[0].table() + &engines[1].table());

        for _ in 0..3 {
            cluster.add()?;
        }
        // Wait until the cluster has formed.
        cluster.await_membership()?;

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
            menu_address,
            digits: 0,
            cluster,
        })
    }

    pub(super) fn nodes(&self) -> Vec<SocketAddr> {
        self.cluster.nodes().iter().map(NodeProcess::sip).collect()
    }

    /// Returns the index of the node that owns the first call.
    fn owner(&self, rehearsal: &Rehearsal<'_>) -> Result<usize, ToolError> {
        let id = rehearsal.callers[0].phone().call(CALL).call_id;

        self.cluster
            .find_in_calls(1_000, |call| (call.call_id == id).then_some(call))?
            .and_then(|call| self.cluster.by_name(&call.owner))
            .ok_or_else(|| ToolError("the cluster does not list the call".into()))
    }
}

/// Returns the process of the engine that the first caller sends to.
pub(crate) fn engine_of<'a>(
    engines: &'a [Engine],
    rehearsal: &Rehearsal<'_>,
) -> Result<&'a Server, ToolError> {
    let host = rehearsal.callers[0].engine().map(|address| address.ip());
    engines
        .iter()
        .find(|engine| Some(engine.address.ip()) == host)
        .map(|engine| &engine.process)
        .ok_or_else(|| ToolError("the call has no media engine".into()))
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
    ) -> Result<Option<Instant>, ToolError> {
        let killed = match victim {
            Victim::Application => KilledProcess::server(&self.menu, "the application"),
            Victim::Node => {
                let owner = self.owner(rehearsal)?;
                KilledProcess::node(self.cluster.node_mut(owner), "the owner of call 1")?
            }
            Victim::Engine => {
                let engine = engine_of(&self.engines, rehearsal)?;
                KilledProcess::server(engine, "the media engine of call 1")
            }
        };
        killed.print(rehearsal.printer);

        // Wait for audio from the new media server, because DTMF sent to the dead one would be
        // lost.
        if victim == Victim::Engine
            && rehearsal
                .wait_for_audio(self.expected_tone())
                .contains(&false)
        {
            return Ok(Some(killed.at));
        }

        self.digits += 1;
        rehearsal.send_dtmf(char::from(b'0' + self.digits as u8));

        if victim == Victim::Application {
            std::thread::sleep(APP_DOWNTIME);
            self.menu = start_menu(&self.cluster, self.menu_address)?;
            let pid = self.menu.pid();
            let after = ms(killed.at.elapsed());
            rehearsal.printer.print(
                "",
                &format!("restarted as pid {pid}, {after} after the kill"),
            );
        }

        Ok(Some(killed.at))
    }

    fn expected_tone(&self) -> Option<u32> {
        Some(menu::tone(self.digits))
    }
}
