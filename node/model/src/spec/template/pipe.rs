//! Parses the contents of an action: fields, variables, calls, pipelines, parentheses, strings and integers.

use super::{TemplateError, invalid};

/// Maximum nesting depth of parentheses and branches, so that client input cannot overflow the stack.
pub(super) const MAX_DEPTH: usize = 32;

/// A pipeline. Each command receives the previous command's result as its last argument.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Pipe(pub(super) Vec<Vec<Term>>);

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Term {
    /// A field path such as `.Task.Slot`. An empty path is the dot itself.
    Field(Vec<String>),
    /// The name of a function.
    Call(String),
    /// A variable such as `$labels.tier`, without the dollar sign.
    Variable(String, Vec<String>),
    Text(Vec<u8>),
    Number(i64),
    Bool(bool),
    /// A parenthesised pipeline such as `(index .Service.Labels "x")`, and the fields that follow it.
    Group(Pipe, Vec<String>),
}

/// The variables to which a pipeline's value is assigned: `$key, $value :=`.
#[derive(Debug, Default)]
pub(super) struct Binding {
    pub names: Vec<String>,
    /// Whether the operator is `:=` rather than `=`.
    pub declares: bool,
}

fn is_name(name: &str) -> bool {
    name.chars().all(|c| c.is_alphanumeric() || c == '_')
}

/// Parses a pipeline that is assigned to at most `max_variables` variables.
pub(super) fn bound_pipe(
    action: &str,
    max_variables: usize,
) -> Result<(Binding, Pipe), TemplateError> {
    let bound = action.split_once('=').and_then(|(before, after)| {
        let names = before.strip_suffix(':').unwrap_or(before).split(',');
        let names = names.map(|name| name.trim().strip_prefix('$').filter(|name| is_name(name)));
        let names = names.map(|name| name.map(str::to_owned)).collect::<Option<_>>()?;
        Some((Binding { names, declares: before.ends_with(':') }, after))
    });
    let (binding, rest) = bound.unwrap_or((Binding::default(), action));
    if binding.names.len() > max_variables {
        return Err(invalid(format!("{{{{{action}}}}}: too many variables are set at once")));
    }
    Ok((binding, pipe(rest)?))
}

/// Parses a template name and its optional argument.
pub(super) fn named_pipe(action: &str) -> Result<(String, Option<Pipe>), TemplateError> {
    let mut reader = Reader { action, rest: action };
    let Some(Term::Text(name)) = reader.term(0)? else {
        return Err(reader.error("the name of a template must be quoted"));
    };
    let given = Some(reader.rest.trim()).filter(|rest| !rest.is_empty()).map(pipe).transpose()?;
    Ok((String::from_utf8_lossy(&name).into_owned(), given))
}

fn pipe(action: &str) -> Result<Pipe, TemplateError> {
    let mut reader = Reader { action, rest: action };
    let pipe = reader.pipe(0)?;
    match reader.rest.trim_start() {
        "" => Ok(pipe),
        _ => Err(reader.error("there are too many closing parentheses")),
    }
}

struct Reader<'a> {
    action: &'a str,
    rest: &'a str,
}

impl<'a> Reader<'a> {
    fn error(&self, reason: &str) -> TemplateError {
        invalid(format!("{{{{{}}}}}: {reason}", self.action))
    }

    fn pipe(&mut self, depth: usize) -> Result<Pipe, TemplateError> {
        if depth > MAX_DEPTH {
            return Err(self.error("too many parentheses are nested"));
        }
        let mut commands = Vec::new();
        loop {
            let mut terms = Vec::new();
            while let Some(term) = self.term(depth)? {
                terms.push(term);
            }
            if terms.is_empty() {
                return Err(self.error("the pipeline is empty"));
            }
            commands.push(terms);
            match self.rest.strip_prefix('|') {
                Some(rest) => self.rest = rest,
                None => return Ok(Pipe(commands)),
            }
        }
    }

