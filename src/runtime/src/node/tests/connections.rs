//! Tests of inbound SIP connections (FLOWS.md F1, F9): shards receive complete messages, and their
//! output reaches the client.

use std::io::{Read as _, Write as _};

use callring_proto::base::flow::Transport;
use callring_testkit::text::assert_starts_with;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::*;
use crate::node::SipCertificate;

const REQUEST: &str = "OPTIONS sip:a SIP/2.0\r\nVia: SIP/2.0/TCP h;branch=z9hG4bK1\r\n\
                     From: <sip:a@h>;tag=1\r\nTo: <sip:b@h>\r\nCall-ID: c\r\nCSeq: 1 OPTIONS\r\n\
                     Content-Length: 2\r\n\r\nhi";

/// Starts a node with a listener for each transport, and returns their addresses.
async fn listening(
    ca: &Ca,
    all: &[Transport],
    change: impl FnOnce(&mut NodeConfig),
) -> (Node, Vec<SocketAddr>) {
    let mut config = config("phones");
    let listen = |transport: &Transport| SipListener::over(*transport, LOOPBACK.into());
    config.sip = all.iter().map(listen).collect();
    config.certificates = ["one.example.com", "two.example.com"]
        .map(|name| {
            let pki = ca.pki(name);
            SipCertificate {
                name: name.into(),
                chain_pem: pki.cert_pem,
                key_pem: pki.key_pem,
            }
        })
        .into();
    change(&mut config);
    let (node, _) = start(config).await;
    let addresses = node.sip_addrs().iter().map(|(address, _)| *address);
    let addresses = addresses.collect();
    (node, addresses)
}

/// Reads and checks `expected`.
async fn expect(stream: &mut (impl AsyncRead + Unpin), expected: &str) {
    let mut received = vec![0; expected.len()];
    let read = timeout(Duration::from_secs(5), stream.read_exact(&mut received));
    read.await.expect("in time").unwrap();
    assert_eq!(String::from_utf8_lossy(&received), expected);
}

