//! Parses a template into text, actions, branches, loops and named templates, handling comments and trim markers. The
//! grammar is that of Go's `text/template`.

use std::collections::BTreeMap;

use super::pipe::{Binding, MAX_DEPTH, Pipe, bound_pipe, named_pipe};
use super::{TemplateError, invalid};

pub(super) struct Template {
    pub parts: Vec<Part>,
    /// The templates declared by `define` and `block`.
    pub defined: BTreeMap<String, Vec<Part>>,
}

pub(super) enum Part {
    Text(Vec<u8>),
    Print(Pipe),
    Set(Binding, Pipe),
    Branch(Branch),
    /// An invocation of a named template, with the pipeline that becomes its dot.
    Invoke(String, Option<Pipe>),
    Break,
    Continue,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Keyword {
    If,
    With,
    Range,
}

pub(super) struct Branch {
    pub keyword: Keyword,
    pub binding: Binding,
    pub pipe: Pipe,
    pub then: Vec<Part>,
    pub otherwise: Vec<Part>,
}

enum Token<'a> {
    Text(&'a [u8]),
    Action(&'a str),
}

/// The token that terminated a list of parts.
enum Terminator<'a> {
    Eof,
    /// An `else`, with the rest of its action.
    Else(&'a str),
    End,
}

/// Parses a complete template.
pub(super) fn parse(text: &[u8]) -> Result<Template, TemplateError> {
    let mut parser = Parser { tokens: split(text)?.into_iter(), defined: BTreeMap::new() };
    match parser.parts(0, false)? {
        (parts, Terminator::Eof) => Ok(Template { parts, defined: parser.defined }),
        (_, Terminator::Else(_)) => Err(invalid("{{else}} is outside of any {{if}}")),
        (_, Terminator::End) => Err(invalid("{{end}} is outside of any {{if}}")),
    }
}

struct Parser<'a> {
    tokens: std::vec::IntoIter<Token<'a>>,
    defined: BTreeMap<String, Vec<Part>>,
}

impl<'a> Parser<'a> {
    fn parts(
        &mut self,
        depth: usize,
        in_loop: bool,
    ) -> Result<(Vec<Part>, Terminator<'a>), TemplateError> {
        if depth > MAX_DEPTH {
            return Err(invalid(format!("more than {MAX_DEPTH} branches are nested")));
        }
        let mut parts = Vec::new();
        while let Some(token) = self.tokens.next() {
            match token {
                Token::Text([]) => {}
                Token::Text(text) => parts.push(Part::Text(text.to_owned())),
                Token::Action(action) => match first_word(action) {
                    ("end", _) => return Ok((parts, Terminator::End)),
                    ("else", after) => return Ok((parts, Terminator::Else(after))),
                    _ => parts.extend(self.action(action, depth + 1, in_loop)?),
                },
            }
        }
        Ok((parts, Terminator::Eof))
    }

    fn action(
        &mut self,
        action: &str,
        depth: usize,
        in_loop: bool,
    ) -> Result<Option<Part>, TemplateError> {
        let refused = |reason| Err(invalid(format!("{{{{{action}}}}}: {reason}")));
        if let Some(comment) = action.strip_prefix("/*") {
            return if comment.ends_with("*/") {
                Ok(None)
            } else {
                refused("the comment does not end with */")
            };
        }
        Ok(Some(match first_word(action) {
            ("if", _) => self.branch(Keyword::If, action, depth, in_loop)?,
            ("with", _) => self.branch(Keyword::With, action, depth, in_loop)?,
            ("range", _) => self.branch(Keyword::Range, action, depth, in_loop)?,
            ("break" | "continue", "") if !in_loop => {
                return refused("it is outside of any range");
            }
            ("break", "") => Part::Break,
            ("continue", "") => Part::Continue,
            (word @ ("template" | "define" | "block"), after) => {
                let (name, given) = named_pipe(after)?;
                if word != "template" {
                    let parts = self.until_end(action, depth, false)?;
                    if self.defined.insert(name.clone(), parts).is_some() {
                        return refused("it is defined twice");
                    }
                }
                return Ok((word != "define").then_some(Part::Invoke(name, given)));
            }
            _ => match bound_pipe(action, 1)? {
                (binding, pipe) if binding.names.is_empty() => Part::Print(pipe),
                (binding, pipe) => Part::Set(binding, pipe),
            },
        }))
    }

