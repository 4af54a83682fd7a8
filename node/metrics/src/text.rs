//! Writes the Prometheus text format: metric families, each with a type and a help text.

use std::fmt::{Display, Write};

#[derive(Debug, Default)]
pub(super) struct Page(String);

/// The samples of one family, started by [`Page::family`].
#[derive(Debug)]
pub(super) struct Family<'p> {
    page: &'p mut String,
    name: &'static str,
    /// The names of the labels, separated by commas.
    labels: &'static str,
}

/// The Prometheus metric type.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Counter,
    Gauge,
    Histogram,
}

impl Page {
    /// `name` ends with the labels that each sample has, as in `tasks{service,state}`. The manual's tables of metrics
    /// are generated from these two arguments, so write both as literals.
    pub(super) fn family(&mut self, kind: Kind, name: &'static str, help: &str) -> Family<'_> {
        let (name, labels) = name.trim_end_matches('}').split_once('{').unwrap_or((name, ""));
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        };
        // Writing to a string cannot fail.
        let _ = write!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
        Family { page: &mut self.0, name, labels }
    }

    pub(super) fn finish(self) -> String {
        self.0
    }
}

impl Family<'_> {
    pub(super) fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) -> &mut Self {
        self.part("", labels, value)
    }

    /// Writes a histogram sample: `_bucket`, `_sum` or `_count`.
    pub(super) fn part(
        &mut self,
        part: &str,
        labels: &[(&str, &str)],
        value: impl Display,
    ) -> &mut Self {
        let names = labels.iter().map(|(label, _)| *label).filter(|label| *label != "le");
        debug_assert!(names.eq(self.labels.split_terminator(',')), "{}: {labels:?}", self.name);
        self.page.push_str(self.name);
        self.page.push_str(part);
        for (index, (label, text)) in labels.iter().enumerate() {
            self.page.push(if index == 0 { '{' } else { ',' });
            let _ = write!(self.page, "{label}=\"");
            for letter in text.chars() {
                match letter {
                    '\\' => self.page.push_str("\\\\"),
                    '"' => self.page.push_str("\\\""),
                    '\n' => self.page.push_str("\\n"),
                    other => self.page.push(other),
                }
            }
            self.page.push('"');
        }
        if !labels.is_empty() {
            self.page.push('}');
        }
        let _ = writeln!(self.page, " {value}");
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "tasks: ")]
    fn a_sample_must_have_the_declared_labels() {
        Page::default().family(Kind::Gauge, "tasks{service}", "Help.").sample(&[("node", "a")], 1);
    }

    #[test]
    fn label_values_are_escaped() {
        let mut page = Page::default();
        page.family(Kind::Gauge, "a{name,b}", "Help.")
            .sample(&[("name", "x\"} 9\n\\"), ("b", "c")], 0.5);
        let text = "# HELP a Help.\n# TYPE a gauge\na{name=\"x\\\"} 9\\n\\\\\",b=\"c\"} 0.5\n";
        assert_eq!(page.finish(), text);
    }
}