/// Exchanges split messages, pipelined messages and a keep-alive.
async fn assert_echoes(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    for cut in [1, 20, REQUEST.len() - 1] {
        let (one, other) = REQUEST.split_at(cut);
        stream.write_all(one.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        tokio::task::yield_now().await;
        stream.write_all(other.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        expect(&mut stream, REQUEST).await;
    }
    let several = format!("{REQUEST}\r\n{REQUEST}");
    stream.write_all(several.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    expect(&mut stream, &REQUEST.repeat(2)).await;
    stream.write_all(b"\r\n\r\n").await.unwrap();
    stream.flush().await.unwrap();
    expect(&mut stream, "\r\n").await;
}

/// A reload sets such a deadline. A stall of the same length would close the connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadline_in_the_past_closes_no_connection() {
    let ca = Ca::new("test");
    let (node, at) = listening(&ca, &[Transport::Udp, Transport::Tcp], |_| ()).await;
    let mut stream = TcpStream::connect(at[1]).await.unwrap();

    let overdue = REQUEST.replacen("sip:a ", "sip:overdue ", 1);
    stream.write_all(overdue.as_bytes()).await.unwrap();
    expect(&mut stream, &overdue).await;

    assert_echoes(stream).await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_are_echoed_over_tcp() {
    let ca = Ca::new("test");
    let (node, at) = listening(&ca, &[Transport::Udp, Transport::Tcp], |_| ()).await;
    assert_eq!(node.sip_urls()[1], format!("tcp://{}", at[1]));
    // One connection for each shard.
    for _ in 0..2 {
        assert_echoes(TcpStream::connect(at[1]).await.unwrap()).await;
    }
    eventually(|| node.stream_stats().lost == [("closed", 2)]).await;
    let mut lost = TcpStream::connect(at[1]).await.unwrap();
    let unframed = REQUEST.replace("Content-Length: 2\r\n", "");
    lost.write_all(unframed.as_bytes()).await.unwrap();
    let mut received = String::new();
    timeout(Duration::from_secs(5), lost.read_to_string(&mut received))
        .await
        .expect("the node closes it")
        .unwrap();
    assert_starts_with(&received, "SIP/2.0 400 Content-Length is missing\r\n");
    eventually(|| node.stream_stats().lost.contains(&("misused", 1))).await;
    // The UDP listener is unaffected.
    let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    client.send_to(b"hello", at[0]).await.unwrap();
    let mut buffer = [0; 9];
    assert_eq!(client.recv(&mut buffer).await.unwrap(), 5);
    node.shutdown().await;
}

/// Both TLS 1.2 and 1.3 are covered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_certificate_is_selected_by_sni() {
    let ca = Ca::new("test");
    let (node, at) = listening(&ca, &[Transport::Tls], |_| ()).await;
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let connector = TlsConnector::from(Arc::new(ca.tls_client(version)));
        for name in ["one.example.com", "two.example.com"] {
            let stream = TcpStream::connect(at[0]).await.unwrap();
            let name = ServerName::try_from(name).unwrap();
            let stream = connector.connect(name, stream).await;
            assert_echoes(stream.expect("the certificate matches the name")).await;
        }
        let stream = TcpStream::connect(at[0]).await.unwrap();
        let other = ServerName::try_from("three.example.com").unwrap();
        assert!(connector.connect(other, stream).await.is_err());
    }
    let refused = |node: &Node| node.stream_stats().handshakes.contains(&("tls", 2));
    eventually(|| refused(&node)).await;
    node.shutdown().await;
}

/// A client that has already closed must not cost a signature. `TCP_CORK` sends its hello and FIN
/// in one segment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg(target_os = "linux")]
async fn client_hello_followed_by_fin_is_ignored() {
    let ca = Ca::new("test");
    let (node, at) = listening(&ca, &[Transport::Tls], |_| ()).await;
    let client = Arc::new(ca.tls_client(&rustls::version::TLS13));
    let name = ServerName::try_from("one.example.com").unwrap();
    let mut client = rustls::ClientConnection::new(client, name).unwrap();
    let mut stream = std::net::TcpStream::connect(at[0]).unwrap();
    socket2::SockRef::from(&stream).set_tcp_cork(true).unwrap();
    client.write_tls(&mut stream).unwrap();
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    let mut received = Vec::new();
    let _ = stream.read_to_end(&mut received); // fails if it was closed unread
    assert_eq!(received.len(), 0);
    node.shutdown().await;
}

/// Opens a WebSocket, sends a request and returns the response.
fn websocket_exchange(
    at: SocketAddr,
    path: &str,
    origin: &str,
    protocol: &str,
) -> Result<String, String> {
    use tungstenite::client::IntoClientRequest as _;
    use tungstenite::{Message, client};
    let stream = std::net::TcpStream::connect(at).unwrap();
    stream
        .set_read_timeout(Some(Duration::from_secs(5)))
        .unwrap();
    let mut request = format!("ws://{at}{path}").into_client_request().unwrap();
    let headers = request.headers_mut();
    headers.insert("Origin", origin.parse().unwrap());
    headers.insert("Sec-WebSocket-Protocol", protocol.parse().unwrap());
    let (mut socket, response) = client(request, stream).map_err(|error| error.to_string())?;
    assert_eq!(response.headers()["Sec-WebSocket-Protocol"], "sip");
    socket.send(Message::Ping("are you there".into())).unwrap();
    assert!(matches!(socket.read().unwrap(), Message::Pong(_)));
    socket.send(Message::Text(REQUEST.into())).unwrap();
    let answer = socket.read().unwrap().into_text().unwrap();
    socket.close(None).unwrap();
    while socket.read().is_ok() {}
    Ok(answer.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn websocket_checks_path_origin_and_subprotocol() {
    let ca = Ca::new("test");
    let (node, at) = listening(&ca, &[Transport::Ws], |config| {
        config.sip[0].path = Some("/sip".into());
        config.sip[0].origins = vec!["https://app.example.com".into()];
    })
    .await;
    let at = at[0];
    let browsed = tokio::task::spawn_blocking(move || {
        let app = "https://app.example.com";
        [
            websocket_exchange(at, "/sip", app, "chat, sip"),
            websocket_exchange(at, "/", app, "sip"),
            websocket_exchange(at, "/sip", "https://evil.example.com", "sip"),
            websocket_exchange(at, "/sip", app, "chat"),
        ]
    });
    let [good, path, origin, protocol] = browsed.await.unwrap();
    assert_eq!(good.as_deref(), Ok(REQUEST));
    for (refused, status) in [(path, "404"), (origin, "403"), (protocol, "400")] {
        let why = refused.unwrap_err();
        assert!(why.contains(status), "{why}");
    }
    let closed = || node.stream_stats().lost == [("closed", 1)];
    eventually(closed).await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tcp_port_in_use_fails_to_start() {
    let ca = Ca::new("test");
    let (node, at) = listening(&ca, &[Transport::Tcp], |_| ()).await;
    let mut second = config("second");
    second.sip = vec![SipListener::over(Transport::Tcp, at[0])];
    let refused = Node::start(second).await.err();
    assert!(matches!(refused, Some(StartError::Bind { .. })));
    // A client that does not read must not delay shutdown.
    let mut idle = std::net::TcpStream::connect(at[0]).unwrap();
    idle.write_all(REQUEST.as_bytes()).unwrap();
    node.shutdown().await;
    let mut rest = Vec::new();
    let _ = idle.read_to_end(&mut rest);
}

/// Queued data is written before the close, and later messages from the client still reach the
/// shard.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_closes_a_connection_quietly() {
    let ca = Ca::new("test");
    let (node, at) = listening(&ca, &[Transport::Tcp], |_| ()).await;
    let mut client = TcpStream::connect(at[0]).await.unwrap();
    let bye = REQUEST.replace("OPTIONS", "BYE");
    client.write_all(bye.as_bytes()).await.unwrap();
    expect(&mut client, &bye).await;
    let end = timeout(Duration::from_secs(5), client.read_u8()).await;
    assert!(end.expect("the node closes it").is_err());
    client.write_all(REQUEST.as_bytes()).await.unwrap();
    // The shard received it, and its response could not be written.
    eventually(|| node.node_stats().stream_writes_lost == 1).await;
    drop(client);
    eventually(|| node.stream_stats().lost == [("ours", 1)]).await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_handshakes_do_not_block_other_clients() {
    let ca = Ca::new("test");
    let (node, at) = listening(&ca, &[Transport::Tls, Transport::Ws], |_| ()).await;
    let mut silent = Vec::new();
    for address in at.iter().cycle().take(60) {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(&[22]).await.unwrap();
        silent.push(stream);
    }
    let connector = TlsConnector::from(Arc::new(ca.tls_client(&rustls::version::TLS13)));
    let stream = TcpStream::connect(at[0]).await.unwrap();
    let name = ServerName::try_from("one.example.com").unwrap();
    assert_echoes(connector.connect(name, stream).await.unwrap()).await;
    let ended = node.stream_stats().handshakes;
    assert!(ended.iter().all(|(how, _)| *how != "slow"), "{ended:?}");
    node.shutdown().await;
}
