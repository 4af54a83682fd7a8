//! Reads the `x-shoal` entries of services and other definitions, which Compose prints only in its YAML output.
//!
//! That output is normalised, and a valid entry has only strings and lists of strings. Any other shape is read as a value or a
//! key that the translation refuses.

use serde_json::{Map, Value, json};

/// Returns the section, the key and the settings of each definition that has `x-shoal`.
pub(super) fn find_nested_settings(yaml: &str) -> Vec<(&str, &str, Value)> {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let (mut section, mut key, mut found) = ("", "", Vec::new());
    let mut lines = yaml.lines();
    while let Some(line) = lines.next() {
        let Some((name, inline)) = line.trim_start().split_once(':') else { continue };
        match indent(line) {
            0 => section = name,
            2 => key = unquote(name),
            4 if name == "x-shoal" && !section.starts_with("x-") => {
                let settings = match inline.trim() {
                    "" | "{}" => read_block(lines.clone().take_while(|line| indent(line) > 4)),
                    other => json!(other),
                };
                found.push((section, key, settings));
            }
            _ => {}
        }
    }
    found
}

fn read_block<'a>(lines: impl Iterator<Item = &'a str>) -> Value {
    let (mut settings, mut key) = (Map::new(), "");
    for line in lines.map(str::trim) {
        if let Some(item) = line.strip_prefix("- ") {
            if let Value::Array(list) = settings.entry(key).or_insert(json!([])) {
                list.push(json!(unquote(item)));
            }
        } else {
            let (name, value) = line.split_once(':').unwrap_or((line, ""));
            let value = match value.trim() {
                "" | "[]" => json!([]),
                text => json!(unquote(text)),
            };
            key = name;
            settings.insert(name.to_owned(), value);
        }
    }
    Value::Object(settings)
}

fn unquote(text: &str) -> &str {
    text.trim_matches(['"', '\''])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_and_lists_below_a_service_are_read() {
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
      pin: h
  c:
    x-shoal: c.example
x-shoal:
  pin: h
";
        let expected = [
            ("services", "1", json!({"domain": "a.example:80"})),
            ("services", "b", json!({"domain": ["b.example:3000", "*.b.example"], "pin": "h"})),
            ("services", "c", json!("c.example")),
        ];
        assert_eq!(find_nested_settings(yaml), expected);
    }
}
