//! Metrics of remote applications.

use callring_runtime::util::metrics::MetricsWriter;

use crate::AppStats;

pub fn render(text: &mut MetricsWriter, apps: &[AppStats]) {
    if apps.is_empty() {
        return;
    }

    let mut gauge = |name, help, value: fn(&AppStats) -> usize| {
        let samples = Vec::from_iter(apps.iter().map(|stats| (stats.app, value(stats))));
        text.labelled(name, help, "app", &samples);
    };

    gauge("app_requests_in_flight", "Requests in flight.", |app| {
        app.in_flight
    });
    gauge("app_waiting", "Events queued for delivery.", |app| {
        app.waiting
    });
    gauge("app_urls_down", "URLs marked as down.", |app| app.urls_down);
    gauge("app_workers", "Workers connected to this node.", |app| {
        app.workers
    });

    gauge(
        "app_streams",
        "Audio streams that this node hosts.",
        |app| app.streams.open,
    );
    gauge(
        "app_streams_failed_total",
        "Audio streams that could not be opened, or were given up.",
        |app| app.streams.failed,
    );
    gauge(
        "app_stream_messages_ignored_total",
        "Messages from bots that were invalid or exceeded the queue.",
        |app| app.streams.ignored,
    );

    gauge(
        "app_conferences",
        "Conference rooms that this node mixes.",
        |app| app.streams.rooms,
    );
    gauge(
        "app_conference_participants",
        "Participants of those rooms.",
        |app| app.streams.participants,
    );
    gauge(
        "app_conference_rejections_total",
        "Participants that were rejected because a room or this node was full.",
        |app| app.streams.rejected_participants,
    );
    gauge(
        "app_conference_wrong_pins_total",
        "Wrong conference PINs.",
        |app| app.wrong_pins,
    );
    gauge(
        "app_conference_pin_refusals_total",
        "Calls that were rejected or hung up by a limit for wrong PINs.",
        |app| app.pin_refusals,
    );

    text.metric(
        "app_stream_connections_total",
        "Connections to bots, by cause.",
    );
    for AppStats { app, streams, .. } in apps {
        let connections = &streams.connections;
        for (cause, count) in [
            ("new", connections.new),
            ("bot_lost", connections.bot_lost),
            ("node_lost", connections.node_lost),
        ] {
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
    text.metric("app_tries_total", "Delivery attempts, by outcome.");
    for AppStats { app, counters, .. } in apps {
        for (outcome, count) in &counters.tries {
            text.sample(&[("app", app), ("outcome", outcome)], count);
        }
    }

    text.metric("app_events_total", "Events, by outcome.");
    for AppStats { app, counters, .. } in apps {
        for (outcome, count) in &counters.events {
            text.sample(&[("app", app), ("outcome", outcome)], count);
        }
    }

    text.metric(
        "app_answer_seconds_total",
        "Total duration of the answered attempts.",
    );
    for AppStats { app, counters, .. } in apps {
        text.sample(&[("app", app)], counters.response_time.as_secs_f64());
    }
}
