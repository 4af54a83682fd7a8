//! Renders the live view in the terminal.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Gauge, Paragraph, Sparkline};

use super::view::{HostCell, ViewState};
use crate::run::snapshot::{ClusterEvent, EventKind, HostState, Sample};

/// Width of a host cell when names are shown.
const CELL: u16 = 20;

/// Playback state, shown in the status line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Playback {
    /// Virtual seconds per real second.
    pub(super) speed: u32,
    pub(super) paused: bool,
}

fn colour(state: HostState) -> Color {
    match state {
        HostState::Up => Color::Green,
        HostState::Absent => Color::DarkGray,
        HostState::Off => Color::Red,
        HostState::Frozen => Color::LightBlue,
        HostState::NoShoal => Color::Magenta,
        HostState::NoEngine => Color::Yellow,
        HostState::Slow => Color::LightYellow,
        HostState::Partitioned => Color::LightRed,
    }
}

pub(super) fn draw(frame: &mut Frame<'_>, view: &ViewState, playback: Playback) {
    let [top, bar, middle, bottom] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(5),
        Constraint::Min(4),
        Constraint::Length(1),
    ])
    .areas(frame.area());
    let [hosts, events] =
        Layout::horizontal([Constraint::Percentage(64), Constraint::Percentage(36)]).areas(middle);
    title(frame, top, view);
    replicas(frame, bar, view);
    host_cells(frame, hosts, view);
    recent_events(frame, events, view);
    let state = if playback.paused {
        "paused".to_owned()
    } else {
        format!("{} x real time", playback.speed)
    };
    let keys = format!(" {state}   space: pause   + -: speed   q: close view and finish");
    frame.render_widget(Paragraph::new(keys).style(Style::new().fg(Color::DarkGray)), bottom);
}

fn title(frame: &mut Frame<'_>, area: Rect, view: &ViewState) {
    let bold = Style::new().add_modifier(Modifier::BOLD);
    let checks = match view.violations {
        0 => Span::styled("all checks pass", Style::new().fg(Color::Green)),
        n => Span::styled(format!("{n} violations"), Style::new().fg(Color::Red)),
    };
    let line = Line::from(vec![
        Span::styled(format!(" {}  ", view.title), bold),
        Span::raw(format!("{}  ", ViewState::clock(view.sample.at))),
        checks,
    ]);
    frame.render_widget(Paragraph::new(line), area);
}

fn replicas(frame: &mut Frame<'_>, area: Rect, view: &ViewState) {
    let [left, right] =
        Layout::horizontal([Constraint::Percentage(50), Constraint::Percentage(50)]).areas(area);
    let Sample { desired, ready, duplicates: copies, starts, stops, .. } = view.sample;
    let share = (ready * 100).checked_div(desired).unwrap_or(0).min(100);
    let all = ready >= desired;
    let label =
        format!("{ready} of {desired} served, {copies} twice; {starts} starts, {stops} stops");
    let gauge = Gauge::default()
        .block(Block::bordered().title(" replicas "))
        .gauge_style(Style::new().fg(if all { Color::Green } else { Color::Yellow }))
        .percent(share as u16)
        .label(label);
    frame.render_widget(gauge, left);
    let width = usize::from(right.width.saturating_sub(2));
    let from = view.curve.len().saturating_sub(width);
    let curve = Sparkline::default()
        .block(Block::bordered().title(" served over time "))
        .max(desired.max(1))
        .style(Style::new().fg(Color::Cyan))
        .data(&view.curve[from..]);
    frame.render_widget(curve, right);
}

fn host_cells(frame: &mut Frame<'_>, area: Rect, view: &ViewState) {
    let up = view.hosts.iter().filter(|host| host.state == HostState::Up).count();
    let mut title = format!(" {up} of {} hosts up ", view.hosts.len());
    let inner = Block::bordered().inner(area);
    let columns = usize::from((inner.width / CELL).max(1));
    let named = columns * usize::from(inner.height) >= view.hosts.len();
    let lines: Vec<Line<'_>> = if named {
        view.hosts.chunks(columns).map(|row| Line::from_iter(row.iter().flat_map(cell))).collect()
    } else {
        let width = usize::from(inner.width.max(1));
        let (hosts, group_size) = merged(&view.hosts, width * usize::from(inner.height.max(1)));
        // Scale so that the fullest host fits in one digit.
        let max = hosts.iter().map(|host| host.replicas).max().unwrap_or(0);
        let unit = max.div_ceil(9).max(1);
        let group_label = if group_size > 1 { group_size.to_string() } else { "1".to_owned() };
        title = format!(
            "{}; hosts per digit: {group_label}, replicas per unit: {unit} ",
            title.trim_end()
        );
        let row = |row: &[HostCell]| Line::from_iter(row.iter().map(|host| digit(host, unit)));
        hosts.chunks(width).map(row).collect()
    };
    frame.render_widget(Paragraph::new(lines).block(Block::bordered().title(title)), area);
}

