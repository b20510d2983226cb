//! Tests the admin handler against a fake cluster, directly and over HTTP: merging, unreachable
//! members and the JSON field names.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use callring_proto::io::UserFilter;
use callring_testkit::text::{assert_contains, assert_starts_with};
use serde_json::{Value, json};

use super::fake::{FakeNode, handler_of, key};
use super::*;
use crate::admin::{Access, Client, ClientError, Credentials, serve};

fn fields(value: &Value) -> Vec<&str> {
    value
        .as_object()
        .unwrap()
        .keys()
        .map(String::as_str)
        .collect()
}

/// Splits and sorts field names, because `serde_json` sorts object keys.
fn sorted(names: &str) -> Vec<&str> {
    let mut names: Vec<&str> = names.split_whitespace().collect();
    names.sort_unstable();
    names
}

fn up_to(limit: usize) -> CallFilter {
    CallFilter {
        limit,
        ..CallFilter::default()
    }
}

/// Also checks the totals while one member does not respond.
#[tokio::test(start_paused = true)]
async fn responses_have_the_documented_fields() {
    let handler = handler_of(Arc::default(), 1);
    let status = handler.status().await;
    assert_eq!(status.unreachable, ["c"]);
    assert_eq!(status.status.verdict.as_str(), "degraded");
    let status = serde_json::to_value(&status.status).unwrap();
    let expected = "name cluster members_alive members_total view_epoch calls_owned calls_replica \
        in_setup under_replicated uncovered degraded takeovers claimed adopted invited \
        handed_over repaired relayed fenced gate_hold_us takeover_us batch_records \
        verdict advice";
    assert_eq!(fields(&status), sorted(expected));
    assert_eq!(status["name"], "a");
    let counts = ["members_alive", "members_total", "calls_owned", "degraded"];
    assert_eq!(counts.map(|name| status[name].clone()), [3, 4, 20, 2]);

    let peers = handler.peers().await;
    assert_eq!(peers.unreachable, ["c"]);
    assert_eq!(
        serde_json::to_value(&peers.peers).unwrap(),
        json!([{
            "name": "carrier", "state": "down", "calls": 8, "max_calls": 30, "max_cps": null,
            "answered_ms": null, "up": [], "down": ["192.0.2.1:5060"]
        }])
    );

    let members = handler.members().await;
    assert_eq!(members.unreachable, ["c"]);
    let members = serde_json::to_value(&members.members).unwrap();
    let expected = "name state draining role zone weight incarnation cluster_addr sip version \
        apps config_hash rtt_us calls_owned calls_replica \
                    sip_in sip_out invites site labels intake";
    assert_eq!(fields(&members[0]), sorted(expected));
    let column = |name: &str| -> Vec<Value> {
        let members = members.as_array().unwrap();
        members.iter().map(|member| member[name].clone()).collect()
    };
    assert_eq!(column("name"), ["a", "b", "c", "d"]);
    assert_eq!(column("state"), ["alive", "alive", "suspect", "down"]);
    assert_eq!(json!(column("calls_owned")), json!([10, 10, null, null]));
    assert_eq!(json!(column("rtt_us")), json!([null, 250, null, null]));
    assert_eq!(column("config_hash")[0], "00000000000000ab");

    let calls = handler.calls(up_to(100)).await;
    assert_eq!((calls.unreachable.len(), calls.more), (1, false));
    let calls = serde_json::to_value(&calls.calls).unwrap();
    let expected = "key call_id owner replicas epoch version state app legs age_s from to \
                    peers transport flow_lost app_version streams";
    assert_eq!(fields(&calls[0]), sorted(expected));
    assert_eq!(calls[0]["state"], "confirmed");
}

