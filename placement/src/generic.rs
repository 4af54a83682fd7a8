//! Generic resources: things of which a host has a few and a task needs some for itself, such as GPUs.
//!
//! A host declares them in a label, which every release carries along: `gpu=GPU-a gpu=GPU-b licence=3`. As for Docker's engine a kind
//! with one number has that many, and each other value names one piece.

use std::collections::BTreeMap;

/// The label of a host.
pub const RESOURCES: &str = "shoal.resources";

/// How many of each kind.
pub type Amounts = BTreeMap<String, u64>;

/// What a host has of one kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stock<'a> {
    Counted(u64),
    /// Each once, in the order of their names.
    Named(Vec<&'a str>),
}

impl<'a> Stock<'a> {
    /// By the text of the label.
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

/// What a host with these labels declares.
pub fn declared(labels: &BTreeMap<String, String>) -> &str {
    labels.get(RESOURCES).map_or("", String::as_str)
}

/// Kinds and values.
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
