//! A duration histogram for Prometheus.

use std::time::Duration;

use super::text::{Kind, Page};

/// Upper bucket bounds in seconds; the defaults of the Prometheus client libraries.
const BOUNDS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Histogram {
    /// Non-cumulative counts, one per entry of [`BOUNDS`].
    buckets: [u64; BOUNDS.len()],
    count: u64,
    seconds: f64,
}

impl Histogram {
    pub(super) fn observe(&mut self, took: Duration) {
        let seconds = took.as_secs_f64();
        self.count += 1;
        self.seconds += seconds;
        if let Some(bucket) = BOUNDS.iter().position(|bound| seconds <= *bound) {
            self.buckets[bucket] += 1;
        }
    }
}

/// Writes a histogram family with one set of buckets per label set.
pub(super) fn render<'t>(
    page: &mut Page,
    name: &'static str,
    help: &str,
    rows: impl Iterator<Item = (Vec<(&'t str, &'t str)>, Histogram)>,
) {
    let mut family = page.family(Kind::Histogram, name, help);
    for (labels, times) in rows {
        let mut sum = 0;
        let bounds = BOUNDS.map(|bound| bound.to_string());
        for (bound, count) in bounds.iter().zip(times.buckets) {
            sum += count;
            family.part("_bucket", &[&labels[..], &[("le", bound)]].concat(), sum);
        }
        family
            .part("_bucket", &[&labels[..], &[("le", "+Inf")]].concat(), times.count)
            .part("_sum", &labels, times.seconds)
            .part("_count", &labels, times.count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_cumulative() {
        let mut times = Histogram::default();
        for ms in [3, 5, 400, 20_000] {
            times.observe(Duration::from_millis(ms));
        }
        let mut page = Page::default();
        render(&mut page, "took{of}", "What it is.", std::iter::once((vec![("of", "x")], times)));
        let page = page.finish();
        for line in [
            "# TYPE took histogram\n",
            "\ntook_bucket{of=\"x\",le=\"0.005\"} 2\n",
            "\ntook_bucket{of=\"x\",le=\"0.25\"} 2\n",
            "\ntook_bucket{of=\"x\",le=\"0.5\"} 3\n",
            "\ntook_bucket{of=\"x\",le=\"10\"} 3\n",
            "\ntook_bucket{of=\"x\",le=\"+Inf\"} 4\n",
            "\ntook_sum{of=\"x\"} 20.408\n",
            "\ntook_count{of=\"x\"} 4\n",
        ] {
            assert!(page.contains(line), "{line}: {page}");
        }
    }
}