/// Drain progress and safe-to-stop cover only the local node.
#[tokio::test]
async fn a_node_drains_and_leaves() {
    let node = Arc::<FakeNode>::default();
    let handler = handler_of(node.clone(), 2);
    let state = serde_json::to_value(handler.set_draining(true).await).unwrap();
    let expected = json!({
        "name": "a", "draining": true, "calls_owned": 10, "in_setup": 2, "connections_left": 0,
        "registrations_left": 0, "streams_left": 0,
        "shards_unresponsive": 1, "stop_timeout_s": 10
    });
    assert_eq!(state, expected);
    let members = handler.members().await.members;
    let draining: Vec<bool> = members.iter().map(|member| member.draining).collect();
    assert_eq!(draining, [true, false, false, false]);
    let facts = handler.metrics().await;
    assert!(facts.draining);
    assert!(!handler.set_draining(false).await.draining);

    assert!(!node.stopping.load(Ordering::Relaxed));
    assert_eq!(handler.leave().await.calls_owned, 10);
    assert!(node.stopping.load(Ordering::Relaxed));

    let handler = handler_of(node, 1);
    let response = serde_json::to_value(handler.safe_to_stop().await).unwrap();
    let expected = json!({
        "name": "a", "safe": false,
        "reason": "1 call has no up-to-date replica on another live member",
        "notes": ["2 calls in setup would be dropped"]
    });
    assert_eq!(response, expected);
}

/// The member `c` never responds, so time would pass if a scrape queried it.
#[tokio::test(start_paused = true)]
async fn scrape_waits_for_no_member_and_later_has_the_problems_of_the_cluster() {
    let handler = handler_of(Arc::default(), 1);
    let has_problem = async |name: &str| {
        let began = time::Instant::now();
        let problems = handler.metrics().await.problems;
        assert_eq!(began.elapsed(), Duration::ZERO);
        problems.iter().any(|finding| finding.problem == name)
    };

    let scrapes = async {
        assert!(has_problem("member_down").await);
        assert!(!has_problem("member_unresponsive").await);
        time::sleep(Duration::from_secs(15)).await;
        assert!(has_problem("member_unresponsive").await);

        // Without scrapes the collection ends, and its result is not served later.
        time::sleep(Duration::from_secs(3_600)).await;
        assert!(!has_problem("member_unresponsive").await);
    };
    let collect = || async { handler.problems(&handler.fan_out.summaries().await) };
    tokio::select! {
        () = handler.problem_cache.refresh(collect) => unreachable!(),
        () = scrapes => {}
    }
}

/// Both `a` and `b` own call 1, so only a query for that call can select its state.
#[tokio::test(start_paused = true)]
async fn states_of_several_calls_are_fetched_in_one_query() {
    let node = Arc::new(FakeNode::default());
    let handler = handler_of(node.clone(), 1);
    let mut skipped = Vec::new();
    let keys = (1..5).map(key).collect();
    let states = handler.app_states("answer", keys, &mut skipped).await;

    let expected = [(key(2), "a".to_owned()), (key(3), "b".to_owned())];
    assert_eq!(states, BTreeMap::from(expected));
    assert_eq!(skipped, ["c"]);
    assert_eq!(node.shard_requests.load(Ordering::Relaxed), 1);
}

