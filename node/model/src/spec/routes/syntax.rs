//! The parser for routing rules.
//!
//! ```text
//! rule        := conjunction ( "||" conjunction )*
//! conjunction := term ( "&&" term )*
//! term        := "!" term | "(" rule ")" | Matcher "(" `text` ( "," `text` )* ")"
//! ```
//!
//! Strings are enclosed in backquotes or double quotes. The supported matchers are `Host`, `Path`, `PathPrefix`,
//! `Method` and `ClientIP`; `Header` and `Query`, which take a name and a value; and `HostRegexp`, `PathRegexp`,
//! `HeaderRegexp` and `QueryRegexp`. Traefik 2's `Headers`, `HeadersRegexp`, `Query` with `a=b` pairs, and placeholders
//! in hosts and paths are accepted too. An unknown matcher invalidates the whole rule, because a partially understood
//! rule would misroute requests.

use super::pattern::{Pattern, of_template};
use super::rule::Rule;

/// Maximum nesting depth of a rule.
const MAX_DEPTH: usize = 32;
/// Maximum length of a rule, in bytes.
const MAX_BYTES: usize = 4096;

/// An error from parsing a rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    #[error("the rule has {0} bytes, more than {MAX_BYTES}")]
    TooLong(usize),
    #[error("the rule is nested more than {MAX_DEPTH} levels deep")]
    TooDeep,
    #[error(
        "'{0}' is not known here: the supported matchers are Host, Path, PathPrefix, Method, Header, Query, ClientIP, HostRegexp, PathRegexp, HeaderRegexp and QueryRegexp"
    )]
    UnknownMatcher(String),
    #[error("'{0}' takes {1}")]
    Arguments(String, &'static str),
    #[error("the expression '{text}' cannot be used: {error}")]
    Expression { text: String, error: String },
    #[error("expected {expected} at character {at}")]
    Expected { expected: &'static str, at: usize },
}

/// Parses a rule. Also returns whether it uses syntax that shoal's first release did not support.
pub(super) fn read(text: &str) -> Result<(Rule, bool), RuleError> {
    if text.len() > MAX_BYTES {
        return Err(RuleError::TooLong(text.len()));
    }
    let mut parser = Parser { text, at: 0, uses_new_syntax: false };
    let rule = parser.parse_or(0)?;
    parser.skip_whitespace();
    if parser.at < text.len() {
        return Err(parser.expected("the end of the rule"));
    }
    Ok((rule, parser.uses_new_syntax))
}

struct Parser<'a> {
    text: &'a str,
    at: usize,
    uses_new_syntax: bool,
}

/// The matchers that the first release supported.
const BASELINE_MATCHERS: [&str; 6] = ["Host", "Path", "PathPrefix", "Method", "Header", "Headers"];

impl Parser<'_> {
    fn rest(&self) -> &str {
        self.text.get(self.at..).unwrap_or_default()
    }

    fn skip_whitespace(&mut self) {
        self.at = self.text.len() - self.rest().trim_start().len();
    }

    fn take(&mut self, token: &str) -> bool {
        self.skip_whitespace();
        let found = self.rest().starts_with(token);
        if found {
            self.at += token.len();
        }
        found
    }

    fn expected(&self, expected: &'static str) -> RuleError {
        let at = self.text.get(..self.at).map_or(0, |before| before.chars().count()) + 1;
        RuleError::Expected { expected, at }
    }

    fn parse_or(&mut self, depth: usize) -> Result<Rule, RuleError> {
        let mut rules = vec![self.parse_and(depth)?];
        while self.take("||") {
            rules.push(self.parse_and(depth)?);
        }
        Ok(one_or(rules, Rule::Any))
    }

    fn parse_and(&mut self, depth: usize) -> Result<Rule, RuleError> {
        let mut rules = vec![self.parse_unary(depth)?];
        while self.take("&&") {
            rules.push(self.parse_unary(depth)?);
        }
        Ok(one_or(rules, Rule::All))
    }

    fn parse_unary(&mut self, depth: usize) -> Result<Rule, RuleError> {
        if depth >= MAX_DEPTH {
            return Err(RuleError::TooDeep);
        }
        if self.take("!") {
            return Ok(Rule::Not(Box::new(self.parse_unary(depth + 1)?)));
        }
        if self.take("(") {
            let rule = self.parse_or(depth + 1)?;
            return if self.take(")") { Ok(rule) } else { Err(self.expected("')'")) };
        }
        self.skip_whitespace();
        let rest = self.rest();
        let length = rest.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(rest.len());
        let name = rest.get(..length).unwrap_or_default().to_owned();
        if name.is_empty() {
            return Err(self.expected("a matcher"));
        }
        self.at += length;
        self.uses_new_syntax |= !BASELINE_MATCHERS.contains(&name.as_str());
        let arguments = self.arguments()?;
        matcher(&name, arguments)
    }

    fn arguments(&mut self) -> Result<Vec<String>, RuleError> {
        if !self.take("(") {
            return Err(self.expected("'('"));
        }
        let mut arguments = vec![self.argument()?];
        while self.take(",") {
            arguments.push(self.argument()?);
        }
        if self.take(")") { Ok(arguments) } else { Err(self.expected("')'")) }
    }

    fn argument(&mut self) -> Result<String, RuleError> {
        for quote in ["`", "\""] {
            if self.take(quote) {
                let end =
                    self.rest().find(quote).ok_or_else(|| self.expected("a closing quote"))?;
                let argument = self.rest().get(..end).unwrap_or_default().to_owned();
                self.at += end + quote.len();
                return Ok(argument);
            }
        }
        Err(self.expected("a string in backquotes"))
    }
}

