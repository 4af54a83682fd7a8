//! From a template's text to its parts: plain text, actions between double braces, branches, loops and named templates, with
//! comments and dashes that trim. The grammar is that of Go's `text/template`.

use std::collections::BTreeMap;

use super::pipe::{Binding, MAX_DEPTH, Pipe, bound_pipe, named_pipe};
use super::{TemplateError, wrong};

pub(super) struct Template {
    pub parts: Vec<Part>,
    /// By `define` and `block`.
    pub defined: BTreeMap<String, Vec<Part>>,
}

pub(super) enum Part {
    Text(Vec<u8>),
    Show(Pipe),
    Set(Binding, Pipe),
    Branch(Branch),
    /// A named template, and what is the dot in it.
    Use(String, Option<Pipe>),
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

enum Piece<'a> {
    Text(&'a [u8]),
    Action(&'a str),
}

/// What ended a list of parts.
enum Closed<'a> {
    NotAtAll,
    /// With what stands behind the word.
    Else(&'a str),
    End,
}

/// Reads a whole template.
pub(super) fn parse(text: &[u8]) -> Result<Template, TemplateError> {
    let mut parser = Parser { pieces: split(text)?.into_iter(), defined: BTreeMap::new() };
    match parser.parts(0, false)? {
        (parts, Closed::NotAtAll) => Ok(Template { parts, defined: parser.defined }),
        (_, Closed::Else(_)) => Err(wrong("{{else}} stands outside of any {{if}}")),
        (_, Closed::End) => Err(wrong("{{end}} stands outside of any {{if}}")),
    }
}

struct Parser<'a> {
    pieces: std::vec::IntoIter<Piece<'a>>,
    defined: BTreeMap<String, Vec<Part>>,
}

impl<'a> Parser<'a> {
    fn parts(
        &mut self,
        depth: usize,
        in_loop: bool,
    ) -> Result<(Vec<Part>, Closed<'a>), TemplateError> {
        if depth > MAX_DEPTH {
            return Err(wrong(format!("more than {MAX_DEPTH} branches are nested")));
        }
        let mut parts = Vec::new();
        while let Some(piece) = self.pieces.next() {
            match piece {
                Piece::Text([]) => {}
                Piece::Text(text) => parts.push(Part::Text(text.to_owned())),
                Piece::Action(action) => match first_word(action) {
                    ("end", _) => return Ok((parts, Closed::End)),
                    ("else", after) => return Ok((parts, Closed::Else(after))),
                    _ => parts.extend(self.action(action, depth + 1, in_loop)?),
                },
            }
        }
        Ok((parts, Closed::NotAtAll))
    }

    fn action(
        &mut self,
        action: &str,
        depth: usize,
        in_loop: bool,
    ) -> Result<Option<Part>, TemplateError> {
        let refused = |why| Err(wrong(format!("{{{{{action}}}}}: {why}")));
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
                return refused("it stands outside of any range");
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
                return Ok((word != "define").then_some(Part::Use(name, given)));
            }
            _ => match bound_pipe(action, 1)? {
                (binding, pipe) if binding.names.is_empty() => Part::Show(pipe),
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
        let (then, closed) = self.parts(depth, in_loop || loops)?;
        let otherwise = match closed {
            Closed::NotAtAll => return Err(endless(action)),
            Closed::End => Vec::new(),
            Closed::Else("") => self.until_end("else", depth, in_loop)?,
            // One `end` closes the whole chain of `else if`.
            Closed::Else(next) if !loops && first_word(next).0 == word => {
                vec![self.branch(keyword, next, depth + 1, in_loop)?]
            }
            Closed::Else(next) => {
                return Err(wrong(format!("{{{{else {next}}}}} cannot follow {{{{{word}}}}}")));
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
            (parts, Closed::End) => Ok(parts),
            _ => Err(endless(action)),
        }
    }
}

fn endless(action: &str) -> TemplateError {
    wrong(format!("{{{{{action}}}}} has no {{{{end}}}}"))
}

fn first_word(action: &str) -> (&str, &str) {
    let end = action.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(action.len());
    (&action[..end], action[end..].trim_start())
}

fn find(text: &[u8], pair: &[u8; 2]) -> Option<usize> {
    text.windows(2).position(|two| two == pair)
}

/// Cuts at the braces; dashes inside them trim the text beside them.
fn split(text: &[u8]) -> Result<Vec<Piece<'_>>, TemplateError> {
    let mut pieces = Vec::new();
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
        pieces.push(Piece::Text(before));
        match (std::str::from_utf8(action), action.trim_ascii()) {
            (Ok(action), _) => pieces.push(Piece::Action(action.trim())),
            (Err(_), [b'/', b'*', .., b'*', b'/']) => {}
            (Err(_), _) => return Err(wrong("what stands between {{ and }} has to be UTF-8")),
        }
    }
    pieces.push(Piece::Text(rest));
    Ok(pieces)
}

/// Where the closing braces are; those inside of strings and comments do not count.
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
    Err(wrong(format!("{{{{{shown}: the action does not end with }}}}")))
}