/// Merges adjacent hosts into at most `capacity` cells, each with their worst state and total replicas. Also returns
/// the number of hosts per cell.
fn merged(hosts: &[HostCell], capacity: usize) -> (Vec<HostCell>, usize) {
    let group_size = hosts.len().div_ceil(capacity).max(1);
    let one = |chunk: &[HostCell]| HostCell {
        name: String::new(),
        state: chunk.iter().map(|host| host.state).max().unwrap_or(HostState::Up),
        replicas: chunk.iter().map(|host| host.replicas).sum(),
    };
    (hosts.chunks(group_size).map(one).collect(), group_size)
}

fn cell(host: &HostCell) -> [Span<'static>; 2] {
    let style = Style::new().fg(colour(host.state));
    let name: String = host.name.chars().take(11).collect();
    let label = match host.state {
        HostState::Up | HostState::Slow | HostState::Partitioned => host.replicas.to_string(),
        _ => "-".to_owned(),
    };
    [Span::styled("\u{2588} ", style), Span::raw(format!("{name:<12}{label:<5} "))]
}

/// Renders a host's replica count as a digit in the colour of its state.
fn digit(host: &HostCell, unit: u64) -> Span<'static> {
    let text = match host.replicas.div_ceil(unit) {
        0 => ".".to_owned(),
        n => n.to_string(),
    };
    Span::styled(text, Style::new().fg(colour(host.state)))
}

fn recent_events(frame: &mut Frame<'_>, area: Rect, view: &ViewState) {
    let block = Block::bordered().title(" faults, commands, verdicts ");
    let inner = block.inner(area);
    frame.render_widget(block, area);
    let capacity = usize::from(inner.height);
    let from = view.events.len().saturating_sub(capacity);
    let lines: Vec<Line<'_>> = view.events[from..]
        .iter()
        .map(|ClusterEvent { at, kind: tone, text }| {
            let colour = match tone {
                EventKind::Fault => Color::Red,
                EventKind::Command => Color::Blue,
                EventKind::Heal => Color::Green,
                EventKind::Verdict => Color::Yellow,
            };
            let clock = Span::styled(
                format!("{:>7} ", ViewState::clock(*at)),
                Style::new().fg(Color::DarkGray),
            );
            Line::from(vec![clock, Span::styled(text.clone(), Style::new().fg(colour))])
        })
        .collect();
    frame.render_widget(Paragraph::new(lines), inner);
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;
    use crate::kernel::time::{At, Span as Time};

    fn view(hosts: usize) -> ViewState {
        let mut view = ViewState::new("rack-loss");
        let at = At::ZERO + Time::secs(65);
        view.sample = Sample { at, desired: 20, ready: 15, duplicates: 1, ..Sample::default() };
        view.curve = vec![20; 50];
        view.hosts = (0..hosts)
            .map(|n| HostCell {
                name: format!("host-{n}"),
                state: if n == 2 { HostState::Off } else { HostState::Up },
                replicas: if n == 2 { 0 } else { 5 },
            })
            .collect();
        let (at, text) = (At::ZERO + Time::secs(60), "crash host-2".to_owned());
        view.events.push(ClusterEvent { at, kind: EventKind::Fault, text });
        view
    }

    fn render(view: &ViewState, width: u16, height: u16) -> (String, Terminal<TestBackend>) {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        let playback = Playback { speed: 5, paused: false };
        terminal.draw(|frame| draw(frame, view, playback)).unwrap();
        let buffer = terminal.backend().buffer().clone();
        let lines = buffer.content().chunks(usize::from(width));
        let text: Vec<String> =
            lines.map(|line| line.iter().map(ratatui::buffer::Cell::symbol).collect()).collect();
        (text.join("\n"), terminal)
    }

    #[test]
    fn shows_hosts_replicas_faults_and_clock() {
        let (text, terminal) = render(&view(4), 120, 30);
        for expected in [
            "rack-loss",
            "1:05",
            "15 of 20 served, 1 twice",
            "3 of 4 hosts up",
            "host-3",
            "crash host-2",
            "5 x real time",
            "all checks pass",
        ] {
            assert!(text.contains(expected), "{expected}:\n{text}");
        }
        let red = terminal
            .backend()
            .buffer()
            .content()
            .iter()
            .filter(|cell| cell.fg == Color::Red && cell.symbol() == "\u{2588}");
        assert_eq!(red.count(), 1, "one host is powered off");
    }

    #[test]
    fn many_hosts_are_digits_and_small_terminals_do_not_panic() {
        let (text, _) = render(&view(900), 120, 30);
        assert!(
            text.contains("55.555") && text.contains("hosts per digit: 1, replicas per unit: 1"),
            "{text}"
        );
        // At most two thousand digits fit.
        let (text, _) = render(&view(4_000), 120, 30);
        assert!(text.contains("hosts per digit: 3, replicas per unit: 2"), "{text}");
        assert!(text.contains("588888"), "{text}");
        for (width, height) in [(1, 1), (20, 5), (40, 10), (300, 3)] {
            render(&view(900), width, height);
            render(&ViewState::new("empty"), width, height);
        }
    }
}