fn one_or(mut rules: Vec<Rule>, several: impl FnOnce(Vec<Rule>) -> Rule) -> Rule {
    if rules.len() == 1 { rules.remove(0) } else { several(rules) }
}

fn matcher(name: &str, arguments: Vec<String>) -> Result<Rule, RuleError> {
    let two = |expected| {
        <[String; 2]>::try_from(arguments.clone())
            .map_err(|_| RuleError::Arguments(name.to_owned(), expected))
    };
    match name {
        "Host" => texts(arguments, Rule::Host, Rule::HostRegexp, "[^.]+", "$"),
        "Path" => texts(arguments, Rule::Path, Rule::PathRegexp, "[^/]+", "$"),
        "PathPrefix" => texts(arguments, Rule::PathPrefix, Rule::PathRegexp, "[^/]+", ""),
        "HostRegexp" => each(arguments, |text| {
            let template = of_template(&text, "[^.]+").map(|template| format!("^{template}$"));
            pattern(&template.unwrap_or(text)).map(Rule::HostRegexp)
        }),
        "PathRegexp" => each(arguments, |text| pattern(&text).map(Rule::PathRegexp)),
        "Method" => Ok(Rule::Method(arguments)),
        "Header" | "Headers" => {
            two("a name and a value").map(|[header, value]| Rule::Header(header, value))
        }
        "HeaderRegexp" | "HeadersRegexp" => {
            let [header, text] = two("a name and an expression")?;
            Ok(Rule::HeaderRegexp(header, pattern(&text)?))
        }
        "Query" => match arguments.as_slice() {
            [key, value] if !key.contains('=') => Ok(Rule::Query(key.clone(), value.clone())),
            pairs => {
                let split = |pair: &String| {
                    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
                    Rule::Query(key.to_owned(), value.to_owned())
                };
                Ok(one_or(pairs.iter().map(split).collect(), Rule::All))
            }
        },
        "QueryRegexp" => {
            let [key, text] = two("a name and an expression")?;
            Ok(Rule::QueryRegexp(key, pattern(&text)?))
        }
        "ClientIP" => {
            let ranges = arguments.iter().map(|text| text.parse()).collect::<Result<_, _>>();
            ranges
                .map(Rule::ClientIp)
                .map_err(|()| RuleError::Arguments(name.to_owned(), "addresses or address ranges"))
        }
        other => Err(RuleError::UnknownMatcher(other.to_owned())),
    }
}

fn pattern(text: &str) -> Result<Pattern, RuleError> {
    Pattern::new(text).map_err(|error| RuleError::Expression { text: text.to_owned(), error })
}

fn each(
    arguments: Vec<String>,
    rule: impl Fn(String) -> Result<Rule, RuleError>,
) -> Result<Rule, RuleError> {
    let rules = arguments.into_iter().map(rule).collect::<Result<Vec<_>, _>>()?;
    Ok(one_or(rules, Rule::Any))
}

/// Builds a matcher from arguments that may contain placeholders.
fn texts(
    arguments: Vec<String>,
    plain: impl Fn(Vec<String>) -> Rule,
    like: impl Fn(Pattern) -> Rule,
    any: &str,
    end: &str,
) -> Result<Rule, RuleError> {
    let templates = arguments.iter().map(|text| of_template(text, any));
    let templates: Vec<Option<String>> = templates.collect();
    if templates.iter().all(Option::is_none) {
        return Ok(plain(arguments));
    }
    let rules = arguments.into_iter().zip(templates).map(|(text, template)| match template {
        Some(template) => pattern(&format!("^{template}{end}")).map(&like),
        None => Ok(plain(vec![text])),
    });
    Ok(one_or(rules.collect::<Result<Vec<_>, _>>()?, Rule::Any))
}
