//! Reduces a command's output to the part that is the same in every run.

use regex_lite::Regex;

/// Preflight checks whose result depends on the machine. Only their names are compared.
const MACHINE_CHECKS: [&str; 3] = ["open files", "receive buffer", "send buffer"];

/// Values that vary, and their placeholders: truncated cells, keys and tags, durations, numbers.
const PLACEHOLDERS: [(&str, &str); 3] = [
    (r"\S*…", "CUT"),
    (r"\b[0-9a-f]{8}\b|[0-9a-z]{16,}", "KEY"),
    (
        r"[0-9]+[dhm][0-9]+[hms]\b|[0-9]+(\.[0-9]+)?( ?(us|ms|s)\b)?",
        "N",
    ),
];

/// Returns the words of the output of the command line `line`, with placeholders for what varies.
pub(super) fn shape(line: &str, output: &str) -> Vec<String> {
    let mut lines: Vec<&str> = output.lines().collect();
    let command = line.split(' ').nth(1).unwrap_or_default();
    match command {
        // Progress and notes precede the result only if something was slow.
        "drain" | "safe-to-stop" | "why" => lines = lines.last().copied().into_iter().collect(),
        // Provisional responses and the steps between the messages depend on timing.
        "trace" => {
            let provisional = Regex::new(r"- 1[0-9][0-9] ").unwrap();
            let is_message = |line: &str| line.contains("->") || line.contains("<-");
            lines.retain(|line| is_message(line) && !provisional.is_match(line));
        }
        _ => {}
    }
    let mut lines: Vec<String> = lines.into_iter().map(normalise).collect();
    // These are ordered by age, rate or timestamp, and a trace may include retransmissions.
    if ["calls", "top", "sources", "trace"].contains(&command) {
        lines.sort();
        lines.dedup();
    }
    // Line breaks are ignored, because wrapping depends on the width of the values.
    let words = lines.iter().flat_map(|line| line.split_whitespace());
    words.map(str::to_owned).collect()
}

fn normalise(line: &str) -> String {
    let check = MACHINE_CHECKS.into_iter().find(|name| line.contains(name));
    let mut line = check.unwrap_or(line).to_owned();
    for (pattern, placeholder) in PLACEHOLDERS {
        let pattern = Regex::new(pattern).unwrap();
        line = pattern.replace_all(&line, placeholder).into_owned();
    }
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn values_and_row_order_are_ignored_but_words_are_not() {
    let shape = |output| shape("callring calls", output);
    let rows = shape("n1  59s  alice\nn2  1m05s  bob\n");
    assert_eq!(rows, shape("n3 0s bob\nn3 2h30m alice\n"));
    assert_ne!(rows, shape("n1  59s  alice\n"));
    assert_ne!(rows, shape("n1  59s  alice\nn2  -  bob\n"));
}
