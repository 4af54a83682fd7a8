//! Go templates as in Swarm: `{{.Task.Slot}}`, `{{index .Service.Labels "com.example.tier"}}`, and, in configs and
//! secrets with a template driver, `{{env "X"}}`, `{{config "x"}}` and `{{secret "x"}}`.
//!
//! Expansion is pure: the context is a JSON value, and lookups are passed in as an argument. An expression that cannot
//! be expanded is an error, and is never left in place or replaced with an empty string. A container that starts with
//! `{{.Task.Slto}}` as its name is worse than one that does not start.
//!
//! No library fits: a node expands templates in its core loop, so the work must be bounded, and secrets are bytes
//! rather than text.
//!
//! Unlike in Swarm, `.Task` as a whole prints as a map.

mod evaluate;
mod functions;
mod item;
mod parse;
mod pipe;
#[cfg(test)]
mod tests;

use serde_json::Value;

use evaluate::evaluate;

/// A message that explains why a template cannot be expanded. Never contains a secret's content.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TemplateError(pub String);

fn invalid(text: impl Into<String>) -> TemplateError {
    TemplateError(text.into())
}

/// The source for the functions `env`, `config` and `secret`. It exposes only the task's own values.
pub trait Lookup {
    /// Returns a variable of the task's environment. An unset variable is empty, as in Swarm.
    fn env(&self, name: &str) -> String;
    /// Returns the content of the task's config with this target, if it has one.
    fn config(&self, target: &str) -> Option<Vec<u8>>;
    /// Like [`Self::config`], for secrets.
    fn secret(&self, target: &str) -> Option<Vec<u8>>;
}

/// Expands a field of a spec. Only the service, node and task values are available.
///
/// # Errors
/// Describes the error and its location.
pub fn expand(text: &str, context: &Value) -> Result<String, TemplateError> {
    if !text.contains("{{") {
        return Ok(text.to_owned());
    }
    let out = evaluate(text.as_bytes(), context, None)?;
    String::from_utf8(out).map_err(|_| invalid("the result is not UTF-8"))
}

/// Expands the content of a config or secret, which can also access the task's environment and files.
///
/// # Errors
/// As for [`expand`], except that text outside the braces may be in any encoding.
pub fn expand_content(
    content: &[u8],
    context: &Value,
    lookup: &dyn Lookup,
) -> Result<Vec<u8>, TemplateError> {
    evaluate(content, context, Some(lookup))
}

/// Checks that a content parses as a template.
///
/// # Errors
/// Describes the error and its location.
pub fn check_content(content: &[u8]) -> Result<(), TemplateError> {
    parse::parse(content).map(|_| ())
}
