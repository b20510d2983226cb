//! The main loop of `callring vip`, which applies each report of the node.

use std::collections::BTreeSet;
use std::time::Instant;

use callring_runtime::connections::is_unassigned;
use futures_util::FutureExt as _;
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::interval;
use tracing::{info, warn};

use super::conflict::ConflictMonitor;
use super::host::{self, Interface};
use super::keepalived::{self, Instance, Keepalived};
use super::nftables;
use super::node_connection::{NoReport, NodeConnection};
use super::on_acquire::{OnAcquire, Situation};
use super::peers::Peers;
use super::priority::{HostState, Ineligible, PriorityPolicy};
use super::protocol::{Candidate, Report};
use crate::config::Config;
use crate::service_manager;

/// Manages the virtual IP of `config` until SIGTERM or SIGINT, and then releases it.
pub(crate) async fn run(config: &Config) -> Result<(), String> {
    let listen =
        |kind| signal(kind).map_err(|error| format!("cannot install signal handlers: {error}"));
    let mut terminate = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut hangup = listen(SignalKind::hangup())?;

    let mut supervisor = Supervisor::start(config)?;
    let Instance {
        virtual_ip,
        interface,
        ..
    } = supervisor.keepalived.instance();
    let address = virtual_ip.address;
    // A network that moves addresses through an API responds to every ARP request itself.
    let _monitor = virtual_ip
        .on_acquire
        .is_none()
        .then(|| ConflictMonitor::start(address, interface.name.clone()));
    let key = config.cluster.as_ref();
    let key = key.map(|cluster| cluster.pki.join(format!("{}.key", config.name)));
    let mut node = NodeConnection::new(address, key);
    service_manager::notify(&[NotifyState::Ready]);
    let mut watchdog = sd_notify::watchdog_enabled().map(|timeout| interval(timeout / 2));

    loop {
        let report = tokio::select! {
            report = node.next_report(supervisor.candidate()) => report,
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
        };
        supervisor.apply(report.as_ref(), Instant::now())?;

        // A reload of the firewall may have flushed the rule.
        if hangup.recv().now_or_never().is_some() && !supervisor.tcp_ports.is_empty() {
            supervisor.reload_rule();
        }
        if let Some(ticks) = &mut watchdog
            && ticks.tick().now_or_never().is_some()
        {
            service_manager::notify(&[NotifyState::Watchdog]);
        }
    }

    info!(%address, "stopping, and releasing the virtual IP if this host holds it");
    supervisor.stop()
}

struct Supervisor {
    keepalived: Keepalived,
    policy: PriorityPolicy,
    peers: Peers,
    on_acquire: Option<OnAcquire>,
    /// The ports of the nftables rule.
    tcp_ports: BTreeSet<u16>,
    ineligible: Option<Ineligible>,
    is_holder: bool,
}

impl Supervisor {
    fn start(config: &Config) -> Result<Self, String> {
        let virtual_ip = config.virtual_ip.clone().ok_or(
            "the configuration has no virtual IP; add the table [virtual_ip] with `address`, as \
             docs/topology.md shows",
        )?;
        let address = virtual_ip.address;
        let tcp_ports = nftables::tcp_ports(&config.sip, address);
        host::check_privileges()?;
        keepalived::check_installed()?;
        if !tcp_ports.is_empty() {
            nftables::check_installed()?;
        }
        let interface = Interface::find(&virtual_ip)?;

        info!(%address, interface = interface.name, "managing the virtual IP");
        let on_acquire = virtual_ip.on_acquire.clone().map(OnAcquire::new);
        let keepalived = Keepalived::start(Instance {
            virtual_ip,
            interface,
            cluster: String::new(),
            peers: BTreeSet::new(),
            repeats_announcements: true,
        })?;
        if !tcp_ports.is_empty() {
            nftables::load(address, &tcp_ports)?;
        }

        Ok(Self {
            keepalived,
            policy: PriorityPolicy::default(),
            peers: Peers::default(),
            on_acquire,
            tcp_ports,
            ineligible: Some(Ineligible::Starting),
            is_holder: false,
        })
    }

    const fn candidate(&self) -> Candidate {
        Candidate {
            vrrp_address: self.keepalived.instance().interface.vrrp_address,
            is_eligible: self.ineligible.is_none(),
        }
    }

    fn apply(&mut self, report: Result<&Report, &NoReport>, now: Instant) -> Result<(), String> {
        let instance = self.keepalived.instance();
        let host = HostState {
            vrrp_address: instance.interface.vrrp_address,
            is_holder: !is_unassigned(instance.virtual_ip.address),
            has_on_acquire: self.on_acquire.is_some(),
            received_packets: instance.interface.received_packets(),
        };

        let decision = self.policy.decide(report, host, now);
        self.keepalived
            .set_priority(decision.as_ref().ok().copied())?;
        self.log_changes(decision.err(), host);
        self.keepalived.restart_if_exited()?;

        if let Some(on_acquire) = &mut self.on_acquire {
            let situation = Situation {
                is_holder: host.is_holder && self.ineligible.is_none(),
                is_member_missing: report.is_ok_and(|report| report.is_member_missing),
            };
            on_acquire.poll(situation, now);
        }

        match report {
            Ok(report) => self.configure(report, now),
            Err(_) => Ok(()),
        }
    }

    /// Makes keepalived and the nftables rule follow the node's members and listeners.
    fn configure(&mut self, report: &Report, now: Instant) -> Result<(), String> {
        if report.tcp_ports != self.tcp_ports {
            self.tcp_ports.clone_from(&report.tcp_ports);
            self.reload_rule();
        }

        let current = self.keepalived.instance();
        let own = current.interface.vrrp_address;
        self.keepalived.configure(Instance {
            cluster: report.cluster.clone(),
            peers: self.peers.update(report, own, now),
            repeats_announcements: self.policy.should_announce(now),
            ..current.clone()
        })
    }

    /// Loads the nftables rule. A failure only delays reconnections, so the address stays.
    fn reload_rule(&self) {
        let address = self.keepalived.instance().virtual_ip.address;
        if let Err(reason) = nftables::load(address, &self.tcp_ports) {
            warn!(
                why = reason,
                "phones on TCP or TLS may reconnect late after a failure of the node"
            );
        }
    }

    fn log_changes(&mut self, ineligible: Option<Ineligible>, host: HostState) {
        if ineligible != self.ineligible {
            match &ineligible {
                None => info!("this host may hold the virtual IP"),
                Some(why) if host.is_holder => warn!(%why, "releasing the virtual IP"),
                Some(why) => info!(%why, "this host may not hold the virtual IP"),
            }
            self.ineligible = ineligible;
        }

        if host.is_holder != self.is_holder {
            match host.is_holder {
                true => info!("this host holds the virtual IP"),
                false => info!("this host no longer holds the virtual IP"),
            }
            self.is_holder = host.is_holder;
        }
    }

    fn stop(self) -> Result<(), String> {
        let address = self.keepalived.instance().virtual_ip.address;
        drop(self.on_acquire);
        // The lock outlasts the removal of the rule, which could otherwise hit a successor's rule.
        let _locked_dir = self.keepalived.stop();

        if self.tcp_ports.is_empty() {
            return Ok(());
        }
        nftables::load(address, &BTreeSet::new())
    }
}