    fn term(&mut self, depth: usize) -> Result<Option<Term>, TemplateError> {
        self.rest = self.rest.trim_start();
        let Some(first) = self.rest.chars().next() else { return Ok(None) };
        match first {
            '|' | ')' => Ok(None),
            '(' => {
                self.rest = &self.rest[1..];
                let pipe = self.pipe(depth + 1)?;
                match self.rest.trim_start().strip_prefix(')') {
                    Some(rest) => self.rest = rest,
                    None => return Err(self.error("a closing parenthesis is missing")),
                }
                let fields = if self.rest.starts_with('.') { self.fields()? } else { Vec::new() };
                Ok(Some(Term::Group(pipe, fields)))
            }
            '.' => self.fields().map(Term::Field).map(Some),
            '"' => self.quoted().map(Term::Text).map(Some),
            '`' => {
                let Some(end) = self.rest[1..].find('`') else {
                    return Err(self.error("a string does not end"));
                };
                let text = self.rest.as_bytes()[1..=end].to_vec();
                self.rest = &self.rest[end + 2..];
                Ok(Some(Term::Text(text)))
            }
            '$' => {
                let rest = &self.rest[1..];
                let end = rest.find(|c: char| !c.is_alphanumeric() && c != '_');
                let (name, rest) = rest.split_at(end.unwrap_or(rest.len()));
                self.rest = rest;
                let fields = if rest.starts_with('.') { self.fields()? } else { Vec::new() };
                Ok(Some(Term::Variable(name.to_owned(), fields)))
            }
            '0'..='9' | '-' | '+' => {
                let word = self.word();
                let number = parse_integer(word);
                let number =
                    number.ok_or_else(|| self.error(&format!("'{word}' is not an integer")))?;
                Ok(Some(Term::Number(number)))
            }
            c if c.is_alphabetic() || c == '_' => Ok(Some(match self.word() {
                "true" => Term::Bool(true),
                "false" => Term::Bool(false),
                name => Term::Call(name.to_owned()),
            })),
            other => Err(self.error(&format!("'{other}' was not expected"))),
        }
    }

    /// Consumes the input up to the next term delimiter.
    fn word(&mut self) -> &'a str {
        let stop = |c: char| c.is_whitespace() || matches!(c, '|' | ')' | '(' | '"' | '`');
        let end = self.rest.find(stop).unwrap_or(self.rest.len());
        let (word, rest) = self.rest.split_at(end);
        self.rest = rest;
        word
    }

    fn fields(&mut self) -> Result<Vec<String>, TemplateError> {
        let word = self.word().to_owned();
        let path = word.strip_prefix('.').unwrap_or(&word);
        if path.is_empty() {
            return Ok(Vec::new());
        }
        path.split('.')
            .map(|name| {
                if !name.is_empty() && is_name(name) {
                    return Ok(name.to_owned());
                }
                Err(self.error(&format!(
                    "'{word}' is not a valid field; a label with dots or dashes is read with {{{{index .Service.Labels \"name\"}}}}"
                )))
            })
            .collect()
    }

    /// Parses a quoted string with Go's escapes.
    fn quoted(&mut self) -> Result<Vec<u8>, TemplateError> {
        let mut out = Vec::new();
        let mut rest = &self.rest[1..];
        while let Some(at) = rest.find(['"', '\\']) {
            out.extend(&rest.as_bytes()[..at]);
            if let Some(after) = rest[at..].strip_prefix('"') {
                self.rest = after;
                return Ok(out);
            }
            let after = unescape(&rest[at + 1..], &mut out);
            rest = after.ok_or_else(|| self.error("a string has an invalid escape sequence"))?;
        }
        Err(self.error("a string does not end"))
    }
}

/// Parses a Go integer literal: `1_000`, `0x1f`, `0b11`, `0o644` or `0644`.
fn parse_integer(word: &str) -> Option<i64> {
    let word = word.replace('_', "").to_ascii_lowercase();
    let (sign, number) = word.split_at(usize::from(word.starts_with(['-', '+'])));
    let prefixes = [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8), ("", 10)];
    let (digits, radix) = prefixes.into_iter().find_map(|(prefix, radix)| {
        Some((number.strip_prefix(prefix).filter(|digits| !digits.is_empty())?, radix))
    })?;
    let is_plain = digits.starts_with(|c: char| c.is_ascii_alphanumeric());
    i64::from_str_radix(&format!("{sign}{digits}"), radix).ok().filter(|_| is_plain)
}

/// Decodes the escape sequence after a backslash into `out`, and returns the remaining text.
fn unescape<'a>(text: &'a str, out: &mut Vec<u8>) -> Option<&'a str> {
    let letter = *text.as_bytes().first()?;
    let (digits, radix) = match letter {
        b'0'..=b'7' => (0..3, 8),
        b'x' => (1..3, 16),
        b'u' => (1..5, 16),
        b'U' => (1..9, 16),
        _ => {
            let which = b"abtnvfr\"\\".iter().position(|known| *known == letter)?;
            out.push(b"\x07\x08\t\n\x0b\x0c\r\"\\"[which]);
            return text.get(1..);
        }
    };
    let code = u32::from_str_radix(text.get(digits.clone())?, radix).ok()?;
    match letter {
        b'u' | b'U' => out.extend(char::from_u32(code)?.to_string().bytes()),
        _ => out.push(u8::try_from(code).ok()?),
    }
    text.get(digits.end..)
}
