//! A scripted UA that registers, and a mock of the registrar's webhooks.

use std::fmt::Display;

use callring_proto::app::{TaskError, TaskRun};
use callring_proto::base::task::Post;
use callring_proto::sip::Message;
use callring_testkit::{
    MS, URL, USERS, UaConnection, World, authorization, crlf, request, response,
};
use serde_json::Value;

pub(super) struct Device {
    /// Its Call-ID, and the user part of its Contact.
    pub(super) name: &'static str,
    pub(super) login: (&'static str, &'static str),
    /// The user that it registers.
    pub(super) user: &'static str,
    pub(super) address: String,
    pub(super) node: usize,
    pub(super) conn: Option<UaConnection>,
    /// Its Contact and other headers.
    pub(super) fields: String,
    pub(super) cseq: u32,
}

impl Device {
    /// A UA of alice's.
    pub(super) fn new(name: &'static str, port: u16, node: usize) -> Self {
        let address = format!("192.0.2.9:{port}");
        let fields = format!("Contact: <sip:{name}@{address}>\n");
        Self {
            name,
            login: USERS[0],
            user: "alice",
            address,
            node,
            conn: None,
            fields,
            cseq: 0,
        }
    }

    fn send(&mut self, world: &mut World, text: impl Display) {
        match &mut self.conn {
            Some(conn) => conn.write(world, text),
            None => world.packet_from(&self.address, self.node, crlf(text).into()),
        }
    }

    /// Sends a REGISTER with these credentials and returns what the nodes send.
    pub(super) fn send_register(&mut self, world: &mut World, credentials: &str) -> String {
        self.cseq += 1;
        let branch = format!("{}{}", self.name, self.cseq);
        let extra = format!("{}{credentials}", self.fields);
        let register = request("REGISTER", self.name, self.cseq, &branch, &extra).contact("");
        let to = format!("<sip:{}@example.com>", self.user);
        self.send(world, register.sent_by(&self.address).to(&to));
        world.advance(30 * MS)
    }

    /// Responds to the latest challenge.
    pub(super) fn authenticate(&mut self, world: &mut World) -> String {
        let challenge = world.latest("401 REGISTER").message;
        let credentials = authorization(&challenge, "REGISTER", self.login);
        self.send_register(world, &credentials)
    }

    pub(super) fn register(&mut self, world: &mut World) -> String {
        assert_eq!(self.send_register(world, ""), "401 REGISTER");
        self.authenticate(world)
    }

    /// The requests that were sent to it.
    pub(super) fn received(&self, world: &World) -> Vec<Message> {
        let uri = format!("sip:{}@", self.name);
        let all = world.sent.iter().map(|sent| &sent.message);
        all.filter(|message| message.request_uri().starts_with(&uri))
            .cloned()
            .collect()
    }

    /// Responds to the latest request that it received.
    pub(super) fn respond(&mut self, world: &mut World, status: u16) -> String {
        let request = self.received(world).pop().expect("a request was received");
        let bytes = response(&request, status, &format!("To-tag: {}", self.name), "");
        self.send(world, String::from_utf8_lossy(&bytes));
        world.advance(30 * MS)
    }
}

pub(super) fn body((_, run): &(usize, TaskRun)) -> Value {
    let post = Post::read(&run.task.payload).expect("a post");
    assert_eq!((&*run.task.name, &*post.url), (Post::NAME, URL));
    serde_json::from_slice(&post.body).expect("JSON")
}

/// Completes all pending posts with this body, or with a timeout, and returns their JSON.
pub(super) fn serve(world: &mut World, answer: Option<&str>) -> Vec<Value> {
    let posted = std::mem::take(&mut world.tasks);
    for post in &posted {
        let outcome = answer.map(|json| json.to_owned().into());
        world.task_done(post, outcome.ok_or(TaskError::TimedOut));
    }
    posted.iter().map(body).collect()
}