/// A call that two members list appears once, with the newer record. The limit applies after
/// merging.
#[tokio::test(start_paused = true)]
async fn calls_are_merged() {
    let handler = handler_of(Arc::default(), 1);
    let listed = |response: CallsResponse| -> Vec<(String, String)> {
        let calls = response.calls.into_iter();
        calls.map(|call| (call.call_id, call.owner)).collect()
    };
    let pair = |call: &str, owner: &str| (call.to_owned(), owner.to_owned());
    let all = handler.calls(up_to(3)).await;
    assert_eq!(
        listed(all),
        [
            pair("call-2", "a"),
            pair("call-3", "b"),
            pair("call-1", "b")
        ]
    );
    let two = handler.calls(up_to(2)).await;
    assert!(two.more);
    assert_eq!(listed(two), [pair("call-2", "a"), pair("call-3", "b")]);

    let detail = handler.call(key(1)).await.unwrap();
    assert_eq!((&*detail.call.owner, detail.call.epoch), ("b", 2));
    let holders: Vec<&str> = detail
        .copies
        .iter()
        .map(|copy| copy.member.as_str())
        .collect();
    assert_eq!(holders, ["b", "a"]);
    let error = handler.call(key(5)).await.unwrap_err();
    assert!(error.ends_with("; no response from: c"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn keys_of_all_calls_are_fetched_in_several_lists() {
    let handler = handler_of(Arc::default(), 1);
    let (keys, unreachable) = handler.call_keys(up_to(2)).await.unwrap();
    assert_eq!(keys, [1, 2, 3].map(|number| key(number).to_string()).into());
    assert_eq!(unreachable, ["c"]);

    let error = handler.call_keys(up_to(1)).await.unwrap_err();
    assert_eq!(error, "the cluster has too many calls to list them");
}

/// Only live members have a share, and a key maps to `copies` of them.
#[test]
fn ring_shares_add_up() {
    let handler = handler_of(Arc::default(), 1);
    let ring = handler.ring(Some(key(1)));
    let names: Vec<&str> = ring
        .shares
        .iter()
        .map(|share| share.name.as_str())
        .collect();
    assert_eq!(names, ["a", "b", "c"]);
    let sum: f64 = ring.shares.iter().map(|share| share.share).sum();
    assert!((sum - 1.0).abs() < 1e-9, "{sum}");
    assert_eq!(ring.key.unwrap().proposed.len(), 2);
}

#[tokio::test]
async fn malformed_queries_get_an_error_reply() {
    let handler = handler_of(Arc::default(), 1);
    for query in [&b""[..], b"{\"future\":1}", b"\xff"] {
        let reply = handler.fan_out.serve_query(query).await;
        assert!(
            reply.starts_with(b"{\"error\":\"this member cannot parse"),
            "{reply:?}"
        );
    }
}

/// Sends a raw request to a loopback server, and returns the whole response.
async fn raw(address: SocketAddr, request: &str) -> String {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// The expected status, the method and path, and the headers, beginning with the value of `Host`.
const CASES: [(u16, &str, &str); 23] = [
    (503, "GET /healthz", "localhost"),
    (200, "GET /v1/ring", "127.0.0.1:1"),
    (200, "GET /v1/ring", "[::1]:8060"),
    (
        200,
        "GET /v1/ring",
        "LOCALHOST:8060\r\nOrigin: http://localhost:8060",
    ),
    (403, "GET /v1/ring", "evil.example"),
    (403, "GET /v1/ring", "127.0.0.1.evil.example"),
    (
        403,
        "GET /v1/ring",
        "localhost\r\nOrigin: https://evil.example",
    ),
    (403, "GET /v1/ring", "localhost\r\nOrigin: null"),
    (403, "POST /v1/leave", "localhost"),
    (403, "POST /v1/drain", "localhost"),
    (405, "GET /v1/undrain", "localhost"),
    (200, "POST /v1/undrain", "localhost\r\nX-Callring: 1"),
    (200, "GET /v1/safe-to-stop", "localhost"),
    (400, "GET /v1/ring?k=1", "localhost"),
    (400, "GET /v1/ring?key=12", "localhost"),
    (400, "GET /v1/calls?limit=0", "localhost"),
    (400, "GET /v1/calls?state=gone", "localhost"),
    (404, "GET /v2", "localhost"),
    (405, "GET /v1/calls/KEY/hangup", "localhost"),
    (403, "POST /v1/calls/KEY/hangup", "localhost"),
    (
        403,
        "POST /v1/calls/KEY/hangup",
        "localhost\r\nContent-Type: text/plain",
    ),
    (
        200,
        "POST /v1/calls/KEY/hangup",
        "localhost\r\nX-Callring: 1",
    ),
    (
        200,
        "POST /v1/calls/KEY/hangup",
        "localhost\r\nContent-Type: application/json; charset=utf-8",
    ),
];

/// Checks access control and error statuses, and how the client reports them.
#[tokio::test]
async fn http_requests_get_the_expected_status() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let handler = handler_of(Arc::default(), 2);
    let server = tokio::spawn(serve(listener, handler, Access::default(), async {
        let _ = stopped.await;
    }));
    for (status, line, headers) in CASES {
        let line = line.replace("KEY", &key(1).to_string());
        let request = format!("{line} HTTP/1.1\r\nHost: {headers}\r\nConnection: close\r\n\r\n");
        let response = raw(address, &request).await;
        assert_eq!(response[9..12], status.to_string(), "{request}{response}");
        assert_contains(&response, "x-content-type-options: nosniff");
    }

    let client = Client::new(&format!("http://{address}/")).unwrap();
    let status: StatusResponse = client.get_async("/v1/status").await.unwrap();
    assert_eq!(status.unreachable, ["c"]);
    assert_eq!(status.status.verdict.as_str(), "critical");
    let signal = |nonce| format!("/v1/calls/{}/signal", key(nonce));
    let taken: Value = client.post_async(&signal(1), "[1]".into()).await.unwrap();
    assert_eq!(taken["key"], key(1).to_string());
    let refused = |text: &str, status| {
        Err(ClientError::Rejected {
            status,
            text: text.into(),
        })
    };
    let post = async |nonce, body: Vec<u8>| {
        let path = signal(nonce);
        client.post_async::<Value>(&path, body.into()).await
    };
    assert_eq!(post(2, b"[1]".to_vec()).await, refused("no such call", 409));
    let error = post(1, b"[1".to_vec()).await.unwrap_err().to_string();
    assert!(error.starts_with("the body is not valid JSON"), "{error}");
    let large = format!("\"{}\"", "x".repeat(17_000)).into_bytes();
    assert!(matches!(
        post(1, large).await,
        Err(ClientError::Rejected { status: 413, .. })
    ));

    let _ = stop.send(());
    server.await.unwrap().unwrap();
    let error = client.get_async::<Value>("/v1/status").await;
    let error = error.unwrap_err().to_string();
    assert_starts_with(&error, &format!("no response from http://{address}: "));
}

#[test]
fn client_validates_urls_and_escapes_parameters() {
    for bad in [
        "",
        "127.0.0.1:8060",
        "ftp://127.0.0.1:8060",
        "http://a/b",
        "http://a?b",
    ] {
        assert!(
            matches!(Client::new(bad), Err(ClientError::Url(_))),
            "{bad}"
        );
    }
    for good in [
        "http://127.0.0.1:8060",
        "http://localhost",
        "http://[::1]:1/",
    ] {
        assert!(Client::new(good).is_ok(), "{good}");
    }
    let token = |url: &str| {
        let token = Some("0123456789abcdef".to_owned());
        let credentials = Credentials {
            ca_pem: None,
            token,
        };
        Client::with(url, &credentials).map_err(|error| error.to_string())
    };
    let client = token("http://[::1]:1").unwrap();
    assert_eq!(format!("{client:?}"), "Client(\"http://[::1]:1\")");
    let clear = token("http://10.0.0.1:1").unwrap_err();
    assert_starts_with(&clear, "the token would be sent unencrypted");
    let blind = token("https://10.0.0.1:1").unwrap_err();
    assert!(blind.starts_with("https:// needs the CA"), "{blind}");
    let path = Client::path(
        "/v1/calls",
        &[("a", None), ("from", Some("sip:a&b")), ("limit", Some("3"))],
    );
    assert_eq!(path, "/v1/calls?from=sip%3Aa%26b&limit=3");
}

/// A user that two members list appears once, with the newer record.
#[tokio::test]
async fn each_user_is_listed_once() {
    let handler = handler_of(Arc::default(), 1);
    let listed = |limit| {
        let filter = UserFilter {
            limit,
            ..UserFilter::default()
        };
        crate::registrar::admin::list(&handler, filter)
    };
    let response = listed(9).await;
    let users = response.registrations.iter();
    let users: Vec<(&str, &str)> = users.map(|user| (&*user.aor, &*user.owner)).collect();
    let alice = ("sip:alice@example.com", "b");
    assert_eq!(users, [alice, ("sip:zoe@example.com", "a")]);
    let binding = &response.registrations[0].contacts[0];
    assert_eq!((&*binding.member, binding.q), ("b", 0.5));
    assert_eq!(
        (response.more, response.unreachable),
        (false, vec!["c".to_owned()])
    );
    let response = listed(1).await;
    assert_eq!((response.registrations.len(), response.more), (1, true));
}

#[tokio::test(start_paused = true)]
async fn list_names_a_member_whose_shard_does_not_respond() {
    let calls = handler_of(Arc::default(), 2).calls(up_to(100)).await;
    assert_eq!(calls.unreachable, ["a", "c"]);
}
