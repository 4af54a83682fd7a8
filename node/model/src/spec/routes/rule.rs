//! Matches requests against Traefik's routing rules. The parser is in `syntax.rs`.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use super::pattern::Pattern;
use super::range::IpRange;
use super::syntax::{self, RuleError};

/// A parsed routing rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The request's host name, without port, is one of these. Case and a trailing dot are ignored.
    Host(Vec<String>),
    /// The lowercase host name matches the pattern.
    HostRegexp(Pattern),
    /// The path is one of these.
    Path(Vec<String>),
    /// The path begins with one of these.
    PathPrefix(Vec<String>),
    PathRegexp(Pattern),
    /// The path is this text or begins with it, in any case. No label has this form.
    CaselessPath {
        path: String,
        is_prefix: bool,
    },
    /// The method is one of these.
    Method(Vec<String>),
    /// A header has this value.
    Header(String, String),
    HeaderRegexp(String, Pattern),
    /// A query parameter has this value.
    Query(String, String),
    QueryRegexp(String, Pattern),
    /// The client's address is in one of these.
    ClientIp(Vec<IpRange>),
    Not(Box<Rule>),
    All(Vec<Rule>),
    Any(Vec<Rule>),
}

/// The parts of an HTTP request that rules match on.
pub trait Request {
    /// The host name, without port.
    fn host(&self) -> &str;
    /// All interpretations of the path. See [`super::path`].
    fn paths(&self) -> &[String];
    /// The query string, without the question mark.
    fn query(&self) -> &str;
    fn method(&self) -> &str;
    /// Whether any value of the header satisfies the predicate.
    fn has_header(&self, name: &str, predicate: &dyn Fn(&str) -> bool) -> bool;
    fn client(&self) -> IpAddr;
}

impl Rule {
    /// Returns the lowercase host names that the rule matches, excluding negated names and invalid DNS names.
    pub fn names(&self) -> BTreeSet<String> {
        match self {
            Self::Host(hosts) => {
                let hosts = hosts.iter().map(|host| without_dot(host).to_ascii_lowercase());
                hosts.filter(|host| is_dns_name(host)).collect()
            }
            Self::All(rules) | Self::Any(rules) => rules.iter().flat_map(Self::names).collect(),
            _ => BTreeSet::new(),
        }
    }

    /// Whether [`Self::names`] has this name.
    pub fn lists_host(&self, name: &str) -> bool {
        match self {
            Self::Host(hosts) => {
                hosts.iter().any(|host| without_dot(host).eq_ignore_ascii_case(name))
            }
            Self::All(rules) | Self::Any(rules) => rules.iter().any(|rule| rule.lists_host(name)),
            _ => false,
        }
    }

    /// Makes `Path` and `PathPrefix` case-insensitive.
    pub fn ignore_path_case(&mut self) {
        let is_prefix = matches!(self, Self::PathPrefix(_));
        match self {
            Self::Path(paths) | Self::PathPrefix(paths) => {
                let rules =
                    paths.drain(..).map(|path| Self::CaselessPath { path, is_prefix }).collect();
                *self = Self::Any(rules);
            }
            Self::All(rules) | Self::Any(rules) => {
                rules.iter_mut().for_each(Self::ignore_path_case)
            }
            _ => {}
        }
    }

    /// Whether the rule matches only requests for the host names that it lists.
    pub(crate) fn requires_host(&self) -> bool {
        match self {
            Self::Host(_) => true,
            Self::HostRegexp(pattern) => as_wildcard(&pattern.to_string()).is_some(),
            Self::All(rules) => rules.iter().any(Self::requires_host),
            Self::Any(rules) => rules.iter().all(Self::requires_host),
            _ => false,
        }
    }

    /// Returns an equivalent rule that tests the host name first, so that requests for other sites never run its patterns.
    pub(super) fn with_hosts_first(self) -> Self {
        match self {
            Self::All(mut rules) => {
                rules.sort_by_key(|rule| !rule.requires_host());
                Self::All(rules.into_iter().map(Self::with_hosts_first).collect())
            }
            Self::Any(rules) => Self::Any(rules.into_iter().map(Self::with_hosts_first).collect()),
            other => other,
        }
    }

    pub(super) fn patterns(&self) -> Vec<&Pattern> {
        match self {
            Self::HostRegexp(pattern)
            | Self::PathRegexp(pattern)
            | Self::HeaderRegexp(_, pattern)
            | Self::QueryRegexp(_, pattern) => vec![pattern],
            Self::Not(rule) => rule.patterns(),
            Self::All(rules) | Self::Any(rules) => rules.iter().flat_map(Self::patterns).collect(),
            _ => Vec::new(),
        }
    }

