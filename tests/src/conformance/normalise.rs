//! Masks the parts of a command's output that vary between runs: ids, times, addresses, host names and column widths.

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock, PoisonError};

use regex_lite::{Captures, Regex};
use serde_json::Value;

/// Patterns and their replacements, applied in order.
const RULES: [(&str, &str); 18] = [
    // The gRPC prefix of Swarm's errors.
    (r"rpc error: code = [A-Za-z]+ desc = ", ""),
    (r"SWMKEY-1-[0-9A-Za-z+/]+", "KEY"),
    (r"version=\d+", "version=N"),
    (r"/tmp/shoal-bed-[0-9A-Za-z]+/", "/BED/"),
    (r"^[0-9a-z]{12}( |$)", "ID$1"),
    (r"\b[0-9a-f]{64}\b", "HEX"),
    (r"\b[0-9a-z]{25}\b", "ID"),
    // Swarm's and shoal's join tokens.
    (r"\bSWMTKN-1-[0-9a-z]{50}-ID\b|\bSHOAL-1-[0-9A-Za-z_-]+|\bshoal1[0-9A-Za-z_-]+", "TOKEN"),
    (r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)", "TIME"),
    (r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(\.\d+)?( \+\d{4})? [a-zA-Z]+( [a-z]+)?", "TIME"),
    (
        r"(?i)\b(about an? (second|minute|hour)|less than a second|\d+ (second|minute|hour)s?)( ago)?",
        "AGE",
    ),
    (r"\b\d{1,3}\.\d{1,3}\.\d{1,3}\.\d{1,3}:\d+", "ADDR"),
    (r"\b10\.\d{1,3}\.\d{1,3}\.\d{1,3}\b", "ADDR"),
    (r"\bh\d\b", "HOST"),
    // The engine version.
    (r"\b[23]\d\.\d{1,2}\.\d{1,2}(\+dfsg\d+)?\b", "ENGINE"),
    (r"(ID|HEX)\.\.\.", "$1"),
    (r" {2,}", "  "),
    (r"\s+$", ""),
];

fn rules() -> &'static [(Regex, &'static str)] {
    static COMPILED: OnceLock<Vec<(Regex, &'static str)>> = OnceLock::new();
    COMPILED.get_or_init(|| {
        let compiled = RULES.iter().map(|(pattern, to)| (Regex::new(pattern), *to));
        #[expect(clippy::expect_used, reason = "constants, compiled by a test below")]
        compiled.map(|(regex, to)| (regex.expect("valid pattern"), to)).collect()
    })
}

fn short_id() -> &'static Regex {
    static COMPILED: OnceLock<Regex> = OnceLock::new();
    #[expect(clippy::expect_used, reason = "a constant")]
    COMPILED.get_or_init(|| Regex::new(r"\b[0-9a-z]{12}\b").expect("valid pattern"))
}

/// Normalises one line. Results are cached, because most lines recur and unoptimised regular expressions are slow.
pub fn line(text: &str) -> String {
    static CACHE: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());
    let cache = || CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(masked) = cache().get(text) {
        return masked.clone();
    }
    let masked = mask(text);
    cache().insert(text.to_owned(), masked.clone());
    masked
}

fn mask(text: &str) -> String {
    let mut text = text.trim_end().to_owned();
    for (regex, to) in rules() {
        text = regex.replace_all(&text, *to).into_owned();
    }
    // Short ids have twelve characters. Requiring a digit excludes ordinary twelve-letter words.
    let shortened = |found: &Captures<'_>| {
        let word = &found[0];
        let mixed = word.bytes().any(|b| b.is_ascii_digit());
        if mixed { "ID".to_owned() } else { word.to_owned() }
    };
    short_id().replace_all(&text, shortened).trim_end().to_owned()
}

