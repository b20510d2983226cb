//! Reads a `[[peer]]` table, without validating it.

use callring_runtime::config_reader::{NOT_YET, Place, Problem, Section, Sourced};

/// A `[[peer]]` as written.
#[derive(Clone, Debug)]
pub(super) struct RawPeer {
    pub(super) place: Place,
    pub(super) name: Option<Sourced<String>>,
    pub(super) sources: Vec<Sourced<String>>,
    pub(super) max_calls: Option<Sourced<u64>>,
    pub(super) max_cps: Option<Sourced<u64>>,
    pub(super) address: Vec<Sourced<String>>,
    pub(super) outbound_proxy: Option<Sourced<String>>,
    pub(super) options_interval_s: Option<Sourced<u64>>,
    pub(super) tls_names: Vec<Sourced<String>>,
    pub(super) identity: Option<Sourced<String>>,
    pub(super) login: Option<Sourced<String>>,
    pub(super) register: Option<Sourced<String>>,
    pub(super) register_expires_s: Option<Sourced<u64>>,
    pub(super) password_file: Option<Sourced<String>>,
    pub(super) user: Option<Sourced<String>>,
    pub(super) registered: Option<Sourced<bool>>,
    pub(super) udp_max: Option<Sourced<u64>>,
    pub(super) accept: Vec<Sourced<String>>,
    pub(super) advertise_refer: Option<Sourced<bool>>,
    pub(super) transfers: Option<Sourced<String>>,
    pub(super) media_profile: Option<Sourced<String>>,
    pub(super) trusted: Option<Sourced<bool>>,
    pub(super) pbx: RawPbx,
    pub(super) pin: Option<Sourced<String>>,
    pub(super) connect: Option<Sourced<String>>,
}

impl RawPeer {
    pub(super) fn is_registered(&self) -> bool {
        self.registered
            .as_ref()
            .is_some_and(|registered| registered.value)
    }

    /// Whether only one member connects to the peer (`connect = "one"`).
    pub(super) fn has_one_connector(&self, problems: &mut Vec<Problem>) -> bool {
        let Some(connect) = &self.connect else {
            return false;
        };

        if !matches!(connect.value.as_str(), "any" | "one") {
            let shown = connect.value.escape_debug();
            problems.push(connect.problem(format!(
                "invalid value \"{shown}\"; expected \"any\" or \"one\""
            )));
        }

        connect.value == "one"
    }

    /// Whether the peer is identified by a certificate, a password or a registration, so that it
    /// needs no `sources`.
    pub(super) fn authenticates(&self) -> bool {
        !self.tls_names.is_empty() || self.user.is_some() || self.is_registered()
    }
}

pub(super) fn read_peer(mut peer: Section<'_, '_>) -> RawPeer {
    let raw = RawPeer {
        place: peer.place(),
        name: peer.string("name"),
        sources: peer.strings("sources"),
        max_calls: peer.number("max_calls"),
        max_cps: peer.number("max_cps"),
        address: peer.strings("address"),
        outbound_proxy: peer.string("outbound_proxy"),
        options_interval_s: peer.number("options_interval_s"),
        tls_names: peer.strings("tls_names"),
        identity: peer.string("identity"),
        login: peer.string("login"),
        register: peer.string("register"),
        register_expires_s: peer.number("register_expires_s"),
        password_file: peer.string("password_file"),
        user: peer.string("user"),
        registered: peer.boolean("registered"),
        trusted: peer.boolean("trusted"),
        udp_max: peer.number("udp_max"),
        accept: peer.strings("accept"),
        advertise_refer: peer.boolean("advertise_refer"),
        transfers: peer.string("transfers"),
        media_profile: peer.string("media_profile"),
        pbx: RawPbx::read(&mut peer),
        pin: peer.string("pin"),
        connect: peer.string("connect"),
    };

    peer.reject(&["tls"], NOT_YET);
    peer.finish();
    raw
}

/// The keys for the phones of a PBX, as written.
#[derive(Clone, Debug)]
pub(super) struct RawPbx {
    pub(super) local_networks: Vec<Sourced<String>>,
    pub(super) external_media_address: Vec<Sourced<String>>,
    pub(super) keep_transport: Vec<Sourced<String>>,
    pub(super) tls_server: Option<Sourced<String>>,
}

impl RawPbx {
    fn read(peer: &mut Section<'_, '_>) -> Self {
        Self {
            local_networks: peer.strings("local_networks"),
            external_media_address: peer.strings("external_media_address"),
            keep_transport: peer.strings("keep_transport"),
            tls_server: peer.string("tls_server"),
        }
    }
}
