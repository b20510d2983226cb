//! Tests which local users need a token on the loopback address.

use callring_runtime::http::server::access::TrustedUsers;
use callring_runtime::http::server::listeners::{Listeners, Loopback};
use callring_runtime::util::blocking;
use callring_testkit::text::assert_contains;
use serde_json::Value;
use tokio::net::TcpListener;

use super::*;
use crate::admin::server::serve_on;
use crate::admin::{Client, ClientError, Credentials};
use crate::config::{Config, Env, Flags};

/// Starts a server with tokens, and returns a client of its loopback address.
async fn client(trusted: TrustedUsers, token: Option<&str>) -> Client {
    let main = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = ([127, 0, 71, 1], main.local_addr().unwrap().port()).into();
    let mut listeners = Listeners::from(main);
    let loopback = Loopback { address };
    listeners.add_loopback(loopback).await.unwrap();

    let handler = handler_of(Arc::default(), 1);
    let access = Access::new("sip-1", tokens()).trusting(trusted);
    tokio::spawn(serve_on(listeners, handler, access, std::future::pending()));

    let credentials = Credentials {
        ca_pem: None,
        token: token.map(str::to_owned),
    };
    Client::with(&format!("http://{address}"), &credentials).unwrap()
}

/// Trusts a user other than the one that runs the test.
fn another_user() -> TrustedUsers {
    TrustedUsers::Only(vec![rustix::process::geteuid().as_raw() ^ 1])
}

async fn drain(client: &Client) -> Result<Value, ClientError> {
    client.post_async("/v1/drain", "{}".into()).await
}

#[tokio::test]
async fn other_user_gets_only_the_health_checks() {
    let client = client(another_user(), None).await;
    let error = drain(&client).await.unwrap_err().to_string();
    assert_contains(&error, "neither root nor the node's user");
    assert_contains(&error, "--token-file");

    for path in ["/v1/status", "/v1/trace?from=a", "/metrics"] {
        let error = client.get_async::<Value>(path).await.unwrap_err();
        assert!(matches!(error, ClientError::Rejected { status: 401, .. }));
    }
    for path in ["/healthz", "/readyz"] {
        let client = client.clone();
        assert_eq!(blocking(move || client.text(path)).await.unwrap(), "ok\n");
    }
}

#[tokio::test]
async fn other_user_has_the_role_of_its_token() {
    drain(&client(another_user(), Some(ALL)).await)
        .await
        .unwrap();

    let error = drain(&client(another_user(), Some(READ)).await).await;
    assert_contains(&error.unwrap_err().to_string(), "read-only");
}

#[tokio::test]
async fn trusted_user_needs_no_token() {
    for trusted in [TrustedUsers::root_and_own(), TrustedUsers::All] {
        drain(&client(trusted, None).await).await.unwrap();
    }
}

#[test]
fn only_an_explicit_setting_trusts_all_users() {
    for (setting, expected) in [
        ("", Some(TrustedUsers::root_and_own())),
        ("loopback = true", Some(TrustedUsers::All)),
        ("loopback = false", None),
    ] {
        let text = format!(
            "[admin]\nlisten = '192.0.2.1:8060'\ntoken_file = 't'\n\
             tls = {{ cert = 'c', key = 'k' }}\n{setting}"
        );
        let config = Config::load(Some(("c.toml", &text)), &Env::default(), &Flags::default());
        let config = config.unwrap();
        assert_eq!(
            config.admin_loopback.map(|_| config.admin.trusted),
            expected
        );
    }
}

#[test]
fn loopback_listeners_trust_only_root_and_the_own_user_by_default() {
    let load = |text: &str| {
        Config::load(Some(("c.toml", text)), &Env::default(), &Flags::default()).unwrap()
    };
    let config = load("[api]\nlisten = '127.0.0.1:8443'");
    assert_eq!(config.admin.trusted, TrustedUsers::root_and_own());
    assert_eq!(config.api.unwrap().trusted, TrustedUsers::root_and_own());

    let admin = |setting| load(&format!("[admin]\n{setting}")).admin.trusted;
    assert_eq!(admin("loopback = true"), TrustedUsers::All);
    assert_eq!(admin("token_file = 't'"), TrustedUsers::Nobody);
}

#[tokio::test]
async fn other_user_gets_the_metrics_and_the_way_to_a_read_only_token() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let access = Access::default()
        .trusting(another_user())
        .with_generated_token(Tokens::parse_generated(READ).unwrap(), "/state/t".into());
    let handler = handler_of(Arc::default(), 1);
    tokio::spawn(serve_on(
        listener.into(),
        handler,
        access,
        std::future::pending(),
    ));

    let anonymous = Client::new(&url).unwrap();
    let error = anonymous.get_async::<Value>("/v1/calls").await.unwrap_err();
    assert_contains(&error.to_string(), "sudo cat /state/t");
    blocking(move || anonymous.text("/metrics")).await.unwrap();

    let credentials = Credentials {
        ca_pem: None,
        token: Some(READ.to_owned()),
    };
    let reader = Client::with(&url, &credentials).unwrap();
    reader.get_async::<Value>("/v1/calls").await.unwrap();
    let trace = reader.get_async::<Value>("/v1/trace?from=a").await;
    for result in [trace, drain(&reader).await] {
        assert!(matches!(
            result,
            Err(ClientError::Rejected { status: 403, .. })
        ));
    }
}
