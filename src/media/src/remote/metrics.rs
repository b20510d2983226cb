//! Metrics of remote applications.

use super::AppStats;
use crate::util::metrics::MetricsWriter;

pub fn render(text: &mut MetricsWriter, apps: &[AppStats]) {
    if apps.is_empty() {
        return;
    }
    let mut gauge = |name, help, value: fn(&AppStats) -> usize| {
        let samples = Vec::from_iter(apps.iter().map(|one| (one.app, value(one))));
        text.labelled(name, help, "app", &samples);
    };
    gauge("app_requests_in_flight", "Requests in flight.", |app| {
        app.in_flight
    });
    let help = "Events queued for delivery.";
    gauge("app_waiting", help, |app| app.waiting);
    gauge("app_urls_down", "URLs marked as down.", |app| app.urls_down);
    let help = "Workers connected to this node.";
    gauge("app_workers", help, |app| app.workers);
    let help = "Audio streams that this node hosts.";
    gauge("app_streams", help, |app| app.streams.open);
    let help = "Audio streams that could not be opened, or were given up.";
    gauge("app_streams_failed_total", help, |app| app.streams.failed);
    let help = "Messages from bots that were invalid or exceeded the queue.";
    gauge("app_stream_messages_ignored_total", help, |app| {
        app.streams.ignored
    });
    let help = "Conference rooms that this node mixes.";
    gauge("app_conferences", help, |app| app.streams.rooms);
    let help = "Participants of those rooms.";
    gauge("app_conference_participants", help, |app| {
        app.streams.participants
    });
    let help = "Participants that were rejected because a room or this node was full.";
    gauge("app_conference_rejections_total", help, |app| {
        app.streams.rejected_participants
    });
    let help = "Wrong conference PINs.";
    gauge("app_conference_wrong_pins_total", help, |app| {
        app.wrong_pins
    });
    let help = "Calls that were rejected or hung up by a limit for wrong PINs.";
    gauge("app_conference_pin_refusals_total", help, |app| {
        app.pin_refusals
    });
    text.metric(
        "app_stream_connections_total",
        "Connections to bots, by cause.",
    );
    for AppStats { app, streams, .. } in apps {
        for (cause, count) in ["new", "bot_lost", "node_lost"]
            .iter()
            .zip(streams.connections)
        {
            text.sample(&[("app", app), ("cause", cause)], count);
        }
    }
    render_deliveries(text, apps);
    render_speech(text, apps);
}

fn render_speech(text: &mut MetricsWriter, apps: &[AppStats]) {
    text.metric(
        "app_speech_requests_total",
        "Requests to the recogniser, by outcome.",
    );
    for AppStats { app, counters, .. } in apps {
        let speech = &counters.speech;
        for (outcome, count) in [
            ("text", speech.text),
            ("blank", speech.blank),
            ("failed", speech.failed),
        ] {
            text.sample(&[("app", app), ("outcome", outcome)], count);
        }
    }

    text.metric(
        "app_speech_seconds_total",
        "Total duration of the requests to the recogniser.",
    );
    for AppStats { app, counters, .. } in apps {
        text.sample(&[("app", app)], counters.speech.time.as_secs_f64());
    }
}

fn render_deliveries(text: &mut MetricsWriter, apps: &[AppStats]) {
    for (name, help, of_tries) in [
        ("app_tries_total", "Delivery attempts, by outcome.", true),
        ("app_events_total", "Events, by outcome.", false),
    ] {
        text.metric(name, help);
        for AppStats { app, counters, .. } in apps {
            let counts = if of_tries {
                &counters.tries
            } else {
                &counters.events
            };
            for (outcome, count) in counts {
                text.sample(&[("app", app), ("outcome", outcome)], count);
            }
        }
    }
    let help = "Total duration of the answered attempts.";
    text.metric("app_answer_seconds_total", help);
    for AppStats { app, counters, .. } in apps {
        text.sample(&[("app", app)], counters.response_time.as_secs_f64());
    }
}
