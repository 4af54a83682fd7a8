//! `--watch`: a live terminal view of a run, in virtual time at an adjustable speed.
//!
//! Like the report's recorder, the view is a [`Watcher`]: it only observes and sleeps, so watching does not change the
//! run's trace.

mod draw;
mod view;

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};

use self::draw::{Playback, draw};
use self::view::ViewState;
use crate::run::snapshot::{ClusterSnapshot, Watcher};

/// Minimum and maximum virtual seconds per real second.
const SPEEDS: (u32, u32) = (1, 256);
/// Keyboard polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Exit code after Ctrl-C.
const INTERRUPTED: i32 = 130;

/// The live terminal view.
#[derive(Debug)]
pub(super) struct LiveView {
    /// `None` once the view has been closed.
    terminal: Option<DefaultTerminal>,
    view: ViewState,
    playback: Playback,
}

impl LiveView {
    /// Takes over the terminal.
    ///
    /// # Errors
    /// Returns a message if stdin or stdout is not a terminal, or the terminal cannot be initialized.
    pub(super) fn new(title: &str, speed: u32) -> Result<Self, String> {
        if !io::stdout().is_terminal() || !io::stdin().is_terminal() {
            return Err("--watch requires a terminal. Nothing was run. Omit it, or write a report with --html FILE".to_owned());
        }
        let terminal = ratatui::try_init()
            .map_err(|error| format!("cannot initialize the terminal: {error}. Nothing was run"))?;
        let playback = Playback { speed: speed.clamp(SPEEDS.0, SPEEDS.1), paused: false };
        Ok(Self { terminal: Some(terminal), view: ViewState::new(title), playback })
    }

    /// Restores the terminal. The run continues without the view.
    fn close(&mut self) {
        if self.terminal.take().is_some() {
            ratatui::restore();
        }
    }

    fn draw(&mut self) {
        let (view, playback) = (&self.view, self.playback);
        if let Some(terminal) = &mut self.terminal
            && terminal.draw(|frame| draw(frame, view, playback)).is_err()
        {
            self.close();
        }
    }

    /// Handles a key press. Returns true if the view needs redrawing.
    fn handle_key(&mut self, code: KeyCode, modifiers: KeyModifiers) -> bool {
        match code {
            KeyCode::Char('c') if modifiers.contains(KeyModifiers::CONTROL) => {
                self.close();
                std::process::exit(INTERRUPTED);
            }
            KeyCode::Char('q') | KeyCode::Esc => self.close(),
            KeyCode::Char(' ') => self.playback.paused = !self.playback.paused,
            KeyCode::Char('+' | '=') => {
                self.playback.speed = (self.playback.speed * 2).min(SPEEDS.1)
            }
            KeyCode::Char('-') => self.playback.speed = (self.playback.speed / 2).max(SPEEDS.0),
            _ => return false,
        }
        true
    }

    /// Waits for the real-time equivalent of one virtual second while handling key presses.
    fn wait(&mut self) {
        let since = Instant::now();
        while self.terminal.is_some() {
            let second = Duration::from_secs(1) / self.playback.speed;
            let left = second.saturating_sub(since.elapsed());
            if left.is_zero() && !self.playback.paused {
                return;
            }
            let wait = if self.playback.paused { POLL_INTERVAL } else { left.min(POLL_INTERVAL) };
            match event::poll(wait) {
                Ok(false) => {}
                Ok(true) => match event::read() {
                    Ok(Event::Key(key)) if key.kind == KeyEventKind::Press => {
                        if self.handle_key(key.code, key.modifiers) {
                            self.draw();
                        }
                    }
                    Ok(Event::Resize(..)) => self.draw(),
                    Ok(_) => {}
                    Err(_) => self.close(),
                },
                Err(_) => self.close(),
            }
        }
    }
}

impl Watcher for LiveView {
    fn second(&mut self, snapshot: &ClusterSnapshot<'_>) {
        if self.terminal.is_some() {
            self.view.update(snapshot);
            self.draw();
            self.wait();
        }
    }
}

impl Drop for LiveView {
    fn drop(&mut self) {
        self.close();
    }
}

/// A watcher that forwards to two watchers.
#[derive(Debug)]
pub(super) struct WatcherPair<A, B>(pub A, pub B);

impl<A: Watcher, B: Watcher> Watcher for WatcherPair<A, B> {
    fn second(&mut self, snapshot: &ClusterSnapshot<'_>) {
        self.0.second(snapshot);
        self.1.second(snapshot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_change_the_speed_within_bounds() {
        let playback = Playback { speed: 128, paused: false };
        let mut watch = LiveView { terminal: None, view: ViewState::new("x"), playback };
        for _ in 0..3 {
            assert!(watch.handle_key(KeyCode::Char('+'), KeyModifiers::NONE));
        }
        assert_eq!(watch.playback.speed, 256);
        for _ in 0..12 {
            watch.handle_key(KeyCode::Char('-'), KeyModifiers::NONE);
        }
        watch.handle_key(KeyCode::Char(' '), KeyModifiers::NONE);
        assert_eq!(watch.playback, Playback { speed: 1, paused: true });
        assert!(!watch.handle_key(KeyCode::Char('x'), KeyModifiers::NONE));
    }

    #[test]
    fn fails_with_a_message_without_a_terminal() {
        // Tests have no terminal, because their output is captured or piped.
        if !io::stdout().is_terminal() {
            let error = LiveView::new("x", 5).unwrap_err();
            assert!(error.contains("Nothing was run") && error.contains("--html"), "{error}");
        }
    }
}
