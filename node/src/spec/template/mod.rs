//! Go templates as Swarm has them: `{{.Task.Slot}}`, `{{index .Service.Labels "com.example.tier"}}`,
//! and in configs and secrets with a template driver `{{env "X"}}`, `{{config "x"}}`, `{{secret "x"}}`.
//!
//! Pure: a template is text, the words to fill in are a JSON value, what a function looks up is an
//! argument. What cannot be expanded is an error in words, never left standing and never empty: a
//! container that starts with `{{.Task.Slto}}` as its name is worse than one that does not start.
//!
//! No library does this: a node expands templates in its loop, so the work must have a bound, and secrets are bytes and not text.

mod evaluate;
mod functions;
mod item;
mod parse;
mod pipe;
#[cfg(test)]
mod tests;

use serde_json::Value;

use evaluate::evaluate;

/// Why a template cannot be expanded, in the operator's words. Never holds what a secret holds.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TemplateError(pub String);

fn wrong(text: impl Into<String>) -> TemplateError {
    TemplateError(text.into())
}

/// What the functions `env`, `config` and `secret` look up: those of the task itself, no others.
pub trait Lookup {
    /// A variable of the task's environment; one that is not set is empty, as in Swarm.
    fn env(&self, name: &str) -> String;
    /// The bytes of the config that the task gets under this target; `None`: it gets none there.
    fn config(&self, target: &str) -> Option<Vec<u8>>;
    /// As [`Self::config`].
    fn secret(&self, target: &str) -> Option<Vec<u8>>;
}

/// Expands a field of a spec: only the words of service, node and task are known.
///
/// # Errors
/// What is wrong with it, and where.
pub fn expand(text: &str, words: &Value) -> Result<String, TemplateError> {
    if !text.contains("{{") {
        return Ok(text.to_owned());
    }
    let out = evaluate(text.as_bytes(), words, None)?;
    String::from_utf8(out).map_err(|_| wrong("the result is not UTF-8"))
}

/// Expands the content of a config or secret, which also sees the task's environment and files.
///
/// # Errors
/// As [`expand`]. Outside of the braces it may be in any encoding.
pub fn expand_content(
    content: &[u8],
    words: &Value,
    lookup: &dyn Lookup,
) -> Result<Vec<u8>, TemplateError> {
    evaluate(content, words, Some(lookup))
}

/// Whether a content can be read as a template at all.
///
/// # Errors
/// What is wrong with it, and where.
pub fn check_content(content: &[u8]) -> Result<(), TemplateError> {
    parse::parse(content).map(|_| ())
}
