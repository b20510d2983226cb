//! Runs `Start` and `Stop`, whose nouns run beside the leg's next verbs. None of their failures
//! ends the call.

use serde_json::json;

use crate::document::Element;
use crate::interpreter::Interpreter;
use crate::session::Activity;

impl Interpreter<'_> {
    /// Runs the first noun of a `Start` or a `Stop`. An event starts at most one stream or
    /// recording, so the others are queued as a verb of their own.
    pub(crate) fn run_background_verb(&mut self, leg_name: &str, mut verb: Element) {
        let noun = verb.children.remove(0);
        let is_start = verb.name == "Start";
        if !verb.children.is_empty() {
            self.leg(leg_name).program.verbs.push_front(verb);
        }

        // The noun would answer a call that the document means to reject.
        let leg = self.leg(leg_name);
        let next = leg.program.verbs.iter().find(|next| next.name != "Start");
        if leg.answered_at.is_none() && next.is_some_and(|next| next.name == "Reject") {
            return self.defer(leg_name, Activity::Next);
        }

        // The command answers the caller, also if a callee's document has this verb.
        if is_start && self.leg(leg_name).answered_at.is_none() {
            self.command_for(leg_name, "answer", json!({}));
            self.mark_answered(leg_name);
        }

        match (is_start, noun.name == "Recording") {
            (true, true) => self.start_background_recording(leg_name, &noun),
            (true, false) => self.start_listener(leg_name, &noun),
            (false, true) => self.stop_background_recording(leg_name, &noun),
            (false, false) => self.stop_listener(leg_name, &noun),
        }
        self.defer(leg_name, Activity::Next);
    }
}
