//! One shard that runs a remote application, without sockets. The test is the application and the
//! phones. Steps of media are written down and called done: real engines have tests of their own.

use std::sync::Arc;
use std::time::Duration;

use callring_apps::remote::errands::{ASK, Asked, Question, Verdict};
use callring_apps::remote::{Remote, Settings};
use callring_apps::sound::{Done, News, Step, WORK, Work, Worked};
use callring_proto::app::{Method, TaskRun};
use callring_proto::io::Input;
use serde::Serialize;
use serde_json::{Value, json};

use crate::b2bua::registered::with_registrar;
use callring_testkit::{ANSWER, CALLER, Desk, OFFER, SECOND, route};

pub(super) fn settings(media: bool) -> Settings {
    Settings {
        name: "menu",
        timeout: SECOND * 3,
        patience: SECOND * 20,
        fallback: None,
        hold: None,
        legless: SECOND * 600,
        dial_to: Vec::new(),
        media,
        recordings: true,
    }
}

pub(super) struct Bench {
    pub(super) desk: Desk,
    /// The number of the engine that lives; 0 if none does.
    pub(super) engine: u8,
    /// It does nothing for now.
    pub(super) is_slow: bool,
    steps: Vec<String>,
    /// Every question, for the schema.
    pub(super) asked: Vec<Value>,
    cseq: u32,
}

impl Bench {
    /// Somebody calls.
    pub(super) fn called(settings: Settings) -> Self {
        Self::invited(settings, "", OFFER)
    }

    pub(super) fn invited(settings: Settings, fields: &str, offer: &str) -> Self {
        let mut desk = with_registrar(Remote::new(settings, Arc::new(route)).into());
        desk.caller("INVITE", 1, fields, offer);
        Self {
            desk,
            engine: 1,
            is_slow: false,
            steps: Vec::new(),
            asked: Vec::new(),
            cseq: 1,
        }
    }

    /// Somebody has called, and these commands have answered him.
    pub(super) fn up(settings: Settings, commands: Value) -> Self {
        let mut bench = Self::called(settings);
        assert!(bench.on("incoming", commands).contains("200 INVITE"));
        bench.desk.caller("ACK", 1, "", "");
        bench.work();
        bench
    }

    /// The newest run of that task; those before it count no more.
    pub(super) fn take(&mut self, name: &str) -> Option<TaskRun> {
        let tasks = &mut self.desk.tasks;
        tasks.extract_if(.., |run| run.task.name == name).last()
    }

    pub(super) fn finish(&mut self, run: &TaskRun, outcome: &impl Serialize) -> String {
        self.desk.give(Input::TaskDone {
            key: run.key,
            number: run.number,
            epoch: run.epoch,
            outcome: Ok(postcard::to_stdvec(outcome).unwrap().into()),
        })
    }

    /// The question under way, or null.
    pub(super) fn event(&mut self) -> Value {
        self.work();
        let Some(run) = self.desk.tasks.iter().rfind(|run| run.task.name == ASK) else {
            return Value::Null;
        };
        let question: Question = postcard::from_bytes(&run.task.payload).unwrap();
        let mut event: Value = serde_json::from_str(&question.body).unwrap();
        assert_eq!(event["event"], question.event);
        event["try"] = question.tries.into();
        if self.asked.last() != Some(&event) {
            self.asked.push(event.clone());
        }
        event
    }

    /// What the phones hear after this verdict.
    pub(super) fn verdict(&mut self, verdict: Verdict) -> String {
        let run = self.take(ASK).expect("something is asked");
        let asked = Asked {
            tries: u32::from(verdict != Verdict::Overloaded),
            clock_ms: 1_000_000,
            verdict,
        };
        self.finish(&run, &asked) + &self.work()
    }

    pub(super) fn answer(&mut self, answer: &str) -> String {
        self.verdict(Verdict::Answered(answer.to_owned()))
    }

    /// The question is `KIND field=value ..`, and is answered with these commands.
    #[track_caller]
    pub(super) fn on(&mut self, expected: &str, commands: Value) -> String {
        let event = self.event();
        for word in expected.split(' ') {
            let (field, value) = word.split_once('=').unwrap_or(("event", word));
            assert_eq!(event[field].to_string().trim_matches('"'), value, "{event}");
        }
        self.answer(&json!({ "do": commands }).to_string())
    }

