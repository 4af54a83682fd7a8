//! Generic resources: countable host resources, such as GPUs, that tasks reserve exclusively.
//!
//! A host declares them in a label, which all releases preserve: `gpu=GPU-a gpu=GPU-b licence=3`. As in Docker Engine,
//! a single numeric value is a count, and otherwise each value names one unit.

use std::collections::BTreeMap;

/// Host label: Space-separated [generic resources](docs/guides/placement.md#gpus-and-other-generic-resources),
/// overriding the engine's.
pub const RESOURCES: &str = "shoal.resources";

/// A count per resource kind.
pub type Amounts = BTreeMap<String, u64>;

/// A host's supply of one resource kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stock<'a> {
    Counted(u64),
    /// Unique names, sorted.
    Named(Vec<&'a str>),
}

impl<'a> Stock<'a> {
    /// Parses the supply of `kind` from the label's value.
    pub fn of(declared: &'a str, kind: &str) -> Self {
        let mut values: Vec<&str> =
            pairs(declared).filter(|(of, _)| *of == kind).map(|(_, value)| value).collect();
        if let [one] = values[..]
            && let Ok(count) = one.parse()
        {
            return Self::Counted(count);
        }
        values.sort_unstable();
        values.dedup();
        Self::Named(values)
    }

    pub fn count(&self) -> u64 {
        match self {
            Self::Counted(count) => *count,
            Self::Named(names) => names.len() as u64,
        }
    }
}

/// Returns the value of the resources label, or an empty string.
pub fn declared(labels: &BTreeMap<String, String>) -> &str {
    labels.get(RESOURCES).map_or("", String::as_str)
}

/// Splits the label's value into (kind, value) pairs.
pub fn pairs(declared: &str) -> impl Iterator<Item = (&str, &str)> {
    declared.split_whitespace().filter_map(|word| word.split_once('='))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_number_is_a_count_and_all_else_are_names() {
        let stock = |kind| Stock::of("gpu=b  seat=3 gpu=a gpu=b card=0 card=1 odd", kind);
        assert_eq!(stock("gpu"), Stock::Named(vec!["a", "b"]));
        assert_eq!(stock("seat"), Stock::Counted(3));
        assert_eq!(stock("card"), Stock::Named(vec!["0", "1"]));
        assert_eq!(stock("odd").count(), 0);
    }
}
