//! Metrics of media engines, where there are some.

use super::Text;
use crate::media::EngineReport;

type Figure = fn(&EngineReport) -> u64;

const FIGURES: [(&str, &str, Figure); 8] = [
    ("media_up", "The engine answers.", |one| one.up.into()),
    ("media_connected", "It can tell of keys.", |one| {
        one.connected.into()
    }),
    ("media_draining", "It drains.", |one| {
        one.drain.draining.into()
    }),
    ("media_calls", "This member's calls there.", |one| one.calls),
    ("media_deaths_total", "Times it was found dead.", |one| {
        one.deaths
    }),
    ("media_refused_total", "Commands it has refused.", |one| {
        one.refused
    }),
    ("media_keys_total", "Keys it has told of.", |one| one.keys),
    ("media_swept_total", "Unknown calls deleted there.", |one| {
        one.swept
    }),
];

pub(crate) fn render(engines: &[EngineReport]) -> String {
    let mut text = Text(String::new());
    for (name, help, figure) in FIGURES.into_iter().filter(|_| !engines.is_empty()) {
        match name.ends_with("_total") {
            true => text.counter(name, help),
            false => text.gauge(name, help),
        }
        for one in engines {
            text.sample(name, &[("engine", &one.engine)], figure(one));
        }
    }
    text.0
}
