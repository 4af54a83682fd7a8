//! How the live picture is drawn on a terminal.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Gauge, Paragraph, Sparkline};

use super::still::{Cell, Still};
use crate::scene::{News, Sample, State, Tone};

/// Columns of one host where there is room for its name.
const CELL: u16 = 20;

/// How fast it goes, for the bottom line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pace {
    /// Virtual seconds for each real one.
    pub(super) speed: u32,
    pub(super) paused: bool,
}

fn colour(state: State) -> Color {
    match state {
        State::Up => Color::Green,
        State::Absent => Color::DarkGray,
        State::Off => Color::Red,
        State::Frozen => Color::LightBlue,
        State::NoShoal => Color::Magenta,
        State::NoEngine => Color::Yellow,
        State::Slow => Color::LightYellow,
        State::CutOff => Color::LightRed,
    }
}

pub(super) fn draw(frame: &mut Frame<'_>, still: &Still, pace: Pace) {
    let [top, bar, middle, bottom] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(5),
        Constraint::Min(4),
        Constraint::Length(1),
    ])
    .areas(frame.area());
    let [hosts, news] =
        Layout::horizontal([Constraint::Percentage(64), Constraint::Percentage(36)]).areas(middle);
    title(frame, top, still);
    replicas(frame, bar, still);
    host_cells(frame, hosts, still);
    newest(frame, news, still);
    let state =
        if pace.paused { "paused".to_owned() } else { format!("{} x real time", pace.speed) };
    let keys = format!(" {state}   space: pause   + -: speed   q: to the end without the picture");
    frame.render_widget(Paragraph::new(keys).style(Style::new().fg(Color::DarkGray)), bottom);
}

fn title(frame: &mut Frame<'_>, area: Rect, still: &Still) {
    let bold = Style::new().add_modifier(Modifier::BOLD);
    let checks = match still.violations {
        0 => Span::styled("every check holds", Style::new().fg(Color::Green)),
        n => Span::styled(format!("{n} violations"), Style::new().fg(Color::Red)),
    };
    let line = Line::from(vec![
        Span::styled(format!(" {}  ", still.title), bold),
        Span::raw(format!("{}  ", Still::clock(still.sample.at))),
        checks,
    ]);
    frame.render_widget(Paragraph::new(line), area);
}

fn replicas(frame: &mut Frame<'_>, area: Rect, still: &Still) {
    let [left, right] =
        Layout::horizontal([Constraint::Percentage(50), Constraint::Percentage(50)]).areas(area);
    let Sample { wanted, ready, copies, starts, stops, .. } = still.sample;
    let share = (ready * 100).checked_div(wanted).unwrap_or(0).min(100);
    let all = ready >= wanted;
    let label =
        format!("{ready} of {wanted} served, {copies} twice; {starts} starts, {stops} stops");
    let gauge = Gauge::default()
        .block(Block::bordered().title(" replicas "))
        .gauge_style(Style::new().fg(if all { Color::Green } else { Color::Yellow }))
        .percent(share as u16)
        .label(label);
    frame.render_widget(gauge, left);
    let width = usize::from(right.width.saturating_sub(2));
    let from = still.curve.len().saturating_sub(width);
    let curve = Sparkline::default()
        .block(Block::bordered().title(" served, by the second "))
        .max(wanted.max(1))
        .style(Style::new().fg(Color::Cyan))
        .data(&still.curve[from..]);
    frame.render_widget(curve, right);
}

fn host_cells(frame: &mut Frame<'_>, area: Rect, still: &Still) {
    let up = still.hosts.iter().filter(|host| host.state == State::Up).count();
    let mut title = format!(" {up} of {} hosts well ", still.hosts.len());
    let inner = Block::bordered().inner(area);
    let columns = usize::from((inner.width / CELL).max(1));
    let named = columns * usize::from(inner.height) >= still.hosts.len();
    let lines: Vec<Line<'_>> = if named {
        still.hosts.chunks(columns).map(|row| Line::from_iter(row.iter().flat_map(cell))).collect()
    } else {
        let width = usize::from(inner.width.max(1));
        let (hosts, together) = merged(&still.hosts, width * usize::from(inner.height.max(1)));
        // So that the fullest has a digit of its own.
        let most = hosts.iter().map(|host| host.replicas).max().unwrap_or(0);
        let each = most.div_ceil(9).max(1);
        let whom = if together > 1 { together.to_string() } else { "each".to_owned() };
        title = format!("{}; a digit for {whom}, by {each} replicas ", title.trim_end());
        let row = |row: &[Cell]| Line::from_iter(row.iter().map(|host| digit(host, each)));
        hosts.chunks(width).map(row).collect()
    };
    frame.render_widget(Paragraph::new(lines).block(Block::bordered().title(title)), area);
}

