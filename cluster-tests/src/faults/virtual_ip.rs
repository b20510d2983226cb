//! `callring vip` on each node's host, which moves the virtual IP with a real keepalived.

use std::process::Command;

use rustix::process::Signal;

use crate::binary;
use crate::program::{Program, signal};
use crate::test_cluster::TestCluster;
use crate::util::{TIMEOUT, eventually};

/// keepalived logs this whenever it takes the address.
const TAKES_ADDRESS: &str = "Entering MASTER STATE";

/// The processes of `callring vip`, if there are any.
#[derive(Debug, Default)]
pub(super) struct VipServices(Vec<Program>);

impl VipServices {
    /// Starts one on each node's host, and waits until one holds the address and the others could
    /// take it. This needs root.
    pub(super) fn start(cluster: &TestCluster) -> Self {
        let start = |at: usize| {
            let mut command = Command::new(binary::callring());
            command.args(["vip", "--config"]);
            command.arg(cluster.config_file(at));

            let mut command = cluster.network().switch().host(at).wrap(&command);
            let log = cluster.dir().join(format!("{}-vip.log", cluster.name(at)));
            Program::start(&mut command, log)
        };
        let services = Self(cluster.running().into_iter().map(start).collect());

        let is_ready = |program: &Program| program.count("Entering BACKUP STATE") > 0;
        let has_holder = eventually(TIMEOUT, || {
            services.acquisitions() > 0 && services.0.iter().all(is_ready)
        });
        assert!(
            has_holder,
            "no host has the virtual IP:\n{}",
            services.0[0].output()
        );
        services
    }

    /// Returns how often a host has taken the address.
    pub(super) fn acquisitions(&self) -> usize {
        let counts = self.0.iter().map(|program| program.count(TAKES_ADDRESS));
        counts.sum()
    }

    /// Returns the output of each process that has exited.
    pub(super) fn exits(&mut self) -> Vec<String> {
        let describe = |program: &mut Program| {
            let status = program.child.try_wait().expect("a child process")?;
            let output = program.output();
            Some(format!("`callring vip` ended with {status}:\n{output}"))
        };
        self.0.iter_mut().filter_map(describe).collect()
    }
}

impl Drop for VipServices {
    /// Lets the processes remove their files in /run, which a kill would leave behind.
    fn drop(&mut self) {
        let is_running = |program: &mut Program| matches!(program.child.try_wait(), Ok(None));
        for program in &mut self.0 {
            if is_running(program) {
                signal(program.child.id(), Signal::TERM).expect("the process is a child");
            }
        }
        // A process that remains is killed when it is dropped.
        let _ = eventually(TIMEOUT, || !self.0.iter_mut().any(is_running));
    }
}
