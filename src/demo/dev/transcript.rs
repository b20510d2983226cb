//! Prints the events, responses and warnings in a node's JSON log as they are written.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::path::Path;
use std::time::Duration;

use callring_proto::base::escape::Escaped;
use serde_json::{Map, Value};

use crate::demo::output::Printer;
use crate::remote::EXCHANGE_TARGET;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The characters of a call key that are shown.
const KEY_SHOWN: usize = 8;

type Fields = Map<String, Value>;

fn take(fields: &mut Fields, name: &str) -> Option<String> {
    fields.remove(name)?.as_str().map(str::to_owned)
}

fn print_exchange(mut fields: Fields, printer: &Printer) {
    let mut key = take(&mut fields, "key").unwrap_or_default();
    key.truncate(KEY_SHOWN);
    let kind = take(&mut fields, "event").unwrap_or_default();
    let Some(body) = take(&mut fields, "body") else {
        return printer.print(&key, &format!("→ {kind} (hidden after a secret collect)"));
    };
    let text = take(&mut fields, "response");
    let response = text.as_deref().map(|one| (one, one.parse::<Value>()));
    // The events and commands of a TwiML application are the node's own.
    if let Some((_, Ok(json))) = &response
        && let Some(notes) = json["twiml"]["notes"].as_array()
    {
        return notes
            .iter()
            .filter_map(Value::as_str)
            .for_each(|one| printer.print(&key, &Escaped(one).to_string()));
    }
    let mut event: Fields = serde_json::from_str(&body).unwrap_or_default();
    event.retain(|name, _| !matches!(&**name, "call" | "id" | "event"));
    printer.print(&key, &format!("→ {kind} {}", Value::from(event)));
    let response = match response {
        Some((_, Ok(json))) => json.to_string(),
        Some((text, Err(_))) => Escaped(text).to_string(),
        None => "failed".to_owned(),
    };
    printer.print(&key, &format!("← {response}"));
}

fn print_line(line: &str, printer: &Printer) {
    let Ok(mut fields) = serde_json::from_str::<Fields>(line) else {
        return printer.print_raw(line);
    };
    if take(&mut fields, "target").as_deref() == Some(EXCHANGE_TARGET) {
        return print_exchange(fields, printer);
    }
    fields.retain(|name, _| !matches!(&**name, "timestamp" | "level"));
    let message = take(&mut fields, "message").unwrap_or_default();
    printer.print("warning", &format!("{message} {}", Value::from(fields)));
}

/// Returns at the end of the log, once the node is no longer running.
pub(super) fn follow(
    log: &Path,
    printer: &Printer,
    mut is_running: impl FnMut() -> bool,
) -> io::Result<()> {
    let (mut log, mut line) = (BufReader::new(File::open(log)?), Vec::new());
    loop {
        log.read_until(b'\n', &mut line)?;
        if line.ends_with(b"\n") {
            print_line(
                &String::from_utf8_lossy(&std::mem::take(&mut line)),
                printer,
            );
        } else if is_running() {
            std::thread::sleep(POLL_INTERVAL);
        } else {
            return Ok(());
        }
    }
}
