//! The third chart: one row per host, showing its state and replica count over time.

use super::svg::{Axis, Drawing, LEFT};
use crate::kernel::time::At;
use crate::report::history::{History, HostRow};
use crate::run::snapshot::HostState;

/// Above this many hosts, hosts share rows.
const MAX_ROWS: usize = 60;

/// Returns the CSS class that colours a state.
pub(super) fn class(state: HostState) -> &'static str {
    match state {
        HostState::Up => "s-up",
        HostState::Absent => "s-absent",
        HostState::Off => "s-off",
        HostState::Frozen => "s-frozen",
        HostState::NoShoal => "s-noshoal",
        HostState::NoEngine => "s-noengine",
        HostState::Slow => "s-slow",
        HostState::Partitioned => "s-cut",
    }
}

/// Merges adjacent hosts into one row with their worst state and their total replicas.
fn merged(rows: &[HostRow]) -> HostRow {
    if let [one] = rows {
        return one.clone();
    }
    let mut moments: Vec<At> =
        rows.iter().flat_map(|row| row.states.iter().map(|(at, _)| *at)).collect();
    moments.extend(rows.iter().flat_map(|row| row.replicas.iter().map(|(at, _)| *at)));
    moments.sort();
    moments.dedup();
    let mut merged =
        HostRow { name: format!("{} +{}", rows[0].name, rows.len() - 1), ..HostRow::default() };
    for at in moments {
        let worst =
            rows.iter().filter_map(|row| value(&row.states, at)).max().unwrap_or(HostState::Up);
        let sum: u64 = rows.iter().filter_map(|row| value(&row.replicas, at)).sum();
        if merged.states.last().is_none_or(|(_, last)| *last != worst) {
            merged.states.push((at, worst));
        }
        if merged.replicas.last().is_none_or(|(_, last)| *last != sum) {
            merged.replicas.push((at, sum));
        }
    }
    merged
}

fn value<T: Copy>(changes: &[(At, T)], at: At) -> Option<T> {
    let after = changes.partition_point(|(changed, _)| *changed <= at);
    after.checked_sub(1).map(|n| changes[n].1)
}

/// Returns the number of hosts per row.
pub(super) fn hosts_per_row(hosts: usize) -> usize {
    hosts.div_ceil(MAX_ROWS).max(1)
}

pub(super) fn rows(history: &History, axis: &Axis) -> String {
    let rows: Vec<HostRow> =
        history.hosts.chunks(hosts_per_row(history.hosts.len())).map(merged).collect();
    let row_height = (720.0 / rows.len().max(1) as f64).clamp(11.0, 26.0);
    let max = rows.iter().flat_map(|row| row.replicas.iter().map(|(_, n)| *n)).max().unwrap_or(0);
    let bottom = 4.0 + row_height * rows.len() as f64;
    let mut drawing = Drawing::new(bottom + 20.0, "hosts over time");
    for (n, row) in rows.iter().enumerate() {
        let y = 4.0 + row_height * n as f64;
        let ends = row.states.iter().skip(1).map(|(at, _)| *at).chain([axis.to]);
        for ((at, state), end) in row.states.iter().zip(ends) {
            if end >= axis.from {
                let (x, until) = (axis.x(*at), axis.x(end));
                let title = format!("{}: {}", row.name, state.name());
                drawing.rect(x, y, until - x, row_height - 2.0, class(*state), &title);
            }
        }
        // Replica counts are drawn up from the row's baseline.
        let floor = y + row_height - 2.0;
        let points: Vec<(f64, f64)> = row
            .replicas
            .iter()
            .chain(row.replicas.last().map(|(_, n)| (axis.to, *n)).as_ref())
            .map(|(at, n)| {
                (axis.x(*at), floor - *n as f64 / max.max(1) as f64 * (row_height - 4.0))
            })
            .collect();
        drawing.steps(&points, Some(floor), "load");
        let name: String = row.name.chars().take(16).collect();
        drawing.text(LEFT - 8.0, y + row_height / 2.0 + 3.0, "end", "name", &name);
    }
    drawing.grid(axis, bottom, true);
    drawing.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_that_share_a_row_show_the_worst_and_the_sum() {
        let row = |states: &[(u64, HostState)], replicas: &[(u64, u64)]| HostRow {
            name: "h".to_owned(),
            states: states.iter().map(|(at, state)| (At(*at), *state)).collect(),
            replicas: replicas.iter().map(|(at, n)| (At(*at), *n)).collect(),
        };
        let one =
            row(&[(0, HostState::Up), (5, HostState::Off), (9, HostState::Up)], &[(0, 2), (5, 0)]);
        let two = row(&[(0, HostState::Up)], &[(0, 3), (6, 5)]);
        let both = merged(&[one, two]);
        assert_eq!(
            both.states,
            [(At(0), HostState::Up), (At(5), HostState::Off), (At(9), HostState::Up)]
        );
        assert_eq!(both.replicas, [(At(0), 5), (At(5), 3), (At(6), 5)]);
        assert_eq!((hosts_per_row(60), hosts_per_row(61), hosts_per_row(600)), (1, 2, 10));
    }
}
