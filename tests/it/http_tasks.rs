//! HTTP tasks between a real node and a real server: methods, headers, the idempotency key, and the
//! tasks of an ended call at a node that stops.

use std::net::SocketAddr;

use callring::tools::phone::AckRule;
use callring::{App, Call, Event, Node, NodeConfig, Reply, Task};
use tokio::runtime::Runtime;

use crate::harness::http_server::server;
use crate::harness::{TIMEOUT, invite, new_phone, wait_for};

const TOKEN: &str = "Bearer 6f1d0c1e";

/// Rejects each call, and starts these tasks from its last event.
struct AtEnd(Vec<Task>);

impl App for AtEnd {
    type State = ();

    fn name(&self) -> &'static str {
        "at-end"
    }

    fn on_event(&self, call: &mut Call<'_, ()>, event: Event) {
        match event {
            Event::Request { id, .. } => call.respond(id, Reply::new(486)),
            Event::Ended { .. } => {
                for (id, task) in (0..).zip(&self.0) {
                    call.run_task(id, task.clone());
                }
            }
            _ => {}
        }
    }
}

fn config(tasks: Vec<Task>) -> NodeConfig {
    let listen = SocketAddr::from(([127, 0, 0, 1], 0));
    NodeConfig::standalone("n", listen, AtEnd(tasks))
}

/// Starts a node and places a call.
fn after_call(runtime: &Runtime, config: NodeConfig) -> Node {
    let node = runtime.block_on(Node::start(config)).unwrap();
    let (_, response) = invite(&new_phone(), node.sip_addrs()[0].0, "x", AckRule::Same);
    assert_eq!(response.status, 486);
    node
}

/// Waits for a service error that contains `text`, and returns it.
fn service_error(node: &Node, text: &str) -> String {
    wait_for(|| {
        let failing = node.tasks().errors().failing();
        let found = failing.iter().find(|service| service.text.contains(text));
        found
            .map(|service| service.text.clone())
            .ok_or_else(|| format!("{failing:?}"))
    })
}

#[test]
fn request_has_its_method_headers_and_idempotency_key() {
    let (url, requests) = server();
    let tasks = vec![
        Task::delete(&url),
        Task::get(&url).header("Authorization", TOKEN),
        Task::patch(&url, &[1])
            .header("Content-Type", "application/merge-patch+json")
            .header("User-Agent", "billing"),
        Task::post(&url, &[2]),
        Task::put(&url, &[3]).header("IDEMPOTENCY-KEY", "own"),
    ];
    let runtime = Runtime::new().unwrap();
    let node = after_call(&runtime, config(tasks));

    let mut received = [(); 5].map(|()| requests.recv_timeout(TIMEOUT).unwrap());
    received.sort_by_key(|request| request.head[0].clone());
    let summaries = received.each_ref().map(|request| {
        request.respond("200 OK", "");
        let content_type = request.values("content-type").join(", ");
        format!("{} {content_type} {}", request.head[0], request.body)
    });
    assert_eq!(
        summaries.each_ref().map(|summary| summary.trim_end()),
        [
            "DELETE / HTTP/1.1",
            "GET / HTTP/1.1",
            "PATCH / HTTP/1.1 application/merge-patch+json [1]",
            "POST / HTTP/1.1 application/json [2]",
            "PUT / HTTP/1.1 application/json [3]",
        ]
    );

    let [delete, get, patch, post, put] = &received;
    assert_eq!(get.values("authorization"), [TOKEN]);
    assert_eq!(patch.values("user-agent"), ["billing"]);
    assert_eq!(put.values("idempotency-key"), ["own"]);
    assert_eq!(post.values("idempotency-key").len(), 1);
    assert_ne!(
        post.values("idempotency-key"),
        delete.values("idempotency-key")
    );
    runtime.block_on(node.shutdown());
}

#[test]
fn stopping_node_waits_for_the_retry_of_a_charge() {
    let (url, requests) = server();
    let charge = Task::post(&url, &60).header("Authorization", TOKEN);
    let runtime = Runtime::new().unwrap();
    let node = after_call(&runtime, config(vec![charge]));

    let first = requests.recv_timeout(TIMEOUT).unwrap();
    first.respond("500 Internal Server Error", &format!("no {TOKEN} now"));
    let error = service_error(&node, "500");
    assert!(error.ends_with("no Bearer [redacted]"), "{error}");

    let stopped = runtime.spawn(async move { node.stop().await });
    for status in ["500 Internal Server Error", "200 OK"] {
        let retry = requests.recv_timeout(TIMEOUT).unwrap();
        assert_eq!(retry.head, first.head);
        retry.respond(status, "");
    }
    runtime.block_on(stopped).unwrap().unwrap();
}

#[test]
fn task_is_repeated_within_its_run_after_429_503_and_a_reset() {
    let (url, requests) = server();
    // The node starts no second run of such a task.
    let task = Task::post(&url, &60).best_effort().timeout(TIMEOUT);
    let runtime = Runtime::new().unwrap();
    let node = after_call(&runtime, config(vec![task]));

    let head = requests.recv_timeout(TIMEOUT).unwrap().head;
    for status in ["503 Busy", "429 Slow Down\r\nRetry-After: 1", "200 OK"] {
        let retry = requests.recv_timeout(TIMEOUT).unwrap();
        assert_eq!(retry.head, head);
        retry.respond(status, "");
    }
    assert_eq!(node.tasks().errors().failing(), []);
    runtime.block_on(node.shutdown());
}

#[test]
fn invalid_task_of_the_last_event_is_a_service_error() {
    let (url, requests) = server();
    let invalid = Task::get(&url).header("Authorization", &format!("{TOKEN}\n"));
    let runtime = Runtime::new().unwrap();
    let node = after_call(&runtime, config(vec![invalid]));

    let error = service_error(&node, "authorization is not printable ASCII");
    assert!(!error.contains(TOKEN), "{error}");
    runtime.block_on(node.shutdown());
    assert!(requests.try_recv().is_err());
}
