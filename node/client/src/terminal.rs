//! Restores the terminal after a session or a prompt has changed its settings.

use std::io;

use rustix::process::getpgrp;
use rustix::termios::{self, OptionalActions, Termios};

/// The settings of the terminal on standard input, if there is one.
#[derive(Debug)]
pub struct TerminalMode(pub Option<Termios>);

impl TerminalMode {
    pub fn read() -> Self {
        Self(termios::tcgetattr(io::stdin()).ok())
    }

    pub fn restore(&self) {
        // A job in the background would be stopped for the attempt.
        if let Some(mode) = &self.0
            && termios::tcgetpgrp(io::stdin()).ok().is_none_or(|group| group == getpgrp())
        {
            let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, mode);
        }
    }
}
