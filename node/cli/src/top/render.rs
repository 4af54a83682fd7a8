//! Lays out the interactive `shoal top` for a terminal size. The lines contain no control characters.

use shoal_model::units::format_size;

use super::state::{LogLine, LogView, State};
use super::usage::{HostUsage, ServiceUsage, Sort, Usage, percent};
use crate::escape;

/// From this width on, the service table also has the columns BUSIEST and ERR/S.
const WIDE: usize = 110;
const BAR_WIDTH: u64 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    Plain,
    Heading,
    Selected,
    Warning,
    Error,
}

pub(super) type Line = (Style, String);

/// Renders at most `height` lines of at most `width` characters. The last line lists the keys.
pub(super) fn screen(state: &State, width: usize, height: usize) -> Vec<Line> {
    let mut footer: Vec<Line> =
        state.error.iter().map(|error| (Style::Error, error.clone())).collect();
    let keys = match &state.logs {
        Some(_) => "↑↓ PgUp PgDn scroll   End follow   Esc back   q quit",
        None => "↑↓ select   Enter logs   sort: c CPU, m memory, r requests, n name   q quit",
    };
    footer.push((Style::Heading, keys.to_owned()));
    let body = height.saturating_sub(footer.len());
    let mut lines = match (&state.logs, &state.usage) {
        (Some(logs), _) => log_lines(logs, width, body),
        (None, Some(usage)) => tables(state, usage, width, body),
        (None, None) => vec![(Style::Plain, "Measuring…".to_owned())],
    };
    lines.resize(body, (Style::Plain, String::new()));
    let lines = lines.into_iter().chain(footer).take(height);
    lines.map(|(style, text)| (style, fit(&text, width))).collect()
}

fn printable(text: &str) -> String {
    escape::line(text).replace('\t', "    ")
}

/// Escapes a text and truncates it to `width` characters.
fn fit(text: &str, width: usize) -> String {
    let text = printable(text);
    if text.chars().count() <= width {
        return text;
    }
    text.chars().take(width.saturating_sub(1)).chain(['…']).take(width).collect()
}

fn tables(state: &State, usage: &Usage, width: usize, height: usize) -> Vec<Line> {
    let services = usage.sorted(state.sort);
    // Two separators, the service heading and the two lines about the selected service.
    let rows = height.saturating_sub(5);
    let mut lines = host_lines(state, usage);
    let host_rows = (rows / 2).max(rows.saturating_sub(services.len())).max(2);
    if lines.len() > host_rows {
        let more = lines.len() + 1 - host_rows;
        lines.truncate(host_rows - 1);
        lines.push((Style::Plain, format!("  and {more} more")));
    }
    let visible = rows.saturating_sub(lines.len()).max(1);
    let selected = state.selection().1;
    let first = selected / visible * visible;
    let longest = services.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    let name_width = longest.clamp(8, (width / 4).max(8));
    let row = |marker: char, cells: &[String]| {
        let [name, replicas, cpu, busiest, memory, requests, errors, remark] = cells else {
            return String::new();
        };
        let name = fit(name, name_width);
        let extra =
            if width >= WIDE { format!(" {errors:>6} {busiest:>13}") } else { String::new() };
        format!(
            "{marker} {name:name_width$} {replicas:>8} {cpu:>6} {memory:>10} {requests:>7}{extra}  {remark}"
        )
    };
    lines.push((Style::Plain, String::new()));
    lines.push((Style::Heading, row(' ', &headings(state.sort))));
    for (at, (name, service)) in services.iter().enumerate().skip(first).take(visible) {
        let (style, marker) =
            if at == selected { (Style::Selected, '>') } else { (style(service), ' ') };
        lines.push((style, row(marker, &cells(name, service))));
    }
    lines.push((Style::Plain, String::new()));
    let Some((name, service)) = services.get(selected) else {
        lines.push((Style::Plain, "No services".to_owned()));
        return lines;
    };
    let cells = cells(name, service);
    let (position, count) = (selected + 1, services.len());
    lines.push((style(service), format!("{name} ({position} of {count})  {}", service.remark())));
    lines.push((
        Style::Plain,
        format!("CPU of the busiest replica: {}   errors/s: {}", cells[3], cells[6]),
    ));
    lines
}

