//! Kamailio as the dispatcher in front of a cluster, and as the way from it to a phone: both legs
//! of each call have it in their route set. Method: phones that others wrote at both ends; it gives
//! every request to the next node in turn, whosever the call is, and the owner is killed. Last, as
//! a trunk that asks for a password.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use cluster_tests::arena::{PATIENCE, wait_until};
use cluster_tests::baresip::Baresip;
use cluster_tests::kamailio::Kamailio;
use cluster_tests::ports;
use cluster_tests::sipp::{Scene, between};
use cluster_tests::troupe::{End, Part, Troupe, three};

const NODES: usize = 3;

/// Three nodes whose calls all go to the proxy, and the proxy, which has them go on to `bob`.
fn behind(bob: SocketAddr, membership: &'static str) -> (Troupe, Kamailio, SocketAddr) {
    let at = ports::free();
    let app = format!("kind = \"b2bua\"\nopen = true\n[[route]]\nto = [\"sip:bob@{at}\"]\n");
    let part = Part {
        membership,
        ..Part::default()
    };
    let troupe = Troupe::start_with(&app, &[part; NODES]);
    let nodes = [0, 1, 2].map(|at| troupe.sip(at));
    let proxy = Kamailio::start(troupe.dir(), at, &nodes, bob);
    (troupe, proxy, at)
}

#[test]
fn a_dispatcher_gives_requests_to_every_node_that_lives() {
    // Method: SIPp fails a call in which anything comes that its scenario does not expect. The
    // proxy finds the death out by requests that get no answer; those go on to the next node.
    let callee = ports::free();
    let (mut troupe, proxy, at) = behind(callee, "lan");
    troupe.kill(0);
    let played = between(Scene::Plain, [at, callee], 50, troupe.dir());
    assert_eq!(played, Ok(()), "{}", proxy.told());
    for node in 1..NODES {
        for method in ["INVITE", "BYE"] {
            let given = proxy.count(&format!("{method} sip:{}", troupe.sip(node)));
            assert!(given > 0, "no {method} for n{}", node + 1);
        }
    }
    troupe.rest(PATIENCE);
    troupe.finish();
}

/// Two phones talk by way of the proxy, twice through it, and the owner of their call dies. One of
/// them hangs up.
fn hang_up(files: &str, by_caller: bool, at_once: bool) {
    let files = Path::new(env!("CARGO_TARGET_TMPDIR")).join(files);
    let mut bob = Baresip::start(&files, "bob", false);
    let mut alice = Baresip::start(&files, "alice", false);
    // At once: long before anybody gives the dead node up.
    let (mut troupe, proxy, at) = behind(bob.sip, if at_once { "wan" } else { "local" });
    alice.order("dial", &format!("sip:bob@{at}"));
    bob.wait("CALL_INCOMING");
    bob.order("accept", "");
    alice.wait("CALL_ESTABLISHED");
    bob.wait("CALL_ESTABLISHED");
    let owner = troupe.owner();
    troupe.kill(owner);
    if !at_once {
        // The heir tells both of them its address, by way of the proxy, in its first requests.
        let told = wait_until(PATIENCE, || {
            (proxy.count("PHONE ACK 17") >= 2).then_some(())
        });
        assert!(told.is_some(), "{}", proxy.told());
    }
    let who = if by_caller { &mut alice } else { &mut bob };
    who.order("hangup", "");
    for phone in [&mut alice, &mut bob] {
        phone.wait("CALL_CLOSED");
        for refusal in ["SIP/2.0 4", "SIP/2.0 5", "SIP/2.0 6"] {
            assert_eq!(phone.count(refusal), 0, "{}", phone.told());
        }
    }
    // In from one phone, out to the other.
    let [taken, given] = ["NODE BYE", "PHONE BYE"].map(|line| proxy.count(line));
    assert!(taken > 0 && given > 0, "{}", proxy.told());
    troupe.rest(PATIENCE);
    troupe.finish();
}

