//! A call whose events the test supplies one by one.

use std::collections::BTreeMap;

use callring_apps::remote::check_commands;
use callring_twiml::{Effect, Queued};
use serde_json::{Value, json};

use super::fuzz_target::{incoming, respond};

pub(crate) struct Call {
    pub(crate) state: Value,
    document: String,
    events: u32,
    /// All commands so far.
    commands: Vec<Value>,
    /// The parameters of each callback so far.
    pub(crate) callbacks: Vec<BTreeMap<String, String>>,
    pub(crate) warnings: Vec<Value>,
}

impl Call {
    /// Each request of the call gets these verbs.
    pub(crate) fn with_state(state: Value, verbs: &str) -> Self {
        Self {
            state,
            document: format!("<Response>{verbs}</Response>"),
            events: 0,
            commands: Vec::new(),
            callbacks: Vec::new(),
            warnings: Vec::new(),
        }
    }

    pub(crate) fn incoming(verbs: &str) -> Self {
        let mut call = Self::with_state(json!({}), verbs);
        call.send(incoming());
        call
    }

    /// Handles an event of the first leg, and then the end of an unnamed stream that it has stopped
    /// and the timers that expire at once.
    pub(crate) fn send(&mut self, mut event: Value) {
        self.events += 1;
        (event["id"], event["leg"]) = (json!(format!("{:032}", self.events)), json!("caller"));
        if event["legs"].is_null() {
            event["legs"] = json!({"caller": "up"});
        }
        let mut response = respond(event, &self.state, self.document.as_bytes()).unwrap();
        check_commands(&response["do"].to_string()).unwrap();

        self.state = response["state"].take();
        let list = |value: &Value| value.as_array().unwrap().clone();
        self.warnings.extend(list(&response["twiml"]["warnings"]));
        for text in list(&response["twiml"]["callbacks"]) {
            let queued: Queued = serde_json::from_str(text.as_str().unwrap()).unwrap();
            if let Effect::Callback(request) | Effect::RecordingCallback(_, request) = queued.effect
            {
                self.callbacks.push(request.params.into_iter().collect());
            }
        }

        let commands = list(&response["do"]);
        let continues =
            (commands.iter()).any(|command| command["timer"]["caller"].as_f64() == Some(0.0));
        let stop = json!({"what": "stream"});
        let stops_stream = commands.iter().any(|command| command["stop"] == stop);
        self.commands.extend(commands);
        if stops_stream {
            self.send(json!({"event": "streamed", "why": "stopped"}));
        }
        if continues {
            self.send(json!({"event": "timer", "name": "caller"}));
        }
    }

    /// Returns the arguments of each command so far with this verb.
    pub(crate) fn arguments(&self, verb: &str) -> Vec<Value> {
        let all = self.commands.iter();
        all.filter_map(|command| command.get(verb).cloned())
            .collect()
    }
}