fn headings(sort: Sort) -> [String; 8] {
    let mut headings =
        ["SERVICE", "REPLICAS", "CPU", "BUSIEST", "MEMORY", "REQ/S", "ERR/S", "REMARK"]
            .map(str::to_owned);
    let sorted = match sort {
        Sort::Name => 0,
        Sort::Cpu => 2,
        Sort::Memory => 4,
        Sort::Requests => 5,
    };
    headings[sorted].push('▾');
    headings
}

/// A service's cells. Its usage is unknown if no host reports a replica.
fn cells(name: &str, service: &ServiceUsage) -> Vec<String> {
    let mut cells = service.row(name);
    if service.replicas == 0 {
        cells[2..5].fill("-".to_owned());
    }
    cells
}

fn style(service: &ServiceUsage) -> Style {
    match service.remark().as_str() {
        _ if service.running == 0 && service.desired > 0 => Style::Error,
        "" | "idle" => Style::Plain,
        _ => Style::Warning,
    }
}

/// The host table. Hosts with a problem come first, so that truncation does not hide them.
fn host_lines(state: &State, usage: &Usage) -> Vec<Line> {
    let longest = usage.hosts.iter().map(|host| host.name.chars().count()).max().unwrap_or(0);
    let name_width = longest.clamp(8, 14);
    let row = |name: &str, cpu: &str, memory: &str, tasks: &str| {
        format!("  {:name_width$} {cpu:27} {memory:28} {tasks:>5}", fit(name, name_width))
    };
    let host = |host: &HostUsage| {
        let cpu = format!("{} of {}", meter(host.used, host.cores * 1_000), host.cores);
        let memory = format!(
            "{} of {}",
            meter(Some(host.memory.0), host.memory.1),
            format_size(host.memory.1)
        );
        (Style::Plain, row(&host.name, &cpu, &memory, &host.tasks.to_string()))
    };
    let mut lines = vec![(Style::Heading, row("NODE", "CPU (CORES)", "MEMORY", "TASKS"))];
    lines
        .extend(state.down.iter().map(|name| (Style::Error, format!("  {name:name_width$} down"))));
    lines.extend(usage.unreported.iter().map(|(name, reason)| {
        (Style::Warning, format!("  {name:name_width$} reports no metrics: {reason}"))
    }));
    lines.extend(usage.hosts.iter().map(host));
    lines
}

fn meter(used: Option<u64>, total: u64) -> String {
    let filled = (used.unwrap_or(0) * BAR_WIDTH + total / 2).checked_div(total).unwrap_or(0);
    let bar: String = (0..BAR_WIDTH).map(|at| if at < filled { '■' } else { '·' }).collect();
    format!(
        "{bar} {:>4}",
        used.map_or_else(|| "-".to_owned(), |used| percent(used.min(total), total))
    )
}

fn log_lines(logs: &LogView, width: usize, height: usize) -> Vec<Line> {
    let position = match logs.scrolled {
        0 if logs.lines.is_empty() => "no output yet".to_owned(),
        0 => "following".to_owned(),
        below => format!("paused, {below} newer"),
    };
    let heading = (Style::Heading, format!("Logs of {} ({position}; times in UTC)", logs.service));
    let newest_first = logs.lines.iter().rev().skip(logs.scrolled);
    let rows = newest_first.flat_map(|line| wrap(line, width).into_iter().rev());
    let rows = rows.take(height.saturating_sub(1)).map(|row| (Style::Plain, row));
    let mut lines: Vec<Line> = rows.chain([heading]).collect();
    lines.reverse();
    lines
}

fn wrap(line: &LogLine, width: usize) -> Vec<String> {
    let time = line.time.get(11..19).unwrap_or_default();
    let text = match line.replica.as_str() {
        "" => line.text.clone(),
        replica => format!("{time} {replica} | {}", line.text),
    };
    let characters: Vec<char> = printable(&text).chars().collect();
    characters.chunks(width.max(1)).map(String::from_iter).collect()
}

