//! Sends each ordered pair of commands in one response, in each situation of the caller.

use serde_json::{Value, json};

use super::Sequence;
use super::call::Endpoint;

/// What the call does before the response.
#[derive(Clone, Copy)]
pub(crate) enum Situation {
    /// The caller and the agent are answered, and have nothing else.
    Idle,
    Bridged,
    WithBot,
    Prompted,
    /// Both are in a room.
    InRoom,
    /// The caller is in a room, for which the agent rings.
    Dialling,
}

impl Situation {
    pub(crate) const ALL: [Self; 6] = [
        Self::Idle,
        Self::Bridged,
        Self::WithBot,
        Self::Prompted,
        Self::InRoom,
        Self::Dialling,
    ];

    fn commands(self) -> Vec<Value> {
        let enter = |leg| json!({"conference": {"name": "sales"}, "leg": leg});
        match self {
            Self::Idle => Vec::new(),
            Self::Bridged => vec![join()],
            Self::WithBot => vec![json!({"stream": {"url": BOT}, "leg": "caller"})],
            Self::Prompted => vec![json!({"play": "earlier.wav", "leg": "caller"})],
            Self::InRoom | Self::Dialling => vec![enter("caller"), enter("agent")],
        }
    }
}

const BOT: &str = "ws://bot/";

fn join() -> Value {
    json!({"join": ["caller", "agent"], "keep": ["caller", "agent"]})
}

/// Returns each kind of command. `tag` makes their prompts and listeners differ from those of the
/// other command of the pair.
fn commands(situation: Situation, tag: &str) -> Vec<Value> {
    let prompt = format!("{tag}.wav");
    let url = format!("ws://listener/{tag}");
    let for_caller = [
        json!({"play": prompt}),
        json!({"collect": {"first_s": 3_600}}),
        json!({"record": {"name": "notes", "scope": "call"}}),
        json!({"record": {"name": tag, "scope": "leg", "prompts": true}}),
        json!({"pause_recording": {}}),
        json!({"resume_recording": {}}),
        json!({"stream": {"url": BOT}}),
        json!({"stream": {"url": url, "listen": "both"}}),
        json!({"stream": {"url": url, "listen": "both", "name": tag, "parameters": {"name": tag}}}),
        json!({"conference": {"name": "sales", "play": prompt}}),
        json!({"conference": {"name": "sales", "record": true, "muted": true}}),
        json!({"conference": {"name": "sales", "bot": {"url": BOT}}}),
        json!({"conference": {"name": "support"}}),
        json!({"hold": {}}),
        json!({"stop": {}}),
        json!({"stop": {"what": "play"}}),
        json!({"hangup": {}}),
    ];

    let mut all = Vec::from(for_caller);
    for command in &mut all {
        command["leg"] = json!("caller");
    }
    all.push(json!({"conference": {"name": "sales", "play": prompt}, "leg": "agent"}));
    all.push(json!({"hangup": {}, "leg": "agent"}));
    if !matches!(situation, Situation::Dialling) {
        all.push(join());
    }
    all
}

/// Plays all pairs. Returns the part of each story that a test double can play.
pub(crate) fn play(situation: Situation) -> Vec<Vec<Value>> {
    let mut stories = Vec::new();
    for first in commands(situation, "first") {
        for second in commands(situation, "second") {
            stories.push(play_response(situation, &[first.clone(), second]));
        }
    }
    stories
}

/// Plays one response, and lets its prompts end.
pub(crate) fn play_response(situation: Situation, commands: &[Value]) -> Vec<Value> {
    let mut sequence = Sequence::new(0, false);
    let to = format!("sip:{}", Endpoint::of("agent").address);
    sequence.command(&[json!({"dial": {"to": to, "as": "agent", "ring_s": 3_600}})]);
    if !matches!(situation, Situation::Dialling) {
        sequence.pick_up("agent");
        sequence.check();
    }
    sequence.command(&situation.commands());

    sequence.command(commands);
    if !sequence.model.legs.is_empty() {
        sequence.wait();
        sequence.check();
    }

    sequence.finish();
    sequence.story[..sequence.exported].to_vec()
}

impl Sequence {
    fn command(&mut self, commands: &[Value]) {
        self.call.signal(&1);
        self.execute(commands);
        self.check();
    }

    /// Lets the call settle, and compares it with the model if that defines the result.
    fn check(&mut self) {
        self.deliver_events();
        self.settle();
        self.deliver_events();
        if !self.model.is_undefined && !self.model.legs.is_empty() {
            self.compare();
        }
    }
}
