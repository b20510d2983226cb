//! A bot that speaks the Media Streams protocol and returns the audio that it receives.

use std::error::Error;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};

use serde_json::{Value, json};

/// Serves each connection on its own thread, until the process is killed.
pub(super) fn serve(at: SocketAddr) -> io::Result<()> {
    for stream in TcpListener::bind(at)?.incoming().flatten() {
        // A connection ends with an error, which the node reports if it matters.
        std::thread::Builder::new().spawn(|| drop(echo(stream)))?;
    }
    Ok(())
}

fn echo(stream: TcpStream) -> Result<(), Box<dyn Error>> {
    stream.set_nodelay(true)?;
    let mut socket = tungstenite::accept(stream)?;

    loop {
        // A frame without JSON, such as a ping, is ignored.
        let message: Value =
            serde_json::from_slice(&socket.read()?.into_data()).unwrap_or_default();
        if message["event"] == "media" {
            let media = json!({"payload": message["media"]["payload"]});
            let echo = json!({"event": "media", "streamSid": message["streamSid"], "media": media});
            socket.send(echo.to_string().into())?;
        } else if message["dtmf"]["digit"] == "#" {
            socket.close(None)?;
        }
    }
}
