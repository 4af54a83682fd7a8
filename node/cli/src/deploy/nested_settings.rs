//! Reads the `x-shoal` entries of services and other definitions, which Compose prints only in its YAML output.
//!
//! Numbers and booleans are read as strings, which they also are when a variable sets them.

use serde_json::{Value, json};
use yaml_serde::Value as Yaml;

use crate::exit::Failure;

/// Returns the section, the key and the settings of each definition that has `x-shoal`.
pub(super) fn find_nested_settings(output: &str) -> Result<Vec<(String, String, Value)>, Failure> {
    // The output is a Compose file again, so every dollar sign in it is doubled.
    let project: Yaml = yaml_serde::from_str(&output.replace("$$", "$")).map_err(|error| {
        Failure::failed(format!("cannot read Compose's output as YAML: {error}. Upgrade Compose"))
    })?;
    let mut found = Vec::new();
    for (section, definitions) in entries(&project).filter(|(name, _)| !name.starts_with("x-")) {
        for (key, definition) in entries(definitions) {
            if let Some(settings) = definition.get("x-shoal") {
                found.push((section.clone(), key, to_json(settings)));
            }
        }
    }
    Ok(found)
}

fn entries(value: &Yaml) -> impl Iterator<Item = (String, &Yaml)> {
    let pairs = value.as_mapping().into_iter().flatten();
    pairs.map(|(key, value)| (crate::json::text(&to_json(key)).to_owned(), value))
}

fn to_json(value: &Yaml) -> Value {
    match value {
        // An entry whose value was forgotten must not pass for one that is absent.
        Yaml::Null => json!("null"),
        Yaml::Bool(flag) => json!(flag.to_string()),
        Yaml::Number(number) => json!(number.to_string()),
        Yaml::String(text) => json!(text),
        Yaml::Sequence(items) => items.iter().map(to_json).collect(),
        Yaml::Mapping(_) => entries(value).map(|(key, value)| (key, to_json(value))).collect(),
        Yaml::Tagged(tagged) => to_json(&tagged.value),
    }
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
        let expected = expected.map(|(section, key, value)| (section.into(), key.into(), value));
        assert_eq!(find_nested_settings(yaml).unwrap(), expected);
    }

    #[test]
    fn a_command_keeps_its_quotes_lines_and_dollar_signs() {
        let yaml = r#"
services:
  a:
    x-shoal:
      plain: exec:role | grep -q '^master'
      folded: 'exec:test "$$A" = ''a: b'' &&
        test -e /primary'
      block: |
        exec:one

        two: 2
      escaped: "exec:a\tb"
      flag: true
"#;
        let expected = json!({
            "plain": "exec:role | grep -q '^master'",
            "folded": r#"exec:test "$A" = 'a: b' && test -e /primary"#,
            "block": "exec:one\n\ntwo: 2\n",
            "escaped": "exec:a\tb",
            "flag": "true",
        });
        assert_eq!(find_nested_settings(yaml).unwrap()[0].2, expected);
    }
}