    /// Parses a rule.
    ///
    /// # Errors
    /// [`RuleError`].
    pub fn parse(text: &str) -> Result<Self, RuleError> {
        Self::parse_with_compat(text).map(|(rule, _)| rule)
    }

    /// Like [`Self::parse`], but also returns whether the rule uses syntax that shoal's first release did not support.
    pub(super) fn parse_with_compat(text: &str) -> Result<(Self, bool), RuleError> {
        syntax::read(text)
    }

    /// Whether the rule matches a request.
    pub fn matches(&self, request: &impl Request) -> bool {
        match self {
            Self::Host(hosts) => {
                let actual = without_dot(request.host());
                hosts.iter().any(|host| without_dot(host).eq_ignore_ascii_case(actual))
            }
            Self::HostRegexp(pattern) => {
                pattern.is_match(&without_dot(request.host()).to_ascii_lowercase())
            }
            Self::Path(paths) => request.paths().iter().any(|actual| paths.contains(actual)),
            Self::PathPrefix(paths) => {
                let actual = request.paths();
                paths.iter().any(|path| actual.iter().any(|actual| actual.starts_with(path)))
            }
            Self::PathRegexp(pattern) => {
                request.paths().iter().any(|actual| pattern.is_match(actual))
            }
            Self::CaselessPath { path, is_prefix } => request.paths().iter().any(|actual| {
                let length = if *is_prefix { path.len() } else { actual.len() };
                actual.get(..length).is_some_and(|start| start.eq_ignore_ascii_case(path))
            }),
            Self::Method(methods) => {
                methods.iter().any(|method| method.eq_ignore_ascii_case(request.method()))
            }
            Self::Header(name, value) => request.has_header(name, &|found| found == value),
            Self::HeaderRegexp(name, pattern) => {
                request.has_header(name, &|found| pattern.is_match(found))
            }
            Self::Query(name, value) => has_param(request.query(), name, &|found| found == value),
            Self::QueryRegexp(name, pattern) => {
                has_param(request.query(), name, &|found| pattern.is_match(found))
            }
            Self::ClientIp(ranges) => ranges.iter().any(|range| range.contains(request.client())),
            Self::Not(rule) => !rule.matches(request),
            Self::All(rules) => rules.iter().all(|rule| rule.matches(request)),
            Self::Any(rules) => rules.iter().any(|rule| rule.matches(request)),
        }
    }
}

/// Reads `^[^.]+\.shop\.example$` as `*.shop.example`. No other form of expression is known to stay within a domain.
pub(crate) fn as_wildcard(pattern: &str) -> Option<String> {
    let domain = pattern.strip_prefix(r"^[^.]+\.")?.strip_suffix('$')?;
    let is_literal =
        |label: &str| label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    domain.split(r"\.").all(is_literal).then(|| format!("*.{}", domain.replace('\\', "")))
}

/// Strips the trailing dot of a fully qualified name.
fn without_dot(host: &str) -> &str {
    host.strip_suffix('.').unwrap_or(host)
}

/// Whether a query has a parameter `name` whose value satisfies the predicate.
fn has_param(query: &str, name: &str, predicate: &dyn Fn(&str) -> bool) -> bool {
    query.split('&').any(|pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        form_decode(key) == name && predicate(&form_decode(value))
    })
}

/// Decodes a form-encoded query component.
fn form_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned()
}

