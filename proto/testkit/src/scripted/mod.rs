//! The applications of a test cluster, their selection, and authentication.
//!
//! `X-App` selects the application and `X-When` the start of replication. `X-Turned-Away` gives a
//! status that rejects the request unless it is authenticated as one of [`USERS`]. Challenges from
//! the UA's address or 192.0.2.20 are met with [`LOGIN`]. 100.0.0.0/8 is the peer `carrier`.

mod app;
mod bridge;
mod tasks;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use app::ScriptedApp;
use callring_proto::app::{
    App, AppSelection, Apps, Call, Choose, Dial, Event, Login, Message, Method, OutOfDialogRoute,
    RegistrationLimits, Reply, Source, Users,
};
use callring_proto::base::flow::{Transport, host_of};
use callring_proto::cluster::policy::Replication;
use callring_proto::cluster::view::{MemberInfo, View};
use callring_proto::shard::{Listener, Scope, ShardConfig, SharedAddress};
use callring_proto::sip::digest::Hash;

use crate::node::{address, member, shard_config};

/// A listener that advertises this address is on a virtual IP.
pub const VIRTUAL_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 250));

/// The cluster's own user name and password.
pub const LOGIN: (&str, &str) = ("us", "secret");

/// Users of example.com, and their passwords.
pub const USERS: [(&str, &str); 2] = [("alice", "wonder"), ("bob", "builder")];

/// Returns [`USERS`] as the contents of a users file.
#[must_use]
pub fn users() -> Arc<Users> {
    let realm = "example.com";
    let line = |(user, password): (&str, &str)| {
        let secret = Hash::Md5.secret(user, realm, password);
        format!("{user}:{realm}:{secret}\n")
    };
    let text: String = USERS.into_iter().map(line).collect();
    Users::read(&text, &[realm.to_owned()])
        .expect("valid users")
        .into()
}

/// Accepts every request, and reports the request count and authenticated user in headers.
struct CountingApp;

impl App for CountingApp {
    type State = u16;

    fn name(&self) -> &'static str {
        "porter"
    }

    fn event_packages(&self) -> &'static [&'static str] {
        &["gate"]
    }

    fn on_event(&self, call: &mut Call<'_, u16>, event: Event) {
        if let Event::Request { id, message, .. } = event {
            *call.state += 1;
            let reply = Reply::new(200).header("X-Porter", &call.state.to_string());
            let user = call.source().user.unwrap_or("nobody");
            let mut reply = reply.header("X-User", user);
            if *message.method() == Method::Invite {
                reply = reply.body("application/sdp", "v=0\r\n");
            }
            call.respond(id, reply);
        }
    }
}

/// Redials an unreachable target each time the leg ends.
struct RedialApp;

impl App for RedialApp {
    type State = ();

    fn name(&self) -> &'static str {
        "stubborn"
    }

    fn on_event(&self, call: &mut Call<'_, ()>, event: Event) {
        if matches!(event, Event::Request { .. } | Event::Ended { .. }) {
            call.dial(Dial::new("sip:b@nowhere.invalid", "<sip:us@192.0.2.1>"));
        }
    }
}

struct Chooser;

impl Choose for Chooser {
    fn peer<'a>(&'a self, source: Source<'a>) -> Option<&'a str> {
        matches!(source.address, IpAddr::V4(ip) if ip.octets()[0] == 100).then_some("carrier")
    }

    fn choose(&self, request: &Message, source: Source<'_>) -> Result<AppSelection, u16> {
        let rejection = request.header_named("X-Turned-Away");
        if source.user.is_none()
            && let Some(status) = rejection
        {
            assert_ne!(status, "panic", "a choice that fails");
            return Err(status.parse().expect("a status"));
        }

        Ok(AppSelection {
            app: request.header_named("X-App").map(|name| match name {
                "stubborn" => "stubborn",
                _ => "porter",
            }),
            early: request.header_named("X-When").map(|when| when == "early"),
        })
    }

    fn has_emergency_routes(&self) -> bool {
        true
    }

    fn may_be_emergency(&self, invite: &Message, _: Source<'_>) -> bool {
        invite.header_named("Priority") == Some("emergency")
    }

    /// `X-Pass` gives the target of a MESSAGE.
    fn route_message(&self, request: &Message, _: Source<'_>) -> Result<OutOfDialogRoute, u16> {
        let target = request.header_named("X-Pass").ok_or(405_u16)?;
        Ok(OutOfDialogRoute {
            targets: vec![target.to_owned()],
            headers: Vec::new(),
        })
    }
}

pub(crate) fn apps() -> Apps {
    let login = Login::new(LOGIN.0, LOGIN.1).expect("a plain name");
    let login = Arc::new(login);
    let known = ["192.0.2.9", "192.0.2.20"].map(|ip| ip.parse().expect("an address"));

    Apps::from(ScriptedApp)
        .with(CountingApp)
        .with(RedialApp)
        .chosen_by(Chooser)
        .users(users())
        .registrar(RegistrationLimits::default())
        .logins(move |from| known.contains(&from.address).then(|| Arc::clone(&login)))
}

/// The configuration of node `index` of a cluster that runs the scripted applications.
pub fn cluster_config(
    index: usize,
    scope: Scope,
    infos: &[MemberInfo],
    replication: &Replication,
) -> ShardConfig {
    let own = infos.get(index).map(|info| info.meta.sip.clone());
    let urls = own.unwrap_or_else(|| vec![format!("udp://{}", address(index)).into()]);
    let listener = |url: &Arc<str>| {
        let (scheme, advertise) = url.split_once("://").expect("a URL");
        let transport = [Transport::Udp, Transport::Tcp, Transport::Tls]
            .into_iter()
            .find(|transport| transport.uri_name() == scheme);
        let shared = (host_of(advertise) == VIRTUAL_IP.to_string()).then(|| SharedAddress {
            ip: VIRTUAL_IP,
            is_declared_virtual: false,
            routes: Vec::new(),
        });
        Listener {
            transport: transport.expect("a known transport"),
            advertise: advertise.into(),
            scope: shared.as_ref().map_or(scope, |_| Scope::Cluster),
            shared,
        }
    };

    ShardConfig {
        listeners: urls.iter().map(listener).collect(),
        replication: replication.clone(),
        view: Arc::new(View::new(1, member(index), infos.to_vec())),
        seed: [u8::try_from(index).unwrap() + 1; 32],
        move_rate: 10,
        ..shard_config(apps())
    }
}
