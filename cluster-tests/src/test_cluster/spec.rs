//! The settings of one node of a test cluster, and the configuration file that they produce.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The settings of one node. The default is a member that runs the `answer` application with two
/// copies of each call.
#[derive(Clone, Debug)]
#[must_use]
pub struct NodeSpec {
    /// `member` or `edge`.
    pub role: &'static str,
    /// Its failure domain.
    pub zone: Option<&'static str>,
    /// Its site.
    pub site: Option<&'static str>,
    /// The URL of its first SIP listener. `None` uses UDP with a new port for each incarnation.
    pub listen: Option<String>,
    /// The address that this listener advertises instead of its own.
    pub advertise: Option<SocketAddr>,
    /// That listener's scope: `node` if the address dies with the node, `cluster` if it survives.
    pub scope: Option<&'static str>,
    /// If true, the node also listens on TCP at the address of its first listener.
    pub tcp: bool,
    /// If true, the node gets no seeds, so it joins only the nodes that contact it.
    pub no_seeds: bool,
    /// The membership preset: `local`, `lan` or `wan`.
    pub membership: &'static str,
    /// The replication factor.
    pub copies: u8,
    /// The `ack` policy: which replicas must acknowledge a state before SIP output is released.
    pub ack: &'static str,
    /// When replication starts: `confirmed` or `early`. `None` leaves it to the application.
    pub when: Option<&'static str>,
    /// Overrides `minority`.
    pub minority: Option<&'static str>,
    /// If true, the node has a store on disk, which its later incarnations load.
    pub disk: bool,
    /// Overrides `silence_ms`.
    pub silence: Option<Duration>,
    /// The configuration from the body of `[app]` onwards.
    pub app: String,
    /// The node binary. `None` uses the one built from these sources.
    pub binary: Option<PathBuf>,
}

/// The addresses that the cluster assigns to one incarnation of a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeAddresses {
    pub(super) sip: SocketAddr,
    pub(super) fabric: SocketAddr,
    /// The port of the admin interface on 127.0.0.1, or 0 if the system chooses it.
    pub(super) admin_port: u16,
    /// The fabric address for the other nodes, if it is known before the start.
    pub(super) advertise: Option<SocketAddr>,
}

impl NodeAddresses {
    /// Returns ports of 127.0.0.1 that the system chooses, except for a given `fabric` address.
    pub(super) fn loopback(fabric: Option<SocketAddr>) -> Self {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        Self {
            sip: any,
            fabric: fabric.unwrap_or(any),
            admin_port: 0,
            advertise: None,
        }
    }
}

impl Default for NodeSpec {
    fn default() -> Self {
        Self {
            role: "member",
            zone: None,
            site: None,
            listen: None,
            advertise: None,
            scope: None,
            tcp: false,
            no_seeds: false,
            membership: "lan",
            copies: 2,
            ack: "one",
            when: None,
            minority: None,
            disk: false,
            silence: None,
            app: "kind = \"answer\"\n".into(),
            binary: None,
        }
    }
}

impl NodeSpec {
    /// A member that keeps `copies` copies of each call once it is confirmed.
    pub fn lan(copies: u8) -> Self {
        Self {
            copies,
            when: Some("confirmed"),
            ..Self::default()
        }
    }

    /// Like [`NodeSpec::lan`], with fast failure detection.
    pub fn local(copies: u8) -> Self {
        Self {
            membership: "local",
            ..Self::lan(copies)
        }
    }

    /// Makes the node an edge.
    pub fn edge(mut self) -> Self {
        self.role = "edge";
        self
    }

    /// Gives the node a fixed UDP address for SIP.
    pub fn at(mut self, sip: SocketAddr) -> Self {
        self.listen = Some(format!("udp://{sip}"));
        self
    }

    /// Declares that the node's SIP address survives it.
    pub fn cluster_scope(mut self) -> Self {
        self.scope = Some("cluster");
        self
    }

    /// Replaces the configuration from the body of `[app]` onwards.
    pub fn app(mut self, app: impl Into<String>) -> Self {
        self.app = app.into();
        self
    }

    /// Runs the `answer` application with one setting, such as `ring_ms`.
    pub fn answer(self, key: &str, value: u64) -> Self {
        self.app(format!("kind = \"answer\"\n{key} = {value}\n"))
    }

    /// Runs an open B2BUA that routes every call to `uri`.
    pub fn b2bua(self, uri: &str) -> Self {
        self.app(format!("{B2BUA}[[route]]\nto = [\"{uri}\"]\n"))
    }

    /// Adds a SIP listener. Call it after the method that sets the application.
    pub fn listener(mut self, url: &str) -> Self {
        self.app += &format!("[[sip.listener]]\nlisten = \"{url}\"\n");
        self
    }

    /// Returns the settings of `count` such nodes.
    #[must_use]
    pub fn times(&self, count: usize) -> Vec<Self> {
        vec![self.clone(); count]
    }

    pub(super) fn config(
        &self,
        name: &str,
        addresses: NodeAddresses,
        seeds: &[SocketAddr],
        pki: &Path,
    ) -> String {
        let NodeAddresses { sip, fabric, .. } = addresses;
        let listen = self.listen.clone().unwrap_or(format!("udp://{sip}"));
        let seeds = if self.no_seeds { &[] } else { seeds };
        let seeds: Vec<String> = seeds.iter().map(SocketAddr::to_string).collect();
        let tcp = listen.replace("udp://", "tcp://");
        let store = pki.with_file_name(format!("{name}.store"));
        // Unset keys are omitted, because older builds, run for comparison, do not know them all.
        let lines = [
            format!("[node]\nname = {name:?}\nrole = {:?}\n", self.role),
            "shards = 1\n".into(),
            string_line("zone", self.zone),
            string_line("site", self.site),
            format!("[[sip.listener]]\nlisten = {listen:?}\n"),
            string_line("advertise", self.advertise),
            string_line("scope", self.scope),
            format!("[cluster]\nlisten = \"{fabric}\"\nseeds = {seeds:?}\npki = {pki:?}\n"),
            format!("membership = {:?}\n", self.membership),
            string_line("advertise", addresses.advertise),
            format!("[replication]\ncopies = {}\n", self.copies),
            format!("ack = {:?}\n", self.ack),
            string_line("when", self.when),
            string_line("minority", self.minority),
            string_line("disk", self.disk.then(|| store.display())),
            line("silence_ms", self.silence.map(|time| time.as_millis())),
            format!("[admin]\nlisten = \"127.0.0.1:{}\"\n", addresses.admin_port),
            format!("[app]\n{}", self.app),
            string_line("[[sip.listener]]\nlisten", self.tcp.then_some(tcp)),
        ];
        lines.concat()
    }
}

/// The body of `[app]` for a B2BUA that accepts calls from any source.
pub const B2BUA: &str = "kind = \"b2bua\"\nopen = true\n";

fn line(key: &str, value: Option<impl Display>) -> String {
    value.map_or_else(String::new, |value| format!("{key} = {value}\n"))
}

fn string_line(key: &str, value: Option<impl Display>) -> String {
    line(key, value.map(|value| format!("\"{value}\"")))
}
