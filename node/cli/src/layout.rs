//! Fits text and tables to a terminal. Nothing is cut off, and words and quoted commands stay whole, so that they can be copied.

use unicode_width::UnicodeWidthStr;

const GAP: usize = 2;
/// Text in a narrower column is easier to read below its row.
const MIN_WRAPPED_WIDTH: usize = 28;
const RESET: &str = "\x1b[0m";

/// The number of terminal cells of a text whose only escape sequences are colours.
pub(crate) fn measure(text: &str) -> usize {
    let mut parts = text.split('\x1b');
    let plain = parts.next().unwrap_or_default().width();
    plain
        + parts.map(|part| part.split_once('m').map_or(0, |(_, rest)| rest.width())).sum::<usize>()
}

/// Splits at spaces, except between backticks.
fn split_words(text: &str) -> impl Iterator<Item = &str> {
    let is_balanced = text.matches('`').count().is_multiple_of(2);
    let mut is_quoted = false;
    text.split(move |character: char| {
        is_quoted ^= is_balanced && character == '`';
        character == ' ' && !is_quoted
    })
}

/// Breaks one line into several. Those after the first are indented, and each ends its own colour.
pub(crate) fn wrap(text: &str, width: usize, indent: usize) -> Vec<String> {
    let mut words = split_words(text);
    let (mut lines, mut line) = (Vec::new(), words.next().unwrap_or_default().to_owned());
    let mut used = measure(&line);
    for word in words {
        if used + 1 + measure(word) > width && used > indent {
            let last_code =
                line.rfind('\x1b').and_then(|at| line[at..].split_inclusive('m').next());
            let colour = last_code.filter(|code| *code != RESET).unwrap_or_default();
            lines.push(format!(
                "{}{}",
                line.trim_end(),
                if colour.is_empty() { "" } else { RESET }
            ));
            (line, used) = (format!("{:indent$}{colour}", ""), indent);
        } else {
            line.push(' ');
            used += 1;
        }
        line.push_str(word);
        used += measure(word);
    }
    lines.push(line);
    lines
}

/// The widths of the leading columns that fit. The widest ones are narrowed first.
fn fit_columns(rows: &[Vec<String>], width: usize) -> Vec<usize> {
    let (mut columns, mut needed) = (Vec::<(usize, usize)>::new(), 0);
    for at in 0..rows.first().map_or(0, Vec::len) {
        let cells = || rows.iter().filter_map(|row| row.get(at).map(String::as_str));
        let natural = cells().map(measure).max().unwrap_or(0);
        let least = cells()
            .flat_map(split_words)
            .map(measure)
            .fold(MIN_WRAPPED_WIDTH, usize::max)
            .min(natural);
        if at > 0 && needed + least > width {
            break;
        }
        needed += least + GAP;
        columns.push((natural, least));
    }
    let total: usize = columns.iter().map(|(natural, _)| natural + GAP).sum();
    for _ in width..total.saturating_sub(GAP) {
        if let Some((widest, _)) = columns.iter_mut().filter(|(now, least)| now > least).max() {
            *widest -= 1;
        }
    }
    columns.into_iter().map(|(width, _)| width).collect()
}

/// Returns the text of each row, of which the first is the header. Columns that do not fit follow below their row.
pub(crate) fn table(rows: &[Vec<String>], width: usize) -> Vec<String> {
    let widths = fit_columns(rows, width);
    let render = |(number, row): (usize, &Vec<String>)| {
        let cells =
            Vec::from_iter(row.iter().zip(&widths).map(|(cell, width)| wrap(cell, *width, 0)));
        let mut lines = Vec::new();
        for at in 0..cells.iter().map(Vec::len).max().unwrap_or(0) {
            let mut line = String::new();
            for (cell, width) in cells.iter().zip(&widths) {
                let text = cell.get(at).map_or("", String::as_str);
                line.push_str(text);
                line.push_str(&" ".repeat(width.saturating_sub(measure(text)) + GAP));
            }
            lines.push(line.trim_end().to_owned());
        }
        let rest = rows[0].iter().zip(row).skip(widths.len());
        let rest = rest.filter(|(_, cell)| measure(cell) > 0 && *cell != "-");
        let rest =
            Vec::from_iter(rest.map(|(header, cell)| format!("{}: {cell}", header.to_lowercase())));
        if number > 0 && !rest.is_empty() {
            lines.extend(wrap(&format!("  {}", rest.join("; ")), width, 2));
        }
        lines.join("\n")
    };
    rows.iter().enumerate().map(render).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows<const N: usize>(rows: &[[&str; N]]) -> Vec<Vec<String>> {
        rows.iter().map(|row| row.map(str::to_owned).into()).collect()
    }

    #[test]
    fn commands_and_long_words_stay_whole() {
        assert_eq!(
            wrap("  then run `shoal node rm` now", 20, 4),
            ["  then run", "    `shoal node rm`", "    now"]
        );
        assert_eq!(wrap("  0123456789 a", 5, 2), ["  0123456789", "  a"]);
        assert_eq!(wrap("`a b", 2, 0), ["`a", "b"]);
    }

    #[test]
    fn colours_take_no_space_and_end_with_their_line() {
        assert_eq!(wrap("\x1b[31ma b c\x1b[0m", 3, 0), ["\x1b[31ma b\x1b[0m", "\x1b[31mc\x1b[0m"]);
        let rows = rows(&[["A", "B"], ["\x1b[32m魚\x1b[0m", "b"]]);
        assert_eq!(table(&rows, usize::MAX), ["A   B", "\x1b[32m魚\x1b[0m  b"]);
    }

    #[test]
    fn a_table_fits_every_width_and_loses_no_word() {
        let reason = "its observers agree that it is not responding to any of their probes";
        let rows = rows(&[
            ["NAME", "ADDRESS", "REASON"],
            ["h0", "10.113.0.10:7946", reason],
            ["h1", "-", ""],
        ]);
        for width in 20..100 {
            let text = table(&rows, width).join("\n");
            assert!(text.lines().all(|line| line.len() <= width), "{width}:\n{text}");
            let words = Vec::from_iter(text.split_whitespace()).join(" ");
            assert!(words.contains(reason) && words.contains("10.113.0.10:7946"), "{text}");
        }
    }
}
