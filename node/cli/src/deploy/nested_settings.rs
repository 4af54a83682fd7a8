//! Reads the `x-shoal` entries of services and other definitions, which Compose prints only in its YAML output.
//!
//! That output is normalised, and a valid entry has only strings, lists of strings and maps of those. Any other shape is read as
//! a value or a key that the translation refuses.

use serde_json::{Map, Value, json};

/// Returns the section, the key and the settings of each definition that has `x-shoal`.
pub(super) fn find_nested_settings(yaml: &str) -> Vec<(&str, &str, Value)> {
    let (mut section, mut key, mut found) = ("", "", Vec::new());
    let mut lines = yaml.lines();
    while let Some(line) = lines.next() {
        let Some((name, inline)) = line.trim_start().split_once(':') else { continue };
        match indent(line) {
            0 => section = name,
            2 => key = unquote(name),
            4 if name == "x-shoal" && !section.starts_with("x-") => {
                let settings = match inline.trim() {
                    "" | "{}" => read_block(&Vec::from_iter(
                        lines.clone().take_while(|line| indent(line) > 4),
                    )),
                    other => json!(other),
                };
                found.push((section, key, settings));
            }
            _ => {}
        }
    }
    found
}

fn read_block(mut lines: &[&str]) -> Value {
    let mut settings = Map::new();
    while let Some((first, rest)) = lines.split_first() {
        let length = rest.iter().take_while(|line| indent(line) > indent(first)).count();
        let (nested, following) = rest.split_at(length);
        let (name, inline) = first.split_once(':').unwrap_or((first, ""));
        let items: Option<Vec<&str>> =
            nested.iter().map(|line| line.trim().strip_prefix("- ").map(unquote)).collect();
        let value = match (inline.trim(), items) {
            ("" | "[]", Some(items)) => json!(items),
            ("" | "{}", _) => read_block(nested),
            (text, _) => json!(unquote(text)),
        };
        settings.insert(name.trim().to_owned(), value);
        lines = following;
    }
    Value::Object(settings)
}

fn indent(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

fn unquote(text: &str) -> &str {
    text.trim_matches(['"', '\''])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_lists_and_maps_below_a_service_are_read() {
        let yaml = "\
services:
  \"1\":
    x-shoal:
      domain: a.example:80
    x-other:
      domain: other
  b:
    x-shoal:
      domain:
        - b.example:3000
        - '*.b.example'
      group:
        primary: http://:8008/primary
      pin: h
  c:
    x-shoal: c.example
x-shoal:
  pin: h
";
        let expected = [
            ("services", "1", json!({"domain": "a.example:80"})),
            (
                "services",
                "b",
                json!({"domain": ["b.example:3000", "*.b.example"], "group": {"primary": "http://:8008/primary"}, "pin": "h"}),
            ),
            ("services", "c", json!("c.example")),
        ];
        assert_eq!(find_nested_settings(yaml), expected);
    }
}
