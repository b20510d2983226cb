//! An HTTP server whose requests a test responds to one by one.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, channel};

/// A received request, which awaits its response.
pub(crate) struct Request {
    pub(crate) head: Vec<String>,
    pub(crate) body: String,
    pub(crate) stream: TcpStream,
}

impl Request {
    fn read(stream: TcpStream) -> Self {
        let mut reader = BufReader::new(stream.try_clone().unwrap());
        let lines = (&mut reader).lines().map(Result::unwrap);
        let mut request = Self {
            head: lines.take_while(|line| !line.is_empty()).collect(),
            body: String::new(),
            stream,
        };

        let length = request.values("content-length").pop();
        let length = length.map_or(0, |length| length.parse().unwrap());
        let mut body = reader.take(length);
        body.read_to_string(&mut request.body).unwrap();
        request
    }

    pub(crate) fn values(&self, name: &str) -> Vec<&str> {
        let fields = self.head.iter().filter_map(|line| line.split_once(": "));
        let named = fields.filter(|(other, _)| *other == name);
        named.map(|(_, value)| value).collect()
    }

    pub(crate) fn respond(&self, status: &str, body: &str) {
        let length = body.len();
        let head = format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}");
        write!(&self.stream, "{head}\r\n\r\n{body}").unwrap();
    }
}

/// Starts a server, and returns its URL and its requests.
pub(crate) fn server() -> (String, Receiver<Request>) {
    let socket = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", socket.local_addr().unwrap());
    let (sender, requests) = channel();
    std::thread::spawn(move || {
        let mut streams = socket.incoming().map(Result::unwrap);
        streams.try_for_each(|stream| sender.send(Request::read(stream)).ok())
    });
    (url, requests)
}
