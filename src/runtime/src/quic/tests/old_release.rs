//! A member that is too old gets no link, and one of release 0.1.2 does.

use callring_proto::cluster::wire::HelloRefusal;

use super::*;

const REFUSED: Greeting = Greeting::Refused(HelloRefusal::Version {
    min: VERSION,
    max: VERSION,
});

/// Returns the hello of node `b` as an earlier release sends it.
fn hello_of_b(incarnation: Incarnation, wire_max: u8) -> Hello {
    Hello {
        name: "b".into(),
        incarnation,
        address: ([127, 0, 0, 1], 1).into(),
        shards: 2,
        wire_min: 2,
        wire_max,
        session: 0,
        known: 0,
    }
}

/// Sends `hello` to `node` on a new connection, and returns the response.
async fn greet(ca: &Ca, node: &Node, mut hello: Hello) -> Greeting {
    let tls = FabricTls::new(&ca.pki("b"), "b").unwrap();
    let endpoint = quinn::Endpoint::client(([127, 0, 0, 1], 0).into()).unwrap();
    hello.address = endpoint.local_addr().unwrap();
    let connecting = endpoint.connect_with(tls.client.clone(), node.fabric.address(), ANY_NAME);
    let connection = connecting.unwrap().await.unwrap();

    let (mut send, mut receive) = connection.open_bi().await.unwrap();
    hello::write(&mut send, &Greeting::Hello(hello))
        .await
        .unwrap();
    hello::read(&mut receive).await.unwrap()
}

/// Returns the reason that `node` logs for refusing `hello`.
fn reason(node: &Node, hello: &Hello) -> String {
    let reason = node
        .fabric
        .table()
        .old_releases
        .reason(NodeId::of("b"), hello);
    reason.expect("it is too old").to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_below_wire_version_four_is_refused() {
    let ca = Ca::new("test");
    let a = Node::start(&ca.pki("a"), "a");

    let old = hello_of_b(incarnation(1), 3);
    assert_eq!(greet(&ca, &a, old.clone()).await, REFUSED);
    assert_eq!(
        reason(&a, &old),
        "it supports only wire version 3, and version 4 is required; upgrade every member to 0.1.2 \
         first, without `wire_max`"
    );

    let response = greet(&ca, &a, hello_of_b(incarnation(1), 4)).await;
    assert!(matches!(response, Greeting::Welcome(_)), "{response:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_before_0_1_2_loses_its_link_until_it_is_upgraded() {
    let ca = Ca::new("test");
    let mut a = Node::start(&ca.pki("a"), "a");
    let b = Node::start(&ca.pki("b"), "b");
    let (_, session) = link_up(&b, &mut a).await;
    let set_release = |a: &Node, version: &str| {
        let mut other = b.info(1);
        other.meta.version = version.into();
        let me = a.info(1);
        a.fabric.set_view(&View::new(1, me.id, vec![me, other]));
    };
    let hello = hello_of_b(incarnation(1), 4);

    set_release(&a, "0.1.2+237f7e7f");
    assert_eq!(
        a.fabric
            .table()
            .old_releases
            .reason(NodeId::of("b"), &hello),
        None
    );

    set_release(&a, "0.1.1+2c442610");
    assert_eq!(a.down(0).await, session);
    assert_eq!(
        reason(&a, &hello),
        "it runs release 0.1.1+2c442610; upgrade every member to 0.1.2 first"
    );

    let rejoined = Incarnation {
        number: 2,
        ..hello.incarnation
    };
    assert_eq!(greet(&ca, &a, hello_of_b(rejoined, 4)).await, REFUSED);

    let upgraded = Incarnation {
        number: 3,
        boot: rejoined.boot + 1,
    };
    let response = greet(&ca, &a, hello_of_b(upgraded, 4)).await;
    assert!(matches!(response, Greeting::Welcome(_)), "{response:?}");
}