    #[track_caller]
    pub(super) fn hears(&mut self, expected: &str) {
        self.on(expected, json!([]));
    }

    /// Does what is asked of the engine. Each sound takes two seconds.
    pub(super) fn work(&mut self) -> String {
        let mut said = String::new();
        while !self.is_slow
            && let Some(run) = self.take(WORK)
        {
            let Work { step, mut memo, .. } = postcard::from_bytes(&run.task.payload).unwrap();
            let sdp = ANSWER.replace("audio 6", &format!("audio {}000", self.engine));
            let done = match &step {
                _ if self.engine == 0 => Done::Lost,
                Step::Move(lines) => {
                    Done::Moved(lines.iter().map(|it| (it.0, sdp.clone())).collect())
                }
                _ if memo.iter().any(|engine| *engine != self.engine) => Done::Lost,
                Step::Answer(..) | Step::Offer(..) => Done::Described(sdp),
                Step::Play(_, name) if name == "missing" => Done::Refused("no such file".into()),
                Step::Play(..) => Done::Plays(2_000),
                Step::Recorded(_) => Done::Recorded("there".into()),
                _ => Done::Nothing,
            };
            if done != Done::Lost {
                memo = vec![self.engine];
                self.steps.push(match step {
                    Step::Answer(line, _) => format!("Answer({line})"),
                    Step::Accept(line, _) => format!("Accept({line})"),
                    Step::Move(_) => "Move".to_owned(),
                    other => format!("{other:?}").replace('"', ""),
                });
            }
            said += &self.finish(&run, &Worked { memo, done });
        }
        said
    }

    /// What the engine has done since this was asked last.
    pub(super) fn steps(&mut self) -> String {
        self.work();
        std::mem::take(&mut self.steps).join(" ")
    }

    pub(super) fn news(&mut self, news: &News) -> String {
        self.desk.signal(&serde_json::to_string(news).unwrap()) + &self.work()
    }

    pub(super) fn pass(&mut self, seconds: u32) -> String {
        let tenth = |_| self.desk.pass(Duration::from_millis(100)) + &self.work();
        (0..=seconds * 10).map(tenth).collect()
    }

    /// The next request of the caller.
    pub(super) fn caller(&mut self, method: &str, fields: &str, body: &str) -> String {
        self.cseq += 1;
        let (cseq, tag, length) = (self.cseq, self.desk.tag_of_caller(), body.len());
        let text = format!(
            "{method} sip:ivr@192.0.2.1 SIP/2.0\r\n\
             Via: SIP/2.0/UDP {CALLER};branch=z9hG4bK{cseq}\r\n\
             From: <sip:a@192.0.2.9>;tag=a\r\nTo: <sip:ivr@192.0.2.1>;tag={tag}\r\nCall-ID: c\r\n\
             CSeq: {cseq} {method}\r\nMax-Forwards: 70\r\nContact: <sip:a@{CALLER}>\r\n\
             {fields}Content-Length: {length}\r\n\r\n{body}"
        );
        self.desk.receive(CALLER, text.into()) + &self.work()
    }

    /// Keys by INFO. What the last one is answered.
    pub(super) fn press(&mut self, keys: &str) -> String {
        let kind = "Content-Type: application/dtmf\r\n";
        let press = |_, key: char| self.caller("INFO", kind, &key.to_string());
        keys.chars().fold(String::new(), press)
    }

    pub(super) fn bye(&mut self) -> String {
        self.caller("BYE", "", "")
    }

    /// `who` says this to our newest request of that method.
    pub(super) fn says(&mut self, who: &str, method: &Method, status: u16, body: &str) -> String {
        let request = self.desk.asked(who, method);
        self.desk.answers(who, &request, status, body) + &self.work()
    }

    /// The call ends with its record of charges, which this is, and leaves nothing.
    #[track_caller]
    pub(super) fn over(mut self) -> Value {
        let event = self.event();
        self.hears("over");
        assert_eq!(event["n"], event["cdr"]["events"]);
        self.desk.is_empty();
        let faults = super::schema::faults("event", &self.asked);
        assert!(faults.iter().all(Option::is_none), "{faults:?}");
        event["cdr"].clone()
    }
}
