//! Checks `[virtual_ip]`.

use super::super::VirtualIp;
use super::load_file;

#[test]
fn address_may_have_a_prefix_length_and_an_interface() {
    let config = load_file("[virtual_ip]\naddress = '2001:db8::10/64'\ninterface = 'eth0.7'");
    let expected = VirtualIp {
        address: "2001:db8::10".parse().unwrap(),
        prefix_length: Some(64),
        interface: Some("eth0.7".into()),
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
        ("address = '10.0.0.10/33'", "expected 1 to 32"),
        ("address = '10.0.0.10'\ninterface = 'a b'", "interface name"),
    ] {
        let error = load_file(&format!("[virtual_ip]\n{keys}")).unwrap_err();
        assert!(error.contains(expected), "{keys}: {error}");
    }
}
