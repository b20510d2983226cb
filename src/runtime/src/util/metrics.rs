//! Writes metrics in the Prometheus exposition format 0.0.4.

use std::fmt::{Display, Write as _};

use callring_proto::io::Histogram;

/// A builder for the exposition text.
#[derive(Default)]
pub struct MetricsWriter {
    pub text: String,
    /// The name of the current metric.
    name: &'static str,
}

impl MetricsWriter {
    /// Starts a metric, to which [`Self::sample`] then adds. It is a counter if its name ends in
    /// `_total`, and otherwise a gauge.
    pub fn metric(&mut self, name: &'static str, help: &str) {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        self.head(name, help, kind);
    }

    pub fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.line("", labels, value);
    }

    /// Writes a metric without labels.
    pub fn single(&mut self, name: &'static str, help: &str, value: impl Display) {
        self.metric(name, help);
        self.sample(&[], value);
    }

    /// Writes a metric with one label, given the label's value and the number of each sample.
    pub fn labelled(
        &mut self,
        name: &'static str,
        help: &str,
        label: &str,
        samples: &[(impl AsRef<str>, impl Display)],
    ) {
        self.metric(name, help);
        for (content, value) in samples {
            self.sample(&[(label, content.as_ref())], value);
        }
    }

    fn head(&mut self, name: &'static str, help: &str, kind: &str) {
        self.name = name;
        self.text += &format!("# HELP callring_{name} {help}\n# TYPE callring_{name} {kind}\n");
    }

    fn line(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl Display) {
        self.text.extend(["callring_", self.name, suffix]);

        for (index, (label, content)) in labels.iter().enumerate() {
            self.text.push(if index == 0 { '{' } else { ',' });
            self.text.push_str(label);
            self.text.push_str("=\"");
            for letter in content.chars() {
                match letter {
                    '\\' => self.text.push_str("\\\\"),
                    '"' => self.text.push_str("\\\""),
                    '\n' => self.text.push_str("\\n"),
                    other => self.text.push(other),
                }
            }
            self.text.push('"');
        }
        if !labels.is_empty() {
            self.text.push('}');
        }

        writeln!(self.text, " {value}").expect("writing to a String");
    }

    /// Writes a histogram. `unit` formats its bounds and its sum, for example with [`micros`].
    pub fn histogram(
        &mut self,
        name: &'static str,
        help: &str,
        histogram: &Histogram,
        unit: impl Fn(u64) -> String,
    ) {
        self.start_histogram(name, help);
        self.buckets(&[], histogram, unit);
    }

    /// Starts a histogram, to which [`Self::buckets`] then adds.
    pub fn start_histogram(&mut self, name: &'static str, help: &str) {
        self.head(name, help, "histogram");
    }

    /// Writes the samples of the current histogram that have these labels.
    pub fn buckets(
        &mut self,
        labels: &[(&str, &str)],
        histogram: &Histogram,
        unit: impl Fn(u64) -> String,
    ) {
        // Prometheus buckets are cumulative.
        let mut count = 0;
        for (bound, within) in histogram.bounds.iter().zip(&histogram.counts) {
            count += within;
            self.line(
                "_bucket",
                &[labels, &[("le", &unit(*bound))]].concat(),
                count,
            );
        }

        let beyond = histogram.counts.get(histogram.bounds.len()).unwrap_or(&0);
        count += beyond;
        self.line("_bucket", &[labels, &[("le", "+Inf")]].concat(), count);

        self.line("_sum", labels, unit(histogram.sum));
        self.line("_count", labels, count);
    }
}

/// Formats microseconds as seconds, without rounding.
pub fn micros(micros: u64) -> String {
    let text = format!("{}.{:06}", micros / 1_000_000, micros % 1_000_000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}
