//! A phone of any user at any address, and the URLs that a registrar posts to.

use callring_proto::app::{TaskError, TaskRun};
use callring_proto::base::task::Post;
use callring_proto::sip::{Message, ResponseBuilder};
use serde_json::Value;

use crate::logins::answer;
use crate::world::{Line, MS, PHONE, USERS, World, request};

pub(super) const URL: &str = "http://192.0.2.5/";

pub(super) struct Device {
    /// Its Call-ID, and the user part of its Contact.
    pub(super) name: &'static str,
    pub(super) login: (&'static str, &'static str),
    /// Whom it registers.
    pub(super) user: &'static str,
    pub(super) address: String,
    pub(super) node: usize,
    pub(super) line: Option<Line>,
    /// Its Contact, and other fields.
    pub(super) fields: String,
    pub(super) cseq: u32,
}

impl Device {
    /// One of alice's.
    pub(super) fn new(name: &'static str, port: u16, node: usize) -> Self {
        let address = format!("192.0.2.9:{port}");
        let fields = format!("Contact: <sip:{name}@{address}>\n");
        Self {
            name,
            login: USERS[0],
            user: "alice",
            address,
            node,
            line: None,
            fields,
            cseq: 0,
        }
    }

    fn sends(&mut self, world: &mut World, text: &str) {
        match &mut self.line {
            Some(line) => world.write(line, text),
            None => world.packet_from(&self.address, self.node, text.replace('\n', "\r\n").into()),
        }
    }

    /// A REGISTER that shows this; what is said within a moment.
    pub(super) fn shows(&mut self, world: &mut World, shown: &str) -> String {
        self.cseq += 1;
        let branch = format!("{}{}", self.name, self.cseq);
        let text = request("REGISTER", self.name, self.cseq, &branch, shown)
            .replace(
                "To: <sip:ivr@192.0.2.1>",
                &format!("To: <sip:{}@example.com>", self.user),
            )
            .replace(&format!("Contact: <sip:a@{PHONE}>\n"), &self.fields)
            .replace(PHONE, &self.address);
        self.sends(world, &text);
        world.pass(30 * MS)
    }

    /// It answers the question that was put last.
    pub(super) fn proves(&mut self, world: &mut World) -> String {
        let asked = world
            .sent
            .iter()
            .rfind(|one| one.message.status() == Some(401));
        let shown = answer(
            &asked.expect("it was asked").message,
            "REGISTER",
            self.login,
        );
        self.shows(world, &shown)
    }

    pub(super) fn registers(&mut self, world: &mut World) -> String {
        assert_eq!(self.shows(world, ""), "401 REGISTER");
        self.proves(world)
    }

    /// The requests that were sent to it.
    pub(super) fn got(&self, world: &World) -> Vec<Message> {
        let uri = format!("sip:{}@", self.name);
        let all = world.sent.iter().map(|one| &one.message);
        all.filter(|one| one.request_uri().starts_with(&uri))
            .cloned()
            .collect()
    }

    /// It answers the last of them.
    pub(super) fn answers(&mut self, world: &mut World, status: u16) -> String {
        let request = self.got(world).pop().expect("it was asked");
        let bytes = ResponseBuilder::new(&request, status)
            .to_tag(self.name)
            .build()
            .unwrap();
        self.sends(world, &String::from_utf8_lossy(&bytes).replace('\r', ""));
        world.pass(30 * MS)
    }
}

pub(super) fn body((_, run): &(usize, TaskRun)) -> Value {
    let post = Post::read(&run.task.payload).expect("a post");
    assert_eq!((&*run.task.name, &*post.url), (Post::NAME, URL));
    serde_json::from_slice(&post.body).expect("JSON")
}

/// The URL says this to all that was posted, or is down. What that was.
pub(super) fn serve(world: &mut World, answer: Option<&str>) -> Vec<Value> {
    let posted = std::mem::take(&mut world.tasks);
    for post in &posted {
        let outcome = answer.map(|json| json.to_owned().into());
        world.task_done(post, outcome.ok_or(TaskError::TimedOut));
    }
    posted.iter().map(body).collect()
}

/// Who owns the one name that there is.
pub(super) fn owner(world: &mut World) -> usize {
    let found = (0..3).find(|node| world.is_up(*node) && !world.users(*node).is_empty());
    found.expect("somebody is registered")
}
