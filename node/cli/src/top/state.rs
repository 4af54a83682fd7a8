//! The state of the interactive `shoal top`, and how keys and new data change it.

use std::collections::VecDeque;

use crossterm::event::KeyCode;

use super::usage::{Sort, Usage};

/// Number of log lines kept. The oldest is dropped first.
const MAX_LOG_LINES: usize = 2_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LogLine {
    /// RFC 3339 in UTC; empty for a service with a TTY.
    pub(super) time: String,
    pub(super) replica: String,
    pub(super) text: String,
}

#[derive(Debug, Default)]
pub(super) struct LogView {
    pub(super) service: String,
    /// Oldest first.
    pub(super) lines: VecDeque<LogLine>,
    /// Number of lines below the screen. At zero, the view follows the log.
    pub(super) scrolled: usize,
}

impl LogView {
    /// Inserts a line by its time, because the replicas' logs arrive in no particular order.
    pub(super) fn add(&mut self, line: LogLine) {
        let at = self.lines.partition_point(|other| other.time <= line.time);
        if self.scrolled > 0 && at + self.scrolled >= self.lines.len() {
            self.scrolled += 1;
        }
        self.lines.insert(at, line);
        if self.lines.len() > MAX_LOG_LINES {
            self.lines.pop_front();
        }
        self.scrolled = self.scrolled.min(self.lines.len() - 1);
    }
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// `None` until there are two samples.
    pub(super) usage: Option<Usage>,
    /// The names of the hosts that are down.
    pub(super) down: Vec<String>,
    /// Why the latest refresh failed.
    pub(super) error: Option<String>,
    pub(super) sort: Sort,
    /// The selection is a name, so that it stays on its service when the order changes.
    pub(super) selected: Option<String>,
    pub(super) logs: Option<LogView>,
}

/// The IO that a key requires.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    FollowLogs(String),
    CloseLogs,
    Quit,
}

impl State {
    /// The service names in display order, and the index of the selected one.
    pub(super) fn selection(&self) -> (Vec<&String>, usize) {
        let services = self.usage.iter().flat_map(|usage| usage.sorted(self.sort));
        let names: Vec<&String> = services.map(|(name, _)| name).collect();
        let at = names.iter().position(|name| Some(*name) == self.selected.as_ref());
        (names, at.unwrap_or(0))
    }

    /// Applies a key. `page` is the number of lines that Page Up and Page Down move.
    pub(super) fn press(&mut self, key: KeyCode, page: usize) -> Option<Action> {
        match (key, &mut self.logs) {
            (KeyCode::Char('q'), _) => return Some(Action::Quit),
            (KeyCode::Esc | KeyCode::Char('l'), Some(_)) => {
                self.logs = None;
                return Some(Action::CloseLogs);
            }
            (_, Some(logs)) => {
                let last = logs.lines.len().saturating_sub(1);
                logs.scrolled = last - step(key, last - logs.scrolled, last, page)?;
            }
            (KeyCode::Enter | KeyCode::Char('l'), None) => {
                let (names, at) = self.selection();
                let service = (*names.get(at)?).clone();
                self.selected = Some(service.clone());
                self.logs = Some(LogView { service: service.clone(), ..LogView::default() });
                return Some(Action::FollowLogs(service));
            }
            (KeyCode::Char('c'), None) => self.sort = Sort::Cpu,
            (KeyCode::Char('m'), None) => self.sort = Sort::Memory,
            (KeyCode::Char('r'), None) => self.sort = Sort::Requests,
            (KeyCode::Char('n'), None) => self.sort = Sort::Name,
            (_, None) => {
                let (names, at) = self.selection();
                let at = step(key, at, names.len().checked_sub(1)?, page)?;
                self.selected = Some(names[at].clone());
            }
        }
        None
    }
}

/// The position in `0..=last` after a movement key.
fn step(key: KeyCode, at: usize, last: usize, page: usize) -> Option<usize> {
    let to = match key {
        KeyCode::Up | KeyCode::Char('k') => at.saturating_sub(1),
        KeyCode::Down | KeyCode::Char('j') => at + 1,
        KeyCode::PageUp => at.saturating_sub(page),
        KeyCode::PageDown => at + page,
        KeyCode::Home | KeyCode::Char('g') => 0,
        KeyCode::End | KeyCode::Char('G') => last,
        _ => return None,
    };
    Some(to.min(last))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::top::usage::ServiceUsage;

    fn state() -> State {
        let service = |(name, used, memory): (&str, u64, u64)| {
            (name.to_owned(), ServiceUsage { used, memory, ..ServiceUsage::default() })
        };
        let services = [("api", 1, 2), ("db", 2, 3), ("web", 3, 1)].map(service).into();
        State { usage: Some(Usage { services, ..Usage::default() }), ..State::default() }
    }

    fn line(second: usize) -> LogLine {
        LogLine { time: format!("{second:05}"), ..LogLine::default() }
    }

    #[test]
    fn the_selection_stays_on_its_service_when_the_order_changes() {
        let mut state = state();
        state.press(KeyCode::Down, 10);
        assert_eq!(state.selection().1, 1);
        state.press(KeyCode::Char('m'), 10);
        assert_eq!(state.selection().1, 0);
        assert_eq!(state.press(KeyCode::Enter, 10), Some(Action::FollowLogs("db".to_owned())));
        assert_eq!(state.press(KeyCode::Esc, 10), Some(Action::CloseLogs));
        state.press(KeyCode::PageDown, 10);
        assert_eq!(state.selected.as_deref(), Some("web"));
        assert_eq!(state.press(KeyCode::Char('q'), 10), Some(Action::Quit));
    }

    #[test]
    fn keys_do_nothing_without_services() {
        let mut state = State::default();
        for key in [KeyCode::Down, KeyCode::End, KeyCode::Enter, KeyCode::Esc] {
            assert_eq!(state.press(key, 10), None);
        }
        assert!(state.logs.is_none());
    }

    #[test]
    fn a_scrolled_log_stays_in_place_until_end_is_pressed() {
        let mut state = state();
        state.press(KeyCode::Enter, 10);
        [3, 1, 2].into_iter().for_each(|second| state.logs.as_mut().unwrap().add(line(second)));
        state.press(KeyCode::Up, 10);
        let logs = state.logs.as_mut().unwrap();
        [4, 0].into_iter().for_each(|second| logs.add(line(second)));
        assert_eq!(logs.lines[logs.lines.len() - 1 - logs.scrolled], line(2));
        (5..3_000).for_each(|second| logs.add(line(second)));
        assert_eq!((logs.lines.len(), logs.scrolled), (MAX_LOG_LINES, MAX_LOG_LINES - 1));
        state.press(KeyCode::End, 10);
        assert_eq!(state.logs.unwrap().scrolled, 0);
    }
}
