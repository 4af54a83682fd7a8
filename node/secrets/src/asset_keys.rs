//! Splits the content of a secret or config into its keys. Errors never quote the content, which may be secret.

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_model::spec::files::KeyFormat;
use zeroize::Zeroizing;

/// Each key is a file in memory.
const MAX_KEYS: usize = 1_000;
const MAX_KEY_BYTES: usize = 253;
const KEY_RULE: &str =
    "a key has up to 253 letters, digits, '-', '_' and '.', and does not begin with '..'";

pub type Keys = BTreeMap<String, Zeroizing<String>>;

/// # Errors
/// The cause, phrased to follow the name of the secret or config.
pub fn parse(format: KeyFormat, content: &[u8]) -> Result<Keys, String> {
    let text = Zeroizing::new(shoal_files::decode(content).map_err(|error| error.to_string())?);
    let keys = match format {
        KeyFormat::Env => parse_env(&text)?,
        KeyFormat::Json => parse_json(&text)?,
    };
    if keys.len() > MAX_KEYS {
        return Err(format!("it has more than {MAX_KEYS} keys"));
    }
    Ok(keys)
}

fn is_key(key: &str) -> bool {
    let is_plain = key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    is_plain && (1..=MAX_KEY_BYTES).contains(&key.len()) && key != "." && !key.starts_with("..")
}

/// A value has no escapes and no comments, so any password can be written as it is.
fn parse_env(text: &str) -> Result<Keys, String> {
    let mut keys = Keys::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let pair = line.strip_prefix("export ").unwrap_or(line).split_once('=');
        let (key, value) = pair.ok_or_else(|| format!("line {number} is not KEY=VALUE"))?;
        let (key, value) = (key.trim(), value.trim());
        if !is_key(key) {
            return Err(format!("line {number}: {KEY_RULE}"));
        }
        let unquoted = ['"', '\'']
            .into_iter()
            .find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        if keys
            .insert(key.to_owned(), Zeroizing::new(unquoted.unwrap_or(value).to_owned()))
            .is_some()
        {
            return Err(format!("line {number} repeats a key"));
        }
    }
    Ok(keys)
}

fn parse_json(text: &str) -> Result<Keys, String> {
    let parsed =
        serde_json::from_str(text).map_err(|error| format!("it is not valid JSON: {error}"))?;
    let Value::Object(object) = parsed else { return Err("it is not a JSON object".to_owned()) };
    let entry = |(number, (key, value)): (usize, (String, Value))| match value {
        _ if !is_key(&key) => Err(format!("entry {number}: {KEY_RULE}")),
        Value::String(text) => Ok((key, Zeroizing::new(text))),
        _ => Err(format!("the value of {key} is not a string")),
    };
    (1..).zip(object).map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(format: KeyFormat, content: &[u8]) -> Result<Vec<String>, String> {
        Ok(parse(format, content)?
            .iter()
            .map(|(key, value)| format!("{key}:{}", **value))
            .collect())
    }

    #[test]
    fn values_survive_quotes_line_endings_and_encodings() {
        let text = "\u{feff}# db\r\nexport USER = app\r\n\r\nPASSWORD=\" a=#$b \"\r\nEMPTY=";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in [text.as_bytes(), &utf16] {
            assert_eq!(
                pairs(KeyFormat::Env, content).unwrap(),
                ["EMPTY:", "PASSWORD: a=#$b ", "USER:app"]
            );
        }
        assert_eq!(pairs(KeyFormat::Json, br#"{"tls.key": "a\nb"}"#).unwrap(), ["tls.key:a\nb"]);
    }

    #[test]
    fn errors_name_the_place_but_not_the_content() {
        for (format, content, expected) in [
            (KeyFormat::Env, "A=1\nhunter2", "line 2 is not KEY=VALUE"),
            (KeyFormat::Env, "../hunter2=1", "line 1: a key has"),
            (KeyFormat::Env, "A=1\nA=hunter2", "line 2 repeats a key"),
            (KeyFormat::Json, r#"{"..data": "hunter2"}"#, "entry 1: a key has"),
            (KeyFormat::Json, r#"{"a": ["hunter2"]}"#, "the value of a is not a string"),
            (KeyFormat::Json, r#""hunter2""#, "it is not a JSON object"),
            (KeyFormat::Json, "hunter2", "it is not valid JSON"),
        ] {
            let error = pairs(format, content.as_bytes()).unwrap_err();
            assert!(error.starts_with(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}