#[test]
fn a_bye_by_way_of_a_dispatcher_ends_both_legs_though_the_owner_is_dead() {
    hang_up("proxied-at-once", true, true);
}

#[test]
fn an_heir_speaks_to_both_phones_by_way_of_the_dispatcher() {
    hang_up("proxied-later", false, false);
}

/// The file with what the trunk wants to see.
fn password(dir: &Path) -> PathBuf {
    let file = dir.join("trunk-password");
    fs::write(&file, "s3cret word\n").expect("a file");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).expect("it is ours");
    file
}

#[test]
fn a_trunk_that_asks_for_a_password_is_told_it_for_the_bye_too() {
    // Method: SIPp fails a call in which anything comes that its scenario does not expect: a
    // challenge, or no BYE. The trunk takes no nonce twice.
    const CALLS: u32 = 20;
    let secret = password(Path::new(env!("CARGO_TARGET_TMPDIR")));
    let (at, phone) = (ports::free(), ports::free());
    let app = format!(
        "kind = \"b2bua\"\n[[peer]]\nname = \"trunk\"\nsources = [\"127.0.0.1\"]\n\
         login = \"acct\"\npassword_file = {secret:?}\n[[route]]\nto = [\"sip:bob@{at}\"]\n"
    );
    let troupe = Troupe::start_with(&app, &[Part::default()]);
    let trunk = Kamailio::trunk(troupe.dir(), at, phone);
    let played = between(Scene::Plain, [troupe.sip(0), phone], CALLS, troupe.dir());
    assert_eq!(played, Ok(()), "{}", trunk.told());
    for method in ["INVITE", "BYE"] {
        let [asked, known] =
            ["ASKED", "KNOWN"].map(|what| trunk.count(&format!("{what} {method}")));
        assert_eq!(known, CALLS as usize, "{method}: {}", trunk.told());
        // A request that is repeated before the challenge has come is asked again.
        assert!(asked >= known, "{method}: {}", trunk.told());
    }
    troupe.rest(PATIENCE);
    troupe.finish();
}

/// Goal: a trunk that calls only who has registered knows one address of ours at a time, and that
/// of a member which lives (NAMES.md scenario 11). Method: the member that has registered is
/// killed, then the next one, which leaves.
#[test]
fn one_member_at_a_time_is_registered() {
    let at = ports::free();
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("register");
    fs::create_dir_all(&dir).expect("a directory");
    let trunk = Kamailio::trunk(&dir, at, at);
    let secret = password(&dir);
    let app = format!(
        "kind = \"b2bua\"\n[[peer]]\nname = \"trunk\"\nsources = [\"127.0.0.1\"]\n\
         address = [\"{at}\"]\nlogin = \"acct\"\npassword_file = {secret:?}\n\
         register = \"sip:acct@trunk.example\"\n[[route]]\nto = [\"sip:x@{at}\"]\n"
    );
    let mut troupe = Troupe::start_with(&app, &three());
    for how in [Some(End::Killed), Some(End::Leaves), None] {
        let owner = wait_until(PATIENCE, || {
            let duties = troupe.duties();
            let done = duties.iter().find(|duty| duty.state == "done")?;
            let place = done
                .owner
                .as_ref()?
                .strip_prefix('n')?
                .parse::<usize>()
                .ok()?
                - 1;
            troupe.living().contains(&place).then_some(place)
        });
        let owner = owner.unwrap_or_else(|| panic!("nobody registers: {}", trunk.told()));
        let bound = format!("BOUND 1 sip:acct@{}", troupe.sip(owner));
        assert!(trunk.count(&bound) > 0, "{bound}: {}", trunk.told());
        match how {
            Some(End::Killed) => troupe.kill(owner),
            Some(End::Leaves) => troupe.leave(owner),
            None => {}
        }
    }
    troupe.finish();
}
