//! The event loop of the interactive `shoal top`, and its use of the terminal.

use std::io::{self, IsTerminal, Read, Write};

use shoal_wire::v1::Load;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::feeds;
use super::keys::{self, Key};
use super::render::{self, Line, Style};
use super::state::{Action, LogLine, State};
use super::usage::Sort;
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::interrupt;
use crate::session::RawMode;

/// Switches to the alternate screen, hides the cursor, and turns off wrapping, which wide characters would trigger.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
/// Number of log lines that are queued, and that are applied before the next redraw.
const LOG_BATCH: usize = 512;

/// Restores the terminal when it is dropped.
struct AlternateScreen;

impl Drop for AlternateScreen {
    fn drop(&mut self) {
        let _ = write(LEAVE);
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
    write(ENTER)?;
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

fn read_keys() -> mpsc::Receiver<Key> {
    let (sender, receiver) = mpsc::channel(64);
    if io::stdin().is_terminal() {
        // A read of standard input cannot be cancelled, so a Tokio blocking thread would delay exit.
        std::thread::spawn(move || {
            let mut buffer = [0; 1024];
            while let Ok(length @ 1..) = io::stdin().read(&mut buffer) {
                for key in keys::parse(&buffer[..length]) {
                    let _ = sender.blocking_send(key);
                }
            }
            // The terminal has hung up.
            let _ = sender.blocking_send(Key::Interrupt);
        });
    }
    receiver
}

fn draw(lines: &[Line], width: usize) -> Outcome {
    let colour = std::env::var_os("NO_COLOR").is_none();
    let line = |(row, (style, text)): (usize, &Line)| {
        let code = match style {
            Style::Heading => 1,
            Style::Selected => 7,
            Style::Error if colour => 31,
            Style::Warning if colour => 33,
            _ => 0,
        };
        // Padding overwrites the previous frame, which avoids the flicker of clearing it.
        format!("\x1b[{};1H\x1b[{code}m{text:width$}\x1b[0m", row + 1)
    };
    write(&lines.iter().enumerate().map(line).collect::<String>())
}

fn write(text: &str) -> Outcome {
    let mut out = io::stdout().lock();
    let written = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    written.map_err(|error| Failure::from_output_error(&error))
}
