//! A UA may call without credentials on the connection that it registered on, and no other sender
//! may (NAMES.md N20). Each failing case differs from the valid one in one respect.

use callring_proto::app::Users;
use callring_proto::cluster::view::Role;
use callring_proto::io::Input;
use callring_testkit::{MS, SECOND, UaConnection, World, request};

use super::device::Device;

#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn registered_connection_authenticates_calls() {
    let proxy = "Via: SIP/2.0/UDP h;branch=z9hG4bKp\n";
    for case in [
        "", "bob", "wrong", "moved", "late", "gone", "proxy", "passed", "users", "forged",
        "replayed",
    ] {
        // The connection and the call are on different members.
        let mut world = World::with_metadata(3, |at, meta| {
            meta.role = if at == 0 { Role::Edge } else { Role::Member };
        });
        let mut ua = Device::new("desk", 5_070, 0);
        ua.conn = Some(UaConnection::tcp(&mut world, 0, 1));
        match case {
            "wrong" => ua.login.1 = "guessed",
            "proxy" => ua.fields += proxy,
            _ => {}
        }
        ua.register(&mut world);
        let mut fields = "X-Turned-Away: 401\nX-App: porter\n".to_owned();
        match case {
            "moved" => ua.conn = Some(UaConnection::tcp(&mut world, 0, 2)),
            "replayed" => {
                ua.conn = Some(UaConnection::tcp(&mut world, 0, 2));
                assert_eq!(ua.authenticate(&mut world), "200 REGISTER");
            }
            "late" => drop(world.advance(601 * SECOND)),
            "gone" => {
                ua.fields += "Expires: 0\n";
                ua.register(&mut world);
            }
            "passed" => fields += proxy,
            "users" => {
                let nobody = Users::read("", &["example.com".to_owned()]).unwrap();
                world.input(0, Input::Users(nobody.into()));
            }
            "forged" => fields += "Authorization: Digest realm=\"example.com\", vouched=1\n",
            _ => {}
        }
        let from = if case == "bob" { "bob" } else { "alice" };
        let invite = request("INVITE", "a", 1, "i1", &fields);
        let invite = invite.from(&format!("<sip:{from}@example.com>"));
        ua.conn.as_mut().unwrap().write(&mut world, invite);
        let received = world.advance(100 * MS);
        let user = world.last().header_named("X-User");
        let expected = match case {
            "" => ("200 INVITE", Some("alice@example.com")),
            _ => ("401 INVITE", None),
        };
        assert_eq!((&*received, user), expected, "{case}");
    }
}