/// Normalises a command's output into lines to compare. JSON yields one line per value.
pub fn output(text: &str) -> Vec<String> {
    if let Ok(value @ (Value::Object(_) | Value::Array(_))) = serde_json::from_str::<Value>(text) {
        let mut lines = Vec::new();
        flatten("", &value, &mut lines);
        return lines;
    }
    strip_progress(text.lines().map(line).filter(|line| !line.is_empty()))
}

/// Drops intermediate progress lines, which depend on timing, and keeps the final one.
fn strip_progress(lines: impl Iterator<Item = String>) -> Vec<String> {
    let mut kept: Vec<String> = Vec::new();
    let mut last_progress = None;
    for line in lines {
        let (first, rest) = line.split_once(": ").unwrap_or((line.trim_end_matches(':'), ""));
        let is_slot = first.split_once('/').is_some_and(|(slot, of)| {
            !slot.is_empty() && [slot, of].iter().all(|n| n.bytes().all(|b| b.is_ascii_digit()))
        });
        if line.starts_with("overall progress: ") {
            last_progress = Some(line);
        } else if matches!(first, "job progress" | "active tasks" | "rollback") {
            // Redundant: a job reports its completion at the end, and a service the outcome of its update.
        } else if !is_slot && (first != "ID" || rest.contains(' ')) && !rest.starts_with("Waiting ")
        {
            kept.push(line);
        }
    }
    kept.extend(last_progress);
    kept
}

/// Emits one line per value, like `[].Spec.Name="web"`. Array indices are omitted because most lists are unordered.
fn flatten(path: &str, value: &Value, out: &mut Vec<String>) {
    match value {
        Value::Object(map) if !map.is_empty() => {
            for (key, inner) in map {
                let inner_path =
                    if path.is_empty() { line(key) } else { format!("{path}.{}", line(key)) };
                // Version indexes only have to increase; their values are arbitrary.
                if path.ends_with("Version") && key == "Index" && inner.is_u64() {
                    out.push(format!("{inner_path}=N"));
                } else {
                    flatten(&inner_path, inner, out);
                }
            }
        }
        Value::Array(list) if !list.is_empty() => {
            for inner in list {
                flatten(&format!("{path}[]"), inner, out);
            }
        }
        Value::String(text) => out.push(format!("{path}={:?}", line(text))),
        other => out.push(format!("{path}={other}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_only_variable_parts() {
        for (text, left) in [
            ("m0f3kq8xw1y2z3a4b5c6d7e8f   web    replicated  3/3", "ID  web  replicated  3/3"),
            ("m0f3kq8xw1y2 conformances", "ID conformances"),
            ("web.1  h2  Running 12 seconds ago", "web.1  HOST  Running AGE"),
            ("Running about a minute ago  ", "Running AGE"),
            ("at 2026-11-23T08:23:04.123456789Z from 10.77.0.3:7946", "at TIME from ADDR"),
            ("ID  HOST  Ready  Active  20.10.24+dfsg1", "ID  HOST  Ready  Active  ENGINE"),
            ("Created at: 2026-11-23 08:23:04.1234 +0000 utc", "Created at: TIME"),
        ] {
            assert_eq!(line(text), left);
        }
    }

    #[test]
    fn json_becomes_a_line_for_each_value() {
        let text = r#"[{"Version": {"Index": 12}, "Spec": {"Ports": [], "N": 3, "T": "h1"}}]"#;
        assert_eq!(
            output(text),
            ["[].Version.Index=N", "[].Spec.Ports=[]", "[].Spec.N=3", "[].Spec.T=\"HOST\""]
        );
    }

    #[test]
    fn keeps_only_final_progress_line() {
        let text = "rollback: update rolled back\noverall progress: 0 out of 2 tasks\n1/2:\n2/2: preparing\n\
                    overall progress: 2 out of 2 tasks\nverify: Waiting 5 seconds to verify that tasks are stable...\n\
                    verify: Service x converged\n";
        assert_eq!(
            output(text),
            ["verify: Service x converged", "overall progress: 2 out of 2 tasks"]
        );
    }
}