    fn branch(
        &mut self,
        keyword: Keyword,
        action: &str,
        depth: usize,
        in_loop: bool,
    ) -> Result<Part, TemplateError> {
        let (word, after) = first_word(action);
        let loops = keyword == Keyword::Range;
        let (binding, pipe) = bound_pipe(after, if loops { 2 } else { 1 })?;
        let (then, terminator) = self.parts(depth, in_loop || loops)?;
        let otherwise = match terminator {
            Terminator::Eof => return Err(missing_end(action)),
            Terminator::End => Vec::new(),
            Terminator::Else("") => self.until_end("else", depth, in_loop)?,
            // One `end` closes the whole chain of `else if`.
            Terminator::Else(next) if !loops && first_word(next).0 == word => {
                vec![self.branch(keyword, next, depth + 1, in_loop)?]
            }
            Terminator::Else(next) => {
                return Err(invalid(format!("{{{{else {next}}}}} cannot follow {{{{{word}}}}}")));
            }
        };
        Ok(Part::Branch(Branch { keyword, binding, pipe, then, otherwise }))
    }

    fn until_end(
        &mut self,
        action: &str,
        depth: usize,
        in_loop: bool,
    ) -> Result<Vec<Part>, TemplateError> {
        match self.parts(depth, in_loop)? {
            (parts, Terminator::End) => Ok(parts),
            _ => Err(missing_end(action)),
        }
    }
}

fn missing_end(action: &str) -> TemplateError {
    invalid(format!("{{{{{action}}}}} has no {{{{end}}}}"))
}

fn first_word(action: &str) -> (&str, &str) {
    let end = action.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(action.len());
    (&action[..end], action[end..].trim_start())
}

fn find(text: &[u8], pair: &[u8; 2]) -> Option<usize> {
    text.windows(2).position(|two| two == pair)
}

/// Splits the input at the braces, and applies trim markers to the adjacent text.
fn split(text: &[u8]) -> Result<Vec<Token<'_>>, TemplateError> {
    let mut tokens = Vec::new();
    let mut rest = text;
    while let Some(open) = find(rest, b"{{") {
        let (mut before, inside) = (&rest[..open], &rest[open + 2..]);
        let len = action_length(inside)?;
        let mut action = &inside[..len];
        rest = &inside[len + 2..];
        if matches!(action, [b'-', blank, ..] if blank.is_ascii_whitespace()) {
            (action, before) = (&action[1..], before.trim_ascii_end());
        }
        if matches!(action, [.., blank, b'-'] if blank.is_ascii_whitespace()) {
            (action, rest) = (&action[..action.len() - 1], rest.trim_ascii_start());
        }
        tokens.push(Token::Text(before));
        match (std::str::from_utf8(action), action.trim_ascii()) {
            (Ok(action), _) => tokens.push(Token::Action(action.trim())),
            (Err(_), [b'/', b'*', .., b'*', b'/']) => {}
            (Err(_), _) => return Err(invalid("the text between {{ and }} must be UTF-8")),
        }
    }
    tokens.push(Token::Text(rest));
    Ok(tokens)
}

/// Returns the position of the closing braces, ignoring those inside strings and comments.
fn action_length(inside: &[u8]) -> Result<usize, TemplateError> {
    let mut quote = None;
    let mut escaped = false;
    let is_comment =
        inside.strip_prefix(b"-").unwrap_or(inside).trim_ascii_start().starts_with(b"/*");
    let from = if is_comment { find(inside, b"*/").unwrap_or(inside.len()) } else { 0 };
    for (at, byte) in inside.iter().copied().enumerate().skip(from) {
        match (quote, byte) {
            _ if escaped => escaped = false,
            (Some(b'"'), b'\\') => escaped = true,
            (Some(open), _) if open == byte => quote = None,
            (Some(_), _) => {}
            (None, b'"' | b'`') => quote = Some(byte),
            (None, b'}') if inside[at..].starts_with(b"}}") => return Ok(at),
            (None, _) => {}
        }
    }
    let shown = String::from_utf8_lossy(&inside[..inside.len().min(40)]);
    Err(invalid(format!("{{{{{shown}: the action does not end with }}}}")))
}
