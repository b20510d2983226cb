//! Checks `[virtual_ip]`.

use callring_runtime::node::SipListener;

use super::super::VirtualIp;
use super::load_file;

#[test]
fn address_may_have_a_prefix_length_and_an_interface() {
    let config = load_file("[virtual_ip]\naddress = '2001:db8::10/64'\ninterface = 'eth0.7'");
    let expected = VirtualIp {
        address: "2001:db8::10".parse().unwrap(),
        prefix_length: Some(64),
        interface: Some("eth0.7".into()),
        on_acquire: None,
    };
    assert_eq!(config.unwrap().virtual_ip, Some(expected));
    assert_eq!(load_file("").unwrap().virtual_ip, None);
}

#[test]
fn invalid_values_are_reported() {
    for (keys, expected) in [
        ("interface = 'eth0'", "`address` is missing"),
        ("address = '10.0.0.10:5060'", "without a port"),
        ("address = '0.0.0.0'", "cannot be a virtual IP"),
        (
            "address = '10.0.0.255/24'",
            "broadcast address of 10.0.0.0/24",
        ),
        ("address = '10.0.0.10/33'", "expected 1 to 32"),
        ("address = '10.0.0.10'\ninterface = 'a b'", "interface name"),
    ] {
        let error = load_file(&format!("[virtual_ip]\n{keys}")).unwrap_err();
        assert!(error.contains(expected), "{keys}: {error}");
    }
}

/// Returns a file with the virtual IP 10.0.0.10, and a listener for each of these lists of keys.
fn file(listeners: &[&str]) -> String {
    let tables = listeners.iter();
    let tables = tables.map(|keys| format!("[[sip.listener]]\nlisten = {keys}\n"));
    String::from_iter(tables) + "[virtual_ip]\naddress = '10.0.0.10'\n"
}

/// Returns each listener's URL, advertised address and, if it has one, shared address.
fn listeners(text: &str) -> Vec<String> {
    let describe = |listener: &SipListener| {
        let url = format!("{}://{}", listener.transport.uri_name(), listener.listen);
        let advertise = listener.advertise.iter().map(|name| format!(" as {name}"));
        let shared = listener.shared_ip().map(|ip| format!(" shares {ip}"));
        url + &String::from_iter(advertise.chain(shared))
    };
    load_file(text).unwrap().sip.iter().map(describe).collect()
}

const ON_VIRTUAL_IP: &str = "udp://10.0.0.10:5060 shares 10.0.0.10";

#[test]
fn table_alone_gives_a_listener_on_the_address() {
    assert_eq!(listeners(&file(&[])), [ON_VIRTUAL_IP]);
    assert_eq!(load_file(&file(&[])).unwrap().warnings, [""; 0]);

    let member = file(&[]) + "[node]\nname = 'a'\n[cluster]\npki = 'pki'\nlisten = '10.0.0.1'";
    assert_eq!(listeners(&member), [ON_VIRTUAL_IP, "udp://10.0.0.1:5060"]);
}

#[test]
fn listeners_of_the_first_own_address_are_copied() {
    let own = [
        "'udp://127.0.0.1:5070'",
        "'udp://10.0.0.1'",
        "'tcp://10.0.0.1:5080'\nscope = 'node'\nadvertise = 'a.example'",
        "'udp://192.168.0.1:5090'",
    ];
    let copies = [ON_VIRTUAL_IP, "tcp://10.0.0.10:5080 shares 10.0.0.10"];
    assert_eq!(listeners(&file(&own))[own.len()..], copies);
}

#[test]
fn written_listeners_on_the_address_get_cluster_scope() {
    let text = file(&["'udp://10.0.0.10'", "'tcp://10.0.0.1'"])
        + "[node]\nname = 'a'\n[cluster]\npki = 'pki'";
    assert_eq!(listeners(&text), [ON_VIRTUAL_IP, "tcp://10.0.0.1:5060"]);
    let cluster = load_file(&text).unwrap().cluster.unwrap();
    assert_eq!(cluster.listen.to_string(), "10.0.0.1:7060");

    assert_eq!(
        listeners(&file(&["'udp://0.0.0.0'"])),
        ["udp://0.0.0.0:5060 as 10.0.0.10:5060 shares 10.0.0.10"]
    );
}

#[test]
fn contradictions_are_reported() {
    let member = |listen| file(&[]) + "[node]\nname = 'a'\n[cluster]\npki = 'pki'\n" + listen;
    for (text, expected) in [
        (
            file(&["'udp://10.0.0.10'\nscope = 'node'"]),
            "remove `scope`",
        ),
        (
            file(&["'udp://10.0.0.1'\nadvertise = '10.0.0.10'"]),
            "does not listen on it",
        ),
        (
            file(&["'udp://0.0.0.0'\nadvertise = '10.0.0.1'"]),
            "advertises another address",
        ),
        (member(""), "the node's own address"),
        (member("listen = '10.0.0.10'"), "the node's own address"),
    ] {
        let error = load_file(&text).unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn address_of_a_seed_or_a_peer_is_refused() {
    let member = file(&["'udp://10.0.0.1'"]) + "[node]\nname = 'a'\n[cluster]\npki = 'pki'\n";
    let peer = |keys: &str| format!("{member}[[peer]]\nname = 'p'\n{keys}");
    for (text, owner) in [
        (format!("{member}seeds = ['10.0.0.10:7060']"), "a seed"),
        (peer("sources = ['10.0.0.10']"), "a peer"),
        (peer("sources = ['10.0.0.10/32']"), "a peer"),
        (
            peer("sources = ['10.0.0.0/24']\naddress = ['sip:10.0.0.10:5080']"),
            "a peer",
        ),
    ] {
        let error = load_file(&text).unwrap_err();
        let expected = format!("both the virtual IP and the address of {owner}");
        assert!(error.contains(&expected), "{text}: {error}");
    }

    load_file(&peer("sources = ['10.0.0.0/24']\naddress = ['10.0.0.100']")).unwrap();
}

#[test]
fn last_address_of_a_network_without_broadcast_is_accepted() {
    for address in ["10.0.0.255/31", "10.0.0.255/32", "fd00::ff/120"] {
        let text = format!("[virtual_ip]\naddress = '{address}'");
        load_file(&text).unwrap();
    }
}
