//! Command output: tables, JSON for scripts, and colours on terminals only.

use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;

use clap::ValueEnum;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::client::decode;
use crate::exit::{Failure, Outcome};
use crate::{escape, layout};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable table.
    #[default]
    Table,
    /// One JSON document, for scripts.
    Json,
}

/// Prints a line, with control characters escaped. A closed pipe (`| head`) is ignored, because it would otherwise end
/// a command between two changes, with exit code 0.
pub(crate) fn print_line(line: impl AsRef<str>) -> Outcome {
    match write_line(line.as_ref()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Failure::from_output_error(&error)
                .with_state("Any change that the command has made stays"))
        }
        _ => Ok(()),
    }
}

/// Like [`print_line`], for a command that runs only as long as somebody reads its output.
pub(crate) fn stream_line(line: impl AsRef<str>) -> Outcome {
    write_line(line.as_ref()).map_err(|error| Failure::from_output_error(&error))
}

/// Prints a key or a token that is shown only once. Any error is a failure, because the secret is then lost.
pub(crate) fn print_secret(secret: impl AsRef<str>) -> Outcome {
    stream_line(secret).map_err(|failure| Failure::failed(failure.message))
}

fn write_line(line: &str) -> io::Result<()> {
    writeln!(io::stdout().lock(), "{}", Palette::stdout().escape(line))
}

/// The width of a terminal. Lines to a pipe or a file are never broken.
fn width_of(stream: impl AsFd) -> usize {
    terminal_size::terminal_size_of(stream).map_or(usize::MAX, |(width, _)| width.0.into())
}

/// Prints prose after a label. On a terminal it is wrapped, and continues below its own beginning.
pub(crate) fn print_wrapped(label: &str, text: &str) -> Outcome {
    print_line(fit(
        &Palette::stdout().escape(&format!("{label}{text}")),
        io::stdout(),
        layout::measure(label),
    ))
}

fn fit(text: &str, stream: impl AsFd, indent: usize) -> String {
    let width = width_of(stream);
    Vec::from_iter(text.split('\n').flat_map(|line| layout::wrap(line, width, indent))).join("\n")
}

/// Prints to standard error, with control characters escaped. Indented lines are commands to copy, and are not wrapped.
pub(crate) fn note(text: impl AsRef<str>) {
    for line in escape::lines(text.as_ref()).split('\n') {
        let line = if line.starts_with(' ') { line.to_owned() } else { fit(line, io::stderr(), 0) };
        // A failure to write to standard error cannot be reported.
        let _ = writeln!(io::stderr(), "{line}");
    }
}

pub(crate) fn json(value: &Value) -> Outcome {
    print_line(format!("{value:#}"))
}

/// Prints a response as JSON, or else passes it to `print`.
pub(crate) fn show<T: DeserializeOwned>(
    format: Format,
    response: Value,
    print: impl FnOnce(T) -> Outcome,
) -> Outcome {
    if format == Format::Json { json(&response) } else { print(decode(response)?) }
}

/// Prints a blank line, a title and indented lines. Prints nothing if there are no lines.
pub(crate) fn section(title: &str, colour: Colour, lines: &[String]) -> Outcome {
    let palette = Palette::stdout();
    if !lines.is_empty() {
        print_line(format!("\n{}", palette.paint(Colour::Bold, title)))?;
    }
    lines.iter().try_for_each(|line| {
        print_line(fit(&format!("  {}", palette.paint(colour, line)), io::stdout(), 4))
    })
}

/// Prints a table with two spaces between columns, like the docker CLI.
pub(crate) fn table(headers: &[&str], rows: &[Vec<String>]) -> Outcome {
    print_line(lines(headers, rows).join("\n"))
}

/// Renders the header and each row of a table. On a narrow terminal, a row may have several lines.
pub(crate) fn lines(headers: &[&str], rows: &[Vec<String>]) -> Vec<String> {
    let palette = Palette::stdout();
    // Escape before widths are measured. A line break would look like another row.
    let escape = |cell: &String| palette.escape(cell).replace('\n', "\\n");
    let mut all = vec![Vec::from_iter(headers.iter().map(|header| (*header).to_owned()))];
    all.extend(rows.iter().map(|row| row.iter().map(escape).collect::<Vec<_>>()));
    layout::table(&all, width_of(io::stdout()))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Colour {
    Red,
    Green,
    Yellow,
    Blue,
    Magenta,
    Cyan,
    Bold,
}

/// Whether colours are enabled for an output stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Palette(bool);

impl Palette {
    pub(crate) fn stdout() -> Self {
        Self(io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none())
    }

    /// Escapes control characters other than line breaks and the sequences that [`Self::paint`] writes.
    fn escape(self, text: &str) -> String {
        let mut parts = text.split('\x1b');
        let mut escaped = escape::lines(parts.next().unwrap_or_default());
        for part in parts {
            let is_colour = matches!(
                part.as_bytes(),
                [b'[', b'0' | b'1', b'm', ..] | [b'[', b'3', b'1'..=b'6', b'm', ..]
            );
            escaped += &if self.0 && is_colour { "\x1b".to_owned() } else { escape::line("\x1b") };
            escaped += &escape::lines(part);
        }
        escaped
    }

    /// Colours a string, and keeps it on one line.
    pub(crate) fn paint(self, colour: Colour, text: &str) -> String {
        let text = self.escape(text).replace('\n', "\\n");
        if !self.0 {
            return text;
        }
        let code = match colour {
            Colour::Bold => 1,
            Colour::Red => 31,
            Colour::Green => 32,
            Colour::Yellow => 33,
            Colour::Blue => 34,
            Colour::Magenta => 35,
            Colour::Cyan => 36,
        };
        format!("\x1b[{code}m{text}\x1b[0m")
    }
}

/// Truncates an id to 12 characters, which is enough to use it in commands.
pub(crate) fn short_id(id: &str) -> String {
    id.chars().take(12).collect()
}

/// Formats millicores as cores, for example 500 as `0.5`.
pub(crate) fn cores(milli: u64) -> String {
    let text = format!("{}.{:03}", milli / 1000, milli % 1000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_palettes_own_sequences_reach_a_terminal() {
        let painted = Palette(true).paint(Colour::Red, "a\x1b[2J\nb");
        assert_eq!(Palette(true).escape(&painted), "\x1b[31ma\\u001b[2J\\nb\x1b[0m");
        assert_eq!(Palette(true).escape("\x1b]0;title\x07\n"), "\\u001b]0;title\\u0007\n");
        assert_eq!(Palette(false).escape("\x1b[31m"), "\\u001b[31m");
    }

    #[test]
    fn a_cell_stays_in_its_row_and_column() {
        let rows = [vec!["a\nb\x07".to_owned(), "c".to_owned()]];
        assert_eq!(lines(&["A", "B"], &rows), ["A           B", "a\\nb\\u0007  c"]);
    }

    #[test]
    fn cores_are_formatted() {
        assert_eq!(cores(0), "0");
        assert_eq!(cores(500), "0.5");
        assert_eq!(cores(4000), "4");
    }
}
