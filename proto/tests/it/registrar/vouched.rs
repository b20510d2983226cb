//! Goal: a phone calls without a password on the connection that it is registered by, and nobody
//! else does (NAMES.md N20). Method: one that may, and others that differ in one thing.

use callring_proto::app::Users;
use callring_proto::cluster::policy::Replication;
use callring_proto::cluster::view::Role;
use callring_proto::io::Input;

use super::device::Device;
use crate::world::{MS, SECOND, World, request};

#[test]
fn a_registered_connection_is_as_good_as_the_password() {
    let proxy = "Via: SIP/2.0/UDP h;branch=z9hG4bKp\n";
    for case in [
        "", "bob", "wrong", "anew", "late", "gone", "proxy", "passed", "users", "forged",
        "replayed",
    ] {
        // The call is another member's than the connection.
        let mut world = World::new(3, &Replication::default(), |at, meta| {
            meta.role = if at == 0 { Role::Edge } else { Role::Member };
        });
        let mut phone = Device::new("desk", 5_070, 0);
        phone.line = Some(world.connect(0, 1));
        match case {
            "wrong" => phone.login.1 = "guessed",
            "proxy" => phone.fields += proxy,
            _ => {}
        }
        phone.registers(&mut world);
        let mut fields = "X-Turned-Away: 401\nX-App: porter\n".to_owned();
        match case {
            "anew" => phone.line = Some(world.connect(0, 2)),
            "replayed" => {
                phone.line = Some(world.connect(0, 2));
                assert_eq!(phone.proves(&mut world), "200 REGISTER");
            }
            "late" => drop(world.pass(601 * SECOND)),
            "gone" => {
                phone.fields += "Expires: 0\n";
                phone.registers(&mut world);
            }
            "passed" => fields += proxy,
            "users" => {
                let nobody = Users::read("", &["example.com".to_owned()]).unwrap();
                world.give(0, Input::Users(nobody.into()));
            }
            "forged" => fields += "Authorization: Digest realm=\"example.com\", vouched=1\n",
            _ => {}
        }
        let from = if case == "bob" { "bob" } else { "alice" };
        let invite = request("INVITE", "a", 1, "i1", &fields);
        let invite = invite.replace("a@192.0.2.9>", &format!("{from}@example.com>"));
        world.write(phone.line.as_mut().unwrap(), &invite);
        let heard = world.pass(100 * MS);
        let user = world.sent.last().unwrap().message.header_named("X-User");
        let expected = match case {
            "" => ("200 INVITE", Some("alice@example.com")),
            _ => ("401 INVITE", None),
        };
        assert_eq!((&*heard, user), expected, "{case}");
    }
}
