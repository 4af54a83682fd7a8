//! Start order: the services that must be available before a service's tasks start.

use super::schema::SubmittedSpec;
use super::{SpecError, check_name, invalid};

/// Service label: Comma-separated services that must be [available first](docs/guides/updates.md#start-order).
pub const LABEL: &str = "shoal.after";
const MAX_DEPENDENCIES: usize = 32;

/// Returns the names as the operator wrote them.
///
/// # Errors
/// A name is not a valid service name, or there are too many.
pub fn parse(spec: &SubmittedSpec) -> Result<Vec<String>, SpecError> {
    let words =
        spec.label(LABEL).unwrap_or_default().split(|c: char| c == ',' || c.is_whitespace());
    let names: Vec<&str> =
        words.filter(|word| !word.is_empty()).take(MAX_DEPENDENCIES + 1).collect();
    if names.len() > MAX_DEPENDENCIES {
        return Err(invalid(format!(
            "label {LABEL}: at most {MAX_DEPENDENCIES} services can be named"
        )));
    }
    match names.iter().find(|name| check_name(name).is_err()) {
        Some(name) => Err(invalid(format!(
            "label {LABEL}: '{:.70}' is not a service name; expected a list such as db,cache",
            name.escape_debug().to_string()
        ))),
        None => Ok(names.into_iter().map(str::to_owned).collect()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn names(value: &str) -> Result<Vec<String>, String> {
        parse(&SubmittedSpec::of(&json!({ "Labels": { LABEL: value } }))).map_err(|e| e.to_string())
    }

    #[test]
    fn names_are_separated_by_commas_or_spaces() {
        for value in ["db,cache", " db , cache,", "db cache\n"] {
            assert_eq!(names(value).unwrap(), ["db", "cache"]);
        }
        assert_eq!(names(""), Ok(Vec::new()));
    }

    #[test]
    fn errors_name_the_cause() {
        assert!(names("db:5432").unwrap_err().contains("'db:5432' is not a service name"));
        assert!(names(&"db,".repeat(33)).unwrap_err().contains("at most 32"));
    }
}
