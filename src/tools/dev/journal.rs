//! The lines that `callring dev` prints, of which the page shows the latest.

use std::collections::VecDeque;
use std::sync::Mutex;

use callring_runtime::util::{locked, wall};
use serde::Serialize;

use crate::tools::output::Printer;

const ENTRIES_MAX: usize = 1_000;

#[derive(Clone, Serialize)]
pub(super) struct Entry {
    /// The sequence number, from 1. The page requests the entries after the last one that it has.
    number: u64,
    at_ms: u128,
    /// The start of a call's key, or a word such as `warning`.
    title: String,
    text: String,
}

#[derive(Default)]
pub(super) struct Journal(Mutex<VecDeque<Entry>>);

impl Journal {
    pub(super) fn add(&self, title: &str, text: &str) {
        Printer::new().print(title, text);

        let mut entries = locked(&self.0);
        let entry = Entry {
            number: entries.back().map_or(0, |last| last.number) + 1,
            at_ms: wall().as_millis(),
            title: title.to_owned(),
            text: text.to_owned(),
        };
        if entries.len() == ENTRIES_MAX {
            entries.pop_front();
        }
        entries.push_back(entry);
    }

    pub(super) fn warn(&self, text: &str) {
        self.add("warning", text);
    }

    /// Returns the entries that follow the one with this number.
    pub(super) fn after(&self, number: u64) -> Vec<Entry> {
        let entries = locked(&self.0);
        let start = entries.partition_point(|entry| entry.number <= number);
        entries.range(start..).cloned().collect()
    }
}