/// So few cells that there is room for them: neighbours are shown as the worst of them, with the replicas of all. Gives how
/// many are together, too.
fn merged(hosts: &[Cell], room: usize) -> (Vec<Cell>, usize) {
    let together = hosts.len().div_ceil(room).max(1);
    let one = |some: &[Cell]| Cell {
        name: String::new(),
        state: some.iter().map(|host| host.state).max().unwrap_or(State::Up),
        replicas: some.iter().map(|host| host.replicas).sum(),
    };
    (hosts.chunks(together).map(one).collect(), together)
}

fn cell(host: &Cell) -> [Span<'static>; 2] {
    let style = Style::new().fg(colour(host.state));
    let name: String = host.name.chars().take(11).collect();
    let what = match host.state {
        State::Up | State::Slow | State::CutOff => host.replicas.to_string(),
        _ => "-".to_owned(),
    };
    [Span::styled("\u{2588} ", style), Span::raw(format!("{name:<12}{what:<5} "))]
}

/// How many replicas a host runs, in the colour of its state.
fn digit(host: &Cell, each: u64) -> Span<'static> {
    let text = match host.replicas.div_ceil(each) {
        0 => ".".to_owned(),
        n => n.to_string(),
    };
    Span::styled(text, Style::new().fg(colour(host.state)))
}

fn newest(frame: &mut Frame<'_>, area: Rect, still: &Still) {
    let block = Block::bordered().title(" faults, commands, verdicts ");
    let inner = block.inner(area);
    frame.render_widget(block, area);
    let room = usize::from(inner.height);
    let from = still.news.len().saturating_sub(room);
    let lines: Vec<Line<'_>> = still.news[from..]
        .iter()
        .map(|News { at, tone, text }| {
            let colour = match tone {
                Tone::Fault => Color::Red,
                Tone::Command => Color::Blue,
                Tone::Heal => Color::Green,
                Tone::Verdict => Color::Yellow,
            };
            let clock = Span::styled(
                format!("{:>7} ", Still::clock(*at)),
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
    use crate::time::{At, Span as Time};

    fn still(hosts: usize) -> Still {
        let mut still = Still::new("rack-loss");
        let at = At::ZERO + Time::secs(65);
        still.sample = Sample { at, wanted: 20, ready: 15, copies: 1, ..Sample::default() };
        still.curve = vec![20; 50];
        still.hosts = (0..hosts)
            .map(|n| Cell {
                name: format!("host-{n}"),
                state: if n == 2 { State::Off } else { State::Up },
                replicas: if n == 2 { 0 } else { 5 },
            })
            .collect();
        let (at, text) = (At::ZERO + Time::secs(60), "crash host-2".to_owned());
        still.news.push(News { at, tone: Tone::Fault, text });
        still
    }

    fn shown(still: &Still, width: u16, height: u16) -> (String, Terminal<TestBackend>) {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        let pace = Pace { speed: 5, paused: false };
        terminal.draw(|frame| draw(frame, still, pace)).unwrap();
        let buffer = terminal.backend().buffer().clone();
        let lines = buffer.content().chunks(usize::from(width));
        let text: Vec<String> =
            lines.map(|line| line.iter().map(ratatui::buffer::Cell::symbol).collect()).collect();
        (text.join("\n"), terminal)
    }

    #[test]
    fn hosts_replicas_faults_and_the_clock_are_there() {
        let (text, terminal) = shown(&still(4), 120, 30);
        for wanted in [
            "rack-loss",
            "1:05",
            "15 of 20 served, 1 twice",
            "3 of 4 hosts well",
            "host-3",
            "crash host-2",
            "5 x real time",
            "every check holds",
        ] {
            assert!(text.contains(wanted), "{wanted}:\n{text}");
        }
        let red = terminal
            .backend()
            .buffer()
            .content()
            .iter()
            .filter(|cell| cell.fg == Color::Red && cell.symbol() == "\u{2588}");
        assert_eq!(red.count(), 1, "one host is without power");
    }

    #[test]
    fn many_hosts_are_digits_and_small_terminals_do_not_panic() {
        let (text, _) = shown(&still(900), 120, 30);
        assert!(
            text.contains("55.555") && text.contains("a digit for each, by 1 replicas"),
            "{text}"
        );
        // Two thousand digits fit, at most.
        let (text, _) = shown(&still(4_000), 120, 30);
        assert!(text.contains("a digit for 3, by 2 replicas"), "{text}");
        assert!(text.contains("588888"), "{text}");
        for (width, height) in [(1, 1), (20, 5), (40, 10), (300, 3)] {
            shown(&still(900), width, height);
            shown(&Still::new("empty"), width, height);
        }
    }
}
