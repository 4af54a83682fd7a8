//! The event loop of the interactive `shoal top`, and its use of the terminal.

use std::io::{self, IsTerminal, Write};

use crossterm::cursor::{Hide, MoveTo, Show};
use crossterm::event::{self, Event, KeyCode, KeyModifiers};
use crossterm::execute;
use crossterm::style::Stylize;
use crossterm::terminal::{
    DisableLineWrap, EnableLineWrap, EnterAlternateScreen, LeaveAlternateScreen,
};
use shoal_wire::v1::Load;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::feeds;
use super::render::{self, Line, Style};
use super::state::{Action, LogLine, State};
use super::usage::Sort;
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::interrupt;
use crate::session::RawMode;

/// Number of log lines that are queued, and that are applied before the next redraw.
const LOG_BATCH: usize = 512;

/// Restores the terminal when it is dropped.
struct AlternateScreen;

impl Drop for AlternateScreen {
    fn drop(&mut self) {
        let _ = execute!(io::stdout(), EnableLineWrap, Show, LeaveAlternateScreen);
    }
}

/// Runs until the user quits. `first` is the first usage sample.
pub(super) async fn run(client: &Client, first: Load, sort: Sort) -> Outcome {
    let mut resized = signal(SignalKind::window_change())
        .map_err(|error| Failure::failed(format!("cannot watch the terminal's size: {error}")))?;
    let stopped = interrupt::run_until_stopped(std::future::pending());
    tokio::pin!(stopped);
    let _raw_mode = RawMode::enter();
    let _screen = AlternateScreen;
    // Wide characters would make lines wrap.
    execute!(io::stdout(), EnterAlternateScreen, Hide, DisableLineWrap)
        .map_err(|error| Failure::from_output_error(&error))?;
    let mut keys = read_keys();
    let (sender, mut samples) = mpsc::channel(1);
    tokio::spawn(feeds::sample(client.clone(), first, sender));

    let mut log_feed = tokio::task::JoinSet::new();
    let mut log_lines = mpsc::channel::<LogLine>(1).1;
    let mut batch: Vec<LogLine> = Vec::new();
    let mut state = State { sort, ..State::default() };
    loop {
        let size = terminal_size::terminal_size().map(|(width, height)| (width.0, height.0));
        let (width, height) = size.unwrap_or((80, 24));
        if let Some(logs) = &mut state.logs {
            render::limit_scrolling(logs, width.into(), height.into());
        }
        draw(&render::screen(&state, width.into(), height.into()), width.into())?;
        tokio::select! {
            outcome = &mut stopped => return outcome,
            _ = resized.recv() => {}
            Some(sample) = samples.recv() => match sample {
                Ok((usage, down)) => (state.usage, state.down, state.error) = (Some(usage), down, None),
                Err(error) => state.error = Some(error),
            },
            1.. = log_lines.recv_many(&mut batch, LOG_BATCH) => {
                let lines = batch.drain(..);
                if let Some(logs) = &mut state.logs {
                    lines.for_each(|line| logs.add(line));
                }
            }
            Some(key) = keys.recv() => match state.press(key, usize::from(height / 2)) {
                Some(Action::Quit) => return Ok(()),
                Some(Action::CloseLogs) => log_feed.shutdown().await,
                Some(Action::FollowLogs(service)) => {
                    let (sender, receiver) = mpsc::channel(LOG_BATCH);
                    log_lines = receiver;
                    log_feed.spawn(feeds::follow_logs(client.clone(), service, sender));
                }
                None => {}
            },
        }
    }
}

fn read_keys() -> mpsc::Receiver<KeyCode> {
    let (sender, receiver) = mpsc::channel(64);
    if io::stdin().is_terminal() {
        // A read of standard input cannot be cancelled, so a Tokio blocking thread would delay exit.
        std::thread::spawn(move || {
            while let Ok(event) = event::read() {
                let Event::Key(key) = event else { continue };
                match (key.code, key.modifiers.contains(KeyModifiers::CONTROL)) {
                    (KeyCode::Char('c' | 'd'), true) => break,
                    (_, true) => {}
                    (code, false) => _ = sender.blocking_send(code),
                }
            }
            let _ = sender.blocking_send(KeyCode::Char('q'));
        });
    }
    receiver
}

fn draw(lines: &[Line], width: usize) -> Outcome {
    let line = |(row, (style, text)): (u16, &Line)| {
        // Padding overwrites the previous frame, which avoids the flicker of clearing it.
        let text = format!("{text:width$}");
        let styled = match style {
            Style::Heading => text.bold(),
            Style::Selected => text.reverse(),
            Style::Error => text.dark_red(),
            Style::Warning => text.dark_yellow(),
            _ => text.stylize(),
        };
        format!("{}{styled}", MoveTo(0, row))
    };
    let frame: String = (0..u16::MAX).zip(lines).map(line).collect();
    let mut out = io::stdout().lock();
    let written = out.write_all(frame.as_bytes()).and_then(|()| out.flush());
    written.map_err(|error| Failure::from_output_error(&error))
}
