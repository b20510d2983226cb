//! Runs preflight on configurations with one fault each, and checks the finding and its remedy.

use std::net::UdpSocket;

use callring_testkit::text::assert_contains;

use super::*;
use crate::config::Flags;

async fn found(text: &str) -> Vec<Finding> {
    let config = Config::load(Some(("c", text)), &Env::default(), &Flags::default());
    run_checks(&config.unwrap()).await
}

fn of<'a>(findings: &'a [Finding], what: &str) -> &'a Finding {
    let finding = findings.iter().find(|finding| finding.what == what);
    finding.unwrap_or_else(|| panic!("{what}: {findings:#?}"))
}

#[tokio::test]
async fn missing_password_file_fails() {
    let text = "[[sip.listener]]\nlisten = 'udp://127.0.0.1:0'\n[admin]\nlisten = '127.0.0.1:0'\n\
                [[peer]]\nname = 'p'\nsources = ['127.0.0.9']\nlogin = 'a'\n\
                password_file = '/nonexistent'";
    let findings = found(text).await;
    assert_eq!(of(&findings, "startup").level, Level::Fail);
    assert_contains(&of(&findings, "startup").text, "/nonexistent");
}

#[tokio::test]
async fn port_in_use_fails() {
    let held = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = held.local_addr().unwrap();
    let text = |sip| {
        format!("[[sip.listener]]\nlisten = \"udp://{sip}\"\n[admin]\nlisten = \"127.0.0.1:0\"")
    };
    let findings = found(&text(address.to_string())).await;
    let port = of(&findings, "SIP port");
    assert_eq!(port.level, Level::Fail);
    assert!(port.text.contains("in use: find the process"), "{port:?}");
    let findings = found(&text("127.0.0.1:0".into())).await;
    assert_eq!(of(&findings, "SIP port").level, Level::Ok);
    assert_eq!(of(&findings, "admin port").level, Level::Ok);
    assert_eq!(of(&findings, "SIP address").level, Level::Ok);
}

#[tokio::test]
async fn missing_certificates_fail() {
    let text = "[node]\nname = \"a\"\n[[sip.listener]]\nlisten = \"udp://127.0.0.1:0\"\n\
                [cluster]\nlisten = \"127.0.0.1:0\"\npki = \"/nonexistent\"\n\
                [admin]\nlisten = \"127.0.0.1:0\"";
    let findings = found(text).await;
    let certificates = of(&findings, "certificates");
    assert_eq!(certificates.level, Level::Fail);
    assert!(certificates.text.contains("`callring pki init`"));
}

/// Advertising a loopback address fails. Listening on an address that is not assigned yet is a
/// warning.
#[tokio::test]
async fn advertised_loopback_address_fails() {
    let text = "[[sip.listener]]\nlisten = \"udp://0.0.0.0:0?advertise=127.0.0.1:5060\"\n\
                [[sip.listener]]\nlisten = \"udp://192.0.2.1:5060\"\n\
                [admin]\nlisten = \"127.0.0.1:0\"";
    let findings = found(text).await;
    let advertised = of(&findings, "SIP address");
    assert_eq!(advertised.level, Level::Fail);
    assert_contains(&advertised.text, "is a loopback address");
    let mut missing = findings.iter().filter(|finding| finding.what == "SIP port");
    let missing = missing.next_back().unwrap();
    assert_eq!(missing.level, Level::Warn, "{missing:?}");
}

#[tokio::test]
async fn allowed_callers_are_reported() {
    let text = |more: &str| {
        format!(
            "[[sip.listener]]\nlisten = \"udp://192.0.2.1:5060\"\n[admin]\nlisten = \
             \"127.0.0.1:0\"\n\
             [app]\nkind = \"b2bua\"\n{more}\n[[route]]\nto = [\"sip:a@192.0.2.9\"]"
        )
    };
    let findings = found(&text("open = true")).await;
    assert_eq!(of(&findings, "callers").level, Level::Warn);
    let peer = "[[peer]]\nname = \"carrier\"\nsources = [\"192.0.2.7\"]";
    let findings = found(&text(peer)).await;
    assert_eq!(of(&findings, "callers").text, "restricted to: carrier");
}

/// Returns the configuration of a member with these listeners and the virtual IP 192.0.2.10.
fn member_with_virtual_ip(listeners: &[&str]) -> Config {
    let tables = listeners
        .iter()
        .map(|url| format!("[[sip.listener]]\nlisten = '{url}'\n"));
    let text = String::from_iter(tables)
        + "[virtual_ip]\naddress = '192.0.2.10'\ninterface = 'nonexistent0'\n\
           [node]\nname = 'a'\n[cluster]\nlisten = '127.0.0.1:0'\npki = '/nonexistent'\n\
           [admin]\nlisten = '127.0.0.1:0'";
    Config::load(Some(("c", &text)), &Env::default(), &Flags::default()).unwrap()
}

#[tokio::test]
async fn own_address_is_a_warning_only_where_the_virtual_ip_does_not_replace_it() {
    use Level::{Ok, Warn};
    let levels = async |listeners: &[&str]| {
        let findings = advertised::check(&member_with_virtual_ip(listeners)).await;
        Vec::from_iter(findings.into_iter().map(|finding| finding.level))
    };

    assert_eq!(
        levels(&["udp://192.0.2.1", "tcp://192.0.2.1"]).await,
        [Ok; 4]
    );
    assert_eq!(
        levels(&["udp://192.0.2.10", "tcp://192.0.2.1"]).await,
        [Ok, Warn]
    );
    assert_eq!(
        levels(&["udp://192.0.2.1", "udp://198.51.100.1"]).await,
        [Ok, Warn, Ok]
    );
}

#[tokio::test]
async fn virtual_ip_on_another_host_is_no_warning() {
    let config = member_with_virtual_ip(&["udp://192.0.2.10", "tcp://192.0.2.10"]);
    let is_node_running = ports::is_running(&config).await;
    for finding in &ports::check(&config, is_node_running)[..2] {
        assert_eq!(finding.level, Level::Ok, "{finding:?}");
    }
}

#[test]
fn virtual_ip_without_an_interface_fails() {
    let findings = virtual_ip::check(&member_with_virtual_ip(&[]));
    assert_eq!(of(&findings, "virtual IP").level, Level::Fail);
}
