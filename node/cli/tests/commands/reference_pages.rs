//! The reference pages of labels and metrics list exactly the names that the code defines.
//!
//! Neither kind of name has a central table, so they are collected from the string literals in the sources.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Constants that look like labels, but name files, a credential and a key in tar archives.
const NOT_LABELS: [&str; 4] =
    ["shoal.allocated", "shoal.btrfs", "shoal.btrfs-is-not-mounted", "shoal.unlock-key"];
/// Earlier names that still work, and that the pages do not teach.
const ALIASES: [&str; 6] = [
    "shoal.kept",
    "shoal.network.apart",
    "shoal.network.way",
    "shoal.scale.calm",
    "shoal_holding_back",
    "shoal_service_replicas_wanted",
];

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the Rust code below `dir`, without its tests.
fn product_code(dir: &Path) -> String {
    let mut code = String::new();
    for entry in dir.read_dir().unwrap() {
        let path = entry.unwrap().path();
        if path.file_stem().unwrap().to_string_lossy().ends_with("tests") {
            continue;
        }
        if path.is_dir() {
            code += &product_code(&path);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            code += text.split("\nmod tests {").next().unwrap();
        }
    }
    code
}

/// Returns the names with one of the prefixes that stand between two `quote` characters. A placeholder, a value or
/// a brace ends a name, so `shoal.env.NAME` is `shoal.env` and `shoal_members{state}` is `shoal_members`.
fn names(text: &str, quote: char, prefixes: [&str; 2]) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for quoted in text.split(quote) {
        let ends_name = |letter: char| !letter.is_ascii_lowercase() && !"._-".contains(letter);
        let (name, rest) = quoted.split_at(quoted.find(ends_name).unwrap_or(quoted.len()));
        let may_follow = |letter: char| "{=".contains(letter) || letter.is_ascii_uppercase();
        let is_name = rest.is_empty() || rest.starts_with(may_follow);
        let name = name.trim_end_matches('.');
        if is_name && prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            names.insert(name.to_owned());
        }
    }
    names.retain(|name| !ALIASES.contains(&name.as_str()) && !NOT_LABELS.contains(&name.as_str()));
    names
}

fn documented(page: &str, prefixes: [&str; 2]) -> BTreeSet<String> {
    let text = std::fs::read_to_string(repository().join("docs/reference").join(page)).unwrap();
    names(&text, '`', prefixes)
}

#[test]
fn the_metrics_page_lists_exactly_the_metrics_of_the_code() {
    let prefixes = ["shoal_", "process_"];
    let defined = names(&product_code(&repository().join("node/metrics/src")), '"', prefixes);
    let documented = documented("metrics.md", prefixes);
    let differing = Vec::from_iter(defined.symmetric_difference(&documented));
    assert!(differing.is_empty(), "only in the code or only in metrics.md: {differing:?}");
}

#[test]
fn the_labels_page_lists_every_label_constant_and_no_unknown_label() {
    let prefixes = ["shoal.", "io.shoal."];
    let code = ["node", "placement"].map(|dir| product_code(&repository().join(dir))).concat();
    let documented = documented("labels.md", prefixes);

    let constants: String = code.lines().filter(|line| line.contains("const ")).collect();
    let defined = names(&constants, '"', prefixes);
    assert!(defined.contains("shoal.copies"), "the constants were not found");
    let missing = Vec::from_iter(defined.difference(&documented));
    assert!(missing.is_empty(), "labels.md lacks {missing:?}");

    let known = names(&code, '"', prefixes);
    let unknown = Vec::from_iter(documented.difference(&known));
    assert!(unknown.is_empty(), "the code does not know {unknown:?}");
}