/// Stops scrolling where the oldest line reaches the top of the screen.
pub(super) fn limit_scrolling(logs: &mut LogView, width: usize, height: usize) {
    // The heading and the list of keys.
    let mut rows = 2;
    let fitting = logs.lines.iter().take_while(|line| {
        rows += wrap(line, width).len();
        rows <= height
    });
    logs.scrolled = logs.scrolled.min(logs.lines.len().saturating_sub(fitting.count()));
}

#[cfg(test)]
mod tests {
    use crossterm::event::KeyCode;

    use super::*;

    fn large() -> State {
        let host = HostUsage {
            name: "a-host".repeat(9),
            cores: 128,
            memory: (1, 1023 << 29),
            tasks: 250,
            used: None,
        };
        let service = |used: u64| {
            let usage =
                ServiceUsage { used, replicas: 1, memory: 1023 << 19, ..ServiceUsage::default() };
            (format!("s{used:03}-{}", "long".repeat(9)), usage)
        };
        let usage = Usage {
            hosts: vec![host; 30],
            services: (0..300).map(service).collect(),
            unreported: Vec::new(),
        };
        State { usage: Some(usage), down: vec!["h9".to_owned()], ..State::default() }
    }

    fn find(lines: &[Line], style: Style) -> &str {
        &lines.iter().find(|line| line.0 == style).unwrap().1
    }

    #[test]
    fn every_size_is_filled_and_never_exceeded() {
        for (width, height) in [(0, 0), (1, 1), (20, 5), (60, 10), (80, 24), (200, 50)] {
            let lines = screen(&large(), width, height);
            assert_eq!(lines.len(), height);
            assert!(lines.iter().all(|(_, text)| text.chars().count() <= width), "{lines:?}");
        }
    }

    #[test]
    fn eighty_columns_show_all_figures_and_keys() {
        let lines = screen(&large(), 80, 24);
        assert!(lines[0].1.ends_with("TASKS") && lines[23].1.ends_with("q quit"), "{lines:?}");
        assert!(find(&lines, Style::Error).ends_with("down"));
        assert!(lines[2].1.contains("- of 128") && lines[2].1.ends_with("250"), "{lines:?}");
        let busiest = find(&lines, Style::Selected);
        assert!(busiest.starts_with("> s299") && busiest.contains("0.299  511.5 MiB"), "{busiest}");
    }

    #[test]
    fn the_table_scrolls_to_the_selection() {
        let mut state = large();
        state.press(KeyCode::End, 10);
        let lines = screen(&state, 80, 24);
        assert!(find(&lines, Style::Selected).starts_with("> s000"));
        assert!(lines.iter().any(|(_, text)| text.contains("(300 of 300)  idle")), "{lines:?}");
    }

    #[test]
    fn the_start_of_a_log_fills_the_screen() {
        let lines = (0..9).map(|n| LogLine { text: n.to_string(), ..LogLine::default() }).collect();
        let mut logs = LogView { lines, scrolled: 8, ..LogView::default() };
        limit_scrolling(&mut logs, 80, 5);
        let lines = screen(&State { logs: Some(logs), ..State::default() }, 80, 5);
        assert_eq!([&lines[1].1, &lines[3].1], ["0", "2"]);
    }

    #[test]
    fn log_lines_are_escaped_and_wrapped() {
        let mut logs = LogView { service: "w\x1b[31m".to_owned(), ..LogView::default() };
        let (time, replica) = ("2026-01-31T12:00:07.5Z".to_owned(), "w.1".to_owned());
        logs.add(LogLine { time, replica, text: "\x1b]0;title\x07\tand\u{9b}more".to_owned() });
        let lines = screen(&State { logs: Some(logs), ..State::default() }, 40, 5);
        assert!(lines.iter().all(|(_, text)| !text.contains(char::is_control)), "{lines:?}");
        assert_eq!(lines[1].1, "12:00:07 w.1 | \\u001b]0;title\\u0007    a");
        assert_eq!(lines[2].1, "nd\\u009bmore");
    }
}