/// Whether `text` is a valid DNS name and not an IP address.
pub(super) fn is_dns_name(text: &str) -> bool {
    let label = |label: &str| {
        let inner = label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
        inner && (1..=63).contains(&label.len()) && !label.starts_with('-') && !label.ends_with('-')
    };
    let last = text.rsplit('.').next().unwrap_or_default();
    text.len() <= 253 && text.split('.').all(label) && !last.bytes().all(|b| b.is_ascii_digit())
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let listed = |f: &mut fmt::Formatter<'_>, name: &str, texts: &[String]| {
            write!(f, "{name}(`{}`)", texts.join("`, `"))
        };
        let joined = |f: &mut fmt::Formatter<'_>, rules: &[Self], by: &str| {
            let rules: Vec<String> = rules.iter().map(|rule| format!("{rule}")).collect();
            write!(f, "({})", rules.join(by))
        };
        match self {
            Self::Host(hosts) => listed(f, "Host", hosts),
            Self::HostRegexp(pattern) => write!(f, "HostRegexp(`{pattern}`)"),
            Self::Path(paths) => listed(f, "Path", paths),
            Self::PathPrefix(paths) => listed(f, "PathPrefix", paths),
            Self::PathRegexp(pattern) => write!(f, "PathRegexp(`{pattern}`)"),
            Self::CaselessPath { path, is_prefix } => {
                let end = if *is_prefix { "" } else { "$" };
                write!(f, "PathRegexp(`(?i)^{}{end}`)", regex_lite::escape(path))
            }
            Self::Method(methods) => listed(f, "Method", methods),
            Self::Header(name, value) => write!(f, "Header(`{name}`, `{value}`)"),
            Self::HeaderRegexp(name, pattern) => write!(f, "HeaderRegexp(`{name}`, `{pattern}`)"),
            Self::Query(key, value) => write!(f, "Query(`{key}`, `{value}`)"),
            Self::QueryRegexp(key, pattern) => write!(f, "QueryRegexp(`{key}`, `{pattern}`)"),
            Self::ClientIp(ranges) => {
                let ranges: Vec<String> = ranges.iter().map(IpRange::to_string).collect();
                listed(f, "ClientIP", &ranges)
            }
            Self::Not(rule) => write!(f, "!{rule}"),
            Self::All(rules) => joined(f, rules, " && "),
            Self::Any(rules) => joined(f, rules, " || "),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::spec::routes::path::Path;

    struct Get(&'static str, Path, &'static str);

    impl Request for Get {
        fn host(&self) -> &str {
            self.0
        }
        fn paths(&self) -> &[String] {
            self.1.readings()
        }
        fn query(&self) -> &str {
            self.2
        }
        fn method(&self) -> &str {
            "GET"
        }
        fn has_header(&self, name: &str, predicate: &dyn Fn(&str) -> bool) -> bool {
            name.eq_ignore_ascii_case("x-version") && predicate("2")
        }
        fn client(&self) -> IpAddr {
            "10.0.0.7".parse().unwrap()
        }
    }

    fn is_match(rule: &str, host: &'static str, address: &'static str) -> bool {
        let (path, query) = address.split_once('?').unwrap_or((address, ""));
        Rule::parse(rule).unwrap().matches(&Get(host, Path::of(path).unwrap(), query))
    }

    #[test]
    fn rules_mean_what_they_mean_in_traefik() {
        assert!(is_match("Host(`a.example`)", "A.Example", "/"));
        assert!(!is_match("Host(`a.example`)", "b.example", "/"));
        assert!(is_match("Host(`a.example`, `b.example`)", "b.example", "/"));
        assert!(is_match("Host(\"a.example\") && PathPrefix(`/api`)", "a.example", "/api/1"));
        assert!(!is_match("Host(`a.example`)&&PathPrefix(`/api`)", "a.example", "/other"));
        assert!(
            is_match("Host(`a`) || Host(`b`) && Path(`/x`)", "a", "/y"),
            "&& has higher precedence"
        );
        assert!(!is_match("(Host(`a`) || Host(`b`)) && Path(`/x`)", "a", "/y"));
        assert!(is_match("!Path(`/x`) && Method(`get`)", "a", "/y"));
        assert!(is_match("Headers(`X-Version`, `2`)", "a", "/"));
        assert!(is_match(" ( ( Path( `/a b` , `/c` ) ) ) ", "a", "/c"));
    }

    #[test]
    fn excluded_path_cannot_be_reached_by_another_spelling() {
        let open = "Host(`a`) && !PathPrefix(`/admin`)";
        assert!(is_match(open, "a", "/") && is_match(open, "a.", "/other"));
        for path in [
            "/admin",
            "/%61dmin",
            "/x/../admin",
            "//admin",
            "/./admin/x",
            "/%2Fadmin",
            "/;x/admin",
            "/%5cadmin",
        ] {
            assert!(!is_match(open, "a", path), "{path}");
            assert!(is_match("PathPrefix(`/admin`)", "a", path), "{path}");
        }
    }

    #[test]
    fn expressions_mean_what_they_mean_in_traefik() {
        assert!(is_match("HostRegexp(`^[a-z]+\\.example$`)", "A.Example.", "/"));
        assert!(!is_match("HostRegexp(`^[a-z]+\\.example$`)", "a.b.example", "/"));
        assert!(is_match("HostRegexp(`{sub:[a-z]+}.example`)", "a.example", "/"));
        assert!(is_match("HostRegexp(`x`, `{sub}.example`)", "a.example", "/"));
        assert!(!is_match("HostRegexp(`{sub}.example`)", "aXexample", "/"));
        assert!(is_match("PathRegexp(`\\.(jpg|png)$`)", "a", "/x/y.png"));
        assert!(is_match("Path(`/articles/{id:[0-9]+}`)", "a", "/articles/42"));
        assert!(!is_match("Path(`/articles/{id:[0-9]+}`)", "a", "/articles/42/x"));
        assert!(is_match("PathPrefix(`/x`, `/articles/{id}`)", "a", "/articles/b/c"));
        assert!(is_match("HeadersRegexp(`X-Version`, `^[0-9]$`)", "a", "/"));
        assert!(
            is_match("Query(`a`, `b c`)", "a", "/?x&a=b+c")
                && !is_match("Query(`a`)", "a", "/?a=1")
        );
        assert!(is_match("Query(`a=1`, `b=2`)", "a", "/?b=2&a=1"));
        assert!(!is_match("Query(`a=1`, `b=2`)", "a", "/?a=1"));
        assert!(is_match("QueryRegexp(`a`, `^%$`)", "a", "/?a=%25"));
        assert!(is_match("ClientIP(`192.168.0.0/16`, `10.0.0.0/8`)", "a", "/"));
        assert!(!is_match("ClientIP(`10.0.0.8`)", "a", "/"));
    }

    #[test]
    fn a_caseless_prefix_still_ends_at_a_slash() {
        let mut rule = Rule::parse("Host(`a`) && (Path(`/app`) || PathPrefix(`/app/`))").unwrap();
        rule.ignore_path_case();
        for (path, expected) in [("/APP", true), ("/App/x", true), ("/Apple", false), ("/", false)]
        {
            assert_eq!(rule.matches(&Get("a", Path::of(path).unwrap(), "")), expected, "{path}");
        }
    }

    #[test]
    fn names_lists_the_valid_matched_hosts() {
        let names = |rule: &str| Vec::from_iter(Rule::parse(rule).unwrap().names());
        assert_eq!(
            names("Host(`B.example`, `a`) && PathPrefix(`/x`) || Host(`a`)"),
            ["a", "b.example"]
        );
        assert_eq!(names("!Host(`a`) && Path(`/`)"), [""; 0]);
        assert_eq!(names("Host(`a.example.`)"), ["a.example"]);
        assert_eq!(names("Host(`10.0.0.1`, `*.a`, `a..b`, `-a`, ``, `a_b`)"), [""; 0]);
    }

    #[test]
    fn syntax_errors_are_reported() {
        let error = |rule: &str| Rule::parse(rule).unwrap_err().to_string();
        assert!(error("HostSNI(`*`)").contains("'HostSNI' is not known"));
        assert!(error("PathRegexp(`(`)").contains("the expression '(' cannot be used"));
        assert!(error("ClientIP(`10.0.0.0/99`)").contains("ranges"));
        assert_eq!(error("Host(`a`) &&"), "expected a matcher at character 13");
        assert_eq!(error("Host(a)"), "expected a string in backquotes at character 6");
        assert_eq!(error("Host(`ä`"), "expected ')' at character 9");
        assert_eq!(error("Host(`a`) Host(`b`)"), "expected the end of the rule at character 11");
        assert_eq!(error("Header(`a`)"), "'Header' takes a name and a value");
        assert!(error(&"(".repeat(100)).contains("nested"));
        assert!(error(&"x".repeat(5000)).contains("5000 bytes"));
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text in "(Host|Path|PathRegexp|Query)?[(`a{}:+\"ä)!&|, ]{0,40}") {
            let _ = Rule::parse(&text);
        }

        #[test]
        fn rule_round_trips_through_display(host in "[a-z.]{1,9}", path in "/[a-z/]{0,9}", not in any::<bool>()) {
            let not = if not { "!" } else { "" };
            let rule = Rule::parse(&format!("{not}(Host(`{host}`) || Path(`{path}`)) && Method(`GET`)")).unwrap();
            prop_assert_eq!(Rule::parse(&rule.to_string()).unwrap(), rule);
        }
    }

    #[test]
    fn hosts_are_tested_before_patterns() {
        let rule = Rule::parse("Host(`a`) || PathRegexp(`x`) && Host(`b`)").unwrap();
        assert_eq!(
            rule.with_hosts_first().to_string(),
            "(Host(`a`) || (Host(`b`) && PathRegexp(`x`)))"
        );
    }
}
