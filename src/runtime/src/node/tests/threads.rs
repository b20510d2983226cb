//! Tests of the shards' moves between the shared thread and their own.

use super::*;

/// Returns the sorted names of the threads on which the two shards respond.
async fn threads(client: &UdpSocket) -> [String; 2] {
    let mut names = [String::new(), String::new()];
    for (name, request) in names.iter_mut().zip(["thread", "on thread"]) {
        client.send(request.as_bytes()).await.unwrap();
        let mut buffer = [0; 64];
        let length = client.recv(&mut buffer).await.unwrap();
        *name = String::from_utf8_lossy(&buffer[..length]).into();
    }
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_share_a_thread_except_while_it_is_busy() {
    let (node, _) = start(config("moving")).await;
    let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    client.connect(node.sip_addrs()[0].0).await.unwrap();

    let wait_until_together = async || {
        while threads(&client).await != ["callring-shared"; 2] {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let moves = async {
        wait_until_together().await;
        while threads(&client).await != ["callring-0", "callring-1"] {
            client.send(b"spin").await.unwrap();
        }
        wait_until_together().await;
    };
    timeout(Duration::from_mins(2), moves).await.unwrap();
    node.shutdown().await;
}
