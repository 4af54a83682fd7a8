//! Generates the tables of labels and metrics, and checks that their pages list exactly the names that the code defines.
//!
//! Both kinds of name are defined where they are used, so they are collected from the sources. A metric's description
//! is its help text. A label's is the paragraph of its constant's comment that begins like `Service label: `, with one
//! of [`LABEL_TABLES`] or `Internal`. A name with a placeholder goes in backticks before the colon, and a link to the
//! manual begins with `docs/`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::{assert_current, table};

/// For each table of labels.md, the objects that have its labels.
const LABEL_TABLES: [&str; 5] = ["Service", "Container", "Volume", "Secret and config", "Host"];
const INTERNAL_LABELS_PAGE: &str = "../../node/runtime/README.md";
/// For each table of metrics.md, the prefixes of its names without `shoal_`.
const METRIC_TABLES: [&[&str]; 5] = [
    &[
        "member",
        "service_replicas_",
        "service_update",
        "job_",
        "namespace_",
        "backup_",
        "certificate_",
        "notification_",
    ],
    &["volume_"],
    &["task", "service_image_", "service_connections_", "http_"],
    &[
        "node_",
        "engine_",
        "failover_",
        "warnings",
        "host_",
        "queue_",
        "deadline_",
        "disk_",
        "process_",
    ],
    &["peer_"],
];
/// Constants that look like labels, but name files, a credential and keys in tar archives.
const NOT_LABELS: [&str; 5] = [
    "shoal.allocated",
    "shoal.btrfs",
    "shoal.btrfs-is-not-mounted",
    "shoal.digest.follows",
    "shoal.unlock-key",
];
/// Earlier names that are still read from stored data, and that the pages do not teach.
const STORED_NAMES: [&str; 2] = ["shoal.kept", "shoal.scale.calm"];

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the Rust code below `dir`, without its tests.
fn product_code(dir: &Path) -> String {
    let mut code = String::new();
    for entry in dir.read_dir().unwrap() {
        let path = entry.unwrap().path();
        let stem = path.file_stem().unwrap().to_string_lossy();
        if stem.ends_with("tests") || stem == "cli_reference" {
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
    names.retain(|name| {
        !STORED_NAMES.contains(&name.as_str()) && !NOT_LABELS.contains(&name.as_str())
    });
    names
}

fn documented(page: &str, prefixes: [&str; 2]) -> BTreeSet<String> {
    let text = std::fs::read_to_string(repository().join("docs/reference").join(page)).unwrap();
    names(&text, '`', prefixes)
}

/// Renders the table of the labels whose description begins with `kind`.
fn label_table(code: &str, kind: &str) -> String {
    let mut rows = BTreeSet::new();
    for rest in code.split(&format!("/// {kind} label")).skip(1) {
        let mut lines = rest.lines();
        // The help of `--label` has these words without a colon.
        let Some((name, start)) = lines.next().unwrap().split_once(": ") else { continue };
        let continuation = lines.map_while(|line| line.trim_start().strip_prefix("/// "));
        let text = Vec::from_iter([start].into_iter().chain(continuation)).join(" ");
        let name = match name.strip_prefix(" `") {
            Some(quoted) => quoted.trim_end_matches('`'),
            None => rest.split_once("&str = \"").unwrap().1.split('"').next().unwrap(),
        };
        rows.insert((name.to_owned(), text.replace("](docs/", "](../")));
    }
    table("Label", rows.into_iter())
}

fn code_with_labels() -> String {
    ["node", "placement"].map(|dir| product_code(&repository().join(dir))).concat()
}

/// The number of labels in the tables of labels.md.
pub(super) fn count_labels() -> usize {
    let code = code_with_labels();
    LABEL_TABLES.iter().map(|kind| label_table(&code, kind).matches("\n| `").count()).sum()
}

#[test]
fn the_tables_of_metrics_match_their_help_texts() {
    let prefixes = ["shoal_", "process_"];
    let code = product_code(&repository().join("node/metrics/src"));
    let mut rows = BTreeSet::new();
    for parts in Vec::from_iter(code.split('"')).windows(3) {
        let is_metric = prefixes.iter().any(|prefix| parts[0].starts_with(prefix));
        if is_metric && parts[2].ends_with('.') {
            rows.insert((parts[0].to_owned(), parts[2].to_owned()));
        }
    }
    let tables = METRIC_TABLES.map(|starts| {
        let belongs = |name: &str| {
            starts.iter().any(|start| name.trim_start_matches("shoal_").starts_with(start))
        };
        table("Metric", rows.iter().filter(|(name, _)| belongs(name)).cloned())
    });
    assert_current("metrics.md", &tables);

    let defined = names(&code, '"', prefixes);
    let documented = documented("metrics.md", prefixes);
    let differing = Vec::from_iter(defined.symmetric_difference(&documented));
    assert!(differing.is_empty(), "not in METRIC_TABLES, or only in metrics.md: {differing:?}");
}

#[test]
fn the_tables_of_labels_match_the_comments_of_their_constants() {
    let prefixes = ["shoal.", "io.shoal."];
    let code = code_with_labels();
    assert_current("labels.md", &LABEL_TABLES.map(|kind| label_table(&code, kind)));
    assert_current(INTERNAL_LABELS_PAGE, &[label_table(&code, "Internal")]);

    let documented =
        &documented("labels.md", prefixes) | &documented(INTERNAL_LABELS_PAGE, prefixes);
    let constants: String = code.lines().filter(|line| line.contains("const ")).collect();
    let defined = names(&constants, '"', prefixes);
    assert!(defined.contains("shoal.copies"), "the constants were not found");
    let missing = Vec::from_iter(defined.difference(&documented));
    assert!(missing.is_empty(), "no comment describes {missing:?}");

    let known = names(&code, '"', prefixes);
    let unknown = Vec::from_iter(documented.difference(&known));
    assert!(unknown.is_empty(), "the code does not know {unknown:?}");
}
