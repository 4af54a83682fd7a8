//! Collects all errors in a scenario file, each with the file, the key and the valid values.

/// The errors found so far.
#[derive(Debug, Default)]
pub(super) struct Problems {
    lines: Vec<String>,
}

/// An invalid scenario file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file} is not a valid scenario:\n{}\nNothing was run. `shoal simulate scenarios --keys` lists every key.", lines.iter().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n"))]
pub struct ScenarioError {
    file: String,
    lines: Vec<String>,
}

impl ScenarioError {
    pub fn one(file: &str, line: impl Into<String>) -> Self {
        Self { file: file.to_owned(), lines: vec![line.into()] }
    }
}

impl Problems {
    pub(super) fn add(&mut self, path: &str, key: &str, text: impl AsRef<str>) {
        let dot = if path.is_empty() || key.is_empty() { "" } else { "." };
        self.lines.push(format!("{path}{dot}{key}: {}", text.as_ref()));
    }

    /// Returns the value, or records the error and returns the default so that validation can continue.
    pub(super) fn take<T: Default>(
        &mut self,
        path: &str,
        key: &str,
        read: Result<T, impl AsRef<str>>,
    ) -> T {
        read.unwrap_or_else(|error| {
            self.add(path, key, error);
            T::default()
        })
    }

    pub(super) fn end(self, file: &str) -> Result<(), ScenarioError> {
        if self.lines.is_empty() {
            Ok(())
        } else {
            Err(ScenarioError { file: file.to_owned(), lines: self.lines })
        }
    }
}

/// Returns the known word closest to `word`, for "did you mean" hints.
pub(super) fn nearest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let scored = known.into_iter().map(|other| (distance(word, other), other));
    scored.min().filter(|(far, _)| *far * 3 <= word.len().max(3)).map(|(_, other)| other)
}

/// Returns the Levenshtein distance between two words.
fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut before = i;
        row[0] = i + 1;
        for (j, y) in b.iter().enumerate() {
            let cost = before + usize::from(x != *y);
            before = row[j + 1];
            row[j + 1] = cost.min(before + 1).min(row[j] + 1);
        }
    }
    row[b.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearest_suggests_only_close_words() {
        let known = ["crash", "freeze", "one-way"];
        assert_eq!(nearest("crush", known), Some("crash"));
        assert_eq!(nearest("oneway", known), Some("one-way"));
        assert_eq!(nearest("elephant", known), None);
    }
}
