//! Parses Traefik's HTTP middlewares from service labels.
//!
//! ```text
//! traefik.http.middlewares.NAME.KIND.OPTION=VALUE
//! ```
//!
//! | kind | effect |
//! | --- | --- |
//! | `basicauth` | requires a password |
//! | `forwardauth` | asks an authentication service |
//! | `errors` | replaces error responses with a page from another service |
//! | `ipallowlist`, `ipwhitelist` | allows only these client addresses |
//! | `ratelimit`, `inflightreq` | limits the requests per client |
//! | `redirectscheme`, `redirectregex` | redirects the client |
//! | `headers` | sets and removes headers |
//! | `stripprefix`, `stripprefixregex`, `addprefix`, `replacepath`, `replacepathregex` | rewrites the path |
//! | `buffering` | limits the size of bodies, which are still streamed |
//! | `chain` | applies several middlewares in order |
//! | `compress` | compresses the response |
//! | `retry`, `contenttype` | ignored, which is safe because they do not control access |
//!
//! An unknown kind or option makes the middleware invalid, and routes that use it reject all requests. Most middlewares
//! restrict access, so they fail closed. An invalid `compress` is only ignored, and admission.rs reports it.
//!
//! The kinds `authrequest`, `passwordfile`, `redirect`, `rewrite` and `canary` are not Traefik's. They store the annotations of an
//! Ingress as middlewares, so that a member that does not know them closes the route.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use super::canary::Canary;
use super::compress::Compress;
use super::headers::{self, Headers};
use super::password_file::PasswordFile;
use super::pattern::Pattern;
use super::range::{IpRange, parse_ranges};
use super::rewrite::Rewrite;
use super::subrequest::{self, ErrorPage, ForwardAuth, Upstream};
use super::template::UrlTemplate;
use crate::spec::document::StoredContent;
use crate::units::parse_duration;

/// The highest bcrypt cost that is computed, which is also the limit of `htpasswd`. A hash cannot be cancelled.
const MAX_BCRYPT_COST: u32 = 17;

/// A parsed middleware.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Middleware {
    BasicAuth(BasicAuth),
    PasswordFile(PasswordFile),
    ForwardAuth(Box<ForwardAuth>),
    ErrorPage(Box<ErrorPage>),
    Canary(Box<Canary>),
    Rewrite(Rewrite),
    /// Redirects every request.
    Redirect {
        to: UrlTemplate,
        status: u16,
    },
    /// Allows clients in these address ranges, and responds to others with `status`.
    IpAllowList {
        ranges: Vec<IpRange>,
        status: u16,
        strategy: IpStrategy,
    },
    /// The maximum sizes of bodies, in bytes.
    BodyLimit {
        request: usize,
        response: usize,
    },
    RateLimit(RateLimit),
    /// Limits the concurrent requests per source.
    InFlightLimit {
        amount: u64,
        source: SourceCriterion,
    },
    /// Redirects to the same URL with another scheme.
    RedirectScheme {
        scheme: String,
        port: Option<u16>,
        permanent: bool,
    },
    /// Redirects to a rewritten URL if the whole URL matches the pattern.
    RedirectRegex {
        pattern: Pattern,
        to: String,
        permanent: bool,
    },
    Headers(Box<Headers>),
    StripPrefix(Vec<String>),
    StripPattern(Vec<Pattern>),
    AddPrefix(String),
    ReplacePath(String),
    ReplacePattern {
        pattern: Pattern,
        to: String,
    },
    Compress(Arc<Compress>),
    Chain(Vec<String>),
    /// A middleware that shoal ignores.
    Ignored,
}

impl Middleware {
    /// # Errors
    /// The kind or an option is unknown, or a value is invalid.
    pub fn parse(kind: &str, options: BTreeMap<&str, &str>) -> Result<Self, String> {
        let mut options = Options(options);
        let middleware = of_kind(kind, &mut options)?;
        match options.0.keys().find(|option| !option.is_empty()) {
            Some(unknown) => Err(format!("shoal does not support {kind}.{unknown}")),
            None => Ok(middleware),
        }
    }

    pub fn upstream(&self) -> Option<&Upstream> {
        match self {
            Self::ForwardAuth(auth) => auth.upstream.as_ref(),
            Self::ErrorPage(page) => page.upstream.as_ref(),
            _ => None,
        }
    }

    pub fn restricts_access(&self) -> bool {
        matches!(
            self,
            Self::BasicAuth(_)
                | Self::PasswordFile(_)
                | Self::ForwardAuth(_)
                | Self::IpAllowList { .. }
        )
    }

    pub fn is_redirect(&self) -> bool {
        matches!(self, Self::RedirectScheme { .. } | Self::RedirectRegex { .. })
    }
}

/// Settings for HTTP basic authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BasicAuth {
    /// Password hashes in `htpasswd` format, by user name.
    pub users: BTreeMap<String, String>,
    pub realm: String,
    /// The header that passes the user name to the replica.
    pub user_header: Option<String>,
    /// Whether to remove the credentials before forwarding the request.
    pub remove_header: bool,
}

pub(super) fn is_password_hash(text: &str) -> bool {
    ["$apr1$", "$2a$", "$2b$", "$2x$", "$2y$", "{SHA}"].iter().any(|kind| text.starts_with(kind))
}

/// Returns the highest bcrypt cost in a list of `NAME:HASH`, or 0 if it has no such hash.
pub(super) fn bcrypt_cost(users: &str) -> u32 {
    let cost = |user: &str| user.split_once(":$2")?.1.split('$').nth(1)?.trim().parse().ok();
    users.split(',').filter_map(cost).max().unwrap_or(0)
}

/// How a middleware finds the client's address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IpStrategy {
    /// The nearest address that is not a trusted proxy.
    Client,
    /// The entry of `X-Forwarded-For` at this position, counted from the right and from 1.
    Depth(usize),
    /// The rightmost entry of `X-Forwarded-For` outside these ranges.
    Excluding(Vec<IpRange>),
}

impl IpStrategy {
    /// `forwarded` has the entries of a trusted proxy's `X-Forwarded-For`, from right to left.
    pub fn select(&self, client: IpAddr, forwarded: &[IpAddr]) -> Option<IpAddr> {
        match self {
            Self::Client => Some(client),
            Self::Depth(depth) => forwarded.get(depth.checked_sub(1)?).copied(),
            Self::Excluding(ranges) => forwarded
                .iter()
                .copied()
                .find(|hop| !ranges.iter().any(|range| range.contains(*hop))),
        }
    }
}

/// A per-source rate limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RateLimit {
    /// Requests per period. 0 means unlimited.
    pub average: u64,
    pub period_ms: u64,
    /// Maximum burst size.
    pub burst: u64,
    pub source: SourceCriterion,
}

/// The criterion by which requests are grouped into sources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceCriterion {
    Address(IpStrategy),
    Header(String),
    Host,
}

/// Middlewares by name. An invalid one is represented by its error.
pub type MiddlewareMap = BTreeMap<String, Result<Middleware, String>>;

/// Parses the middlewares defined by one service's labels.
pub(super) fn parse_all(labels: &BTreeMap<&str, BTreeMap<String, &str>>) -> MiddlewareMap {
    labels.iter().map(|(name, settings)| ((*name).to_owned(), read(settings))).collect()
}

/// Whether a label value is true by Go's rules.
pub(super) fn is_true(value: &str) -> bool {
    matches!(value.to_ascii_lowercase().as_str(), "1" | "t" | "true")
}

pub(super) fn is_false(value: &str) -> bool {
    matches!(value.to_ascii_lowercase().as_str(), "0" | "f" | "false")
}

pub(super) fn list(value: &str) -> Vec<String> {
    value.split(',').map(|one| one.trim().to_owned()).filter(|one| !one.is_empty()).collect()
}

/// The options of a middleware that have not been consumed yet.
pub(super) struct Options<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> Options<'a> {
    pub(super) fn take(&mut self, option: &str) -> Option<&'a str> {
        self.0.remove(option)
    }

    /// Takes all options that start with `prefix`, and strips it.
    pub(super) fn take_all(&mut self, prefix: &str) -> Vec<(&'a str, &'a str)> {
        let found = self
            .0
            .iter()
            .filter_map(|(option, value)| option.strip_prefix(prefix).map(|rest| (rest, *value)));
        let found: Vec<(&str, &str)> = found.collect();
        self.0.retain(|option, _| !option.starts_with(prefix));
        found
    }

    pub(super) fn is_on(&mut self, option: &str) -> bool {
        self.take(option).is_some_and(is_true)
    }

    pub(super) fn number(&mut self, option: &str, default: u64) -> Result<u64, String> {
        let invalid = |value| format!("{option} is '{value}', which is not a whole number");
        self.take(option).map_or(Ok(default), |value| value.parse().map_err(|_| invalid(value)))
    }

    pub(super) fn required(&mut self, option: &str) -> Result<&'a str, String> {
        self.take(option)
            .filter(|value| !value.is_empty())
            .ok_or_else(|| format!("{option} is missing"))
    }

    /// Reads the name of a header or a cookie.
    pub(super) fn name(&mut self, option: &str) -> Result<Option<String>, String> {
        self.take(option).map(parse_name).transpose()
    }

    pub(super) fn names(&mut self, option: &str) -> Result<Vec<String>, String> {
        list(self.take(option).unwrap_or_default()).iter().map(|name| parse_name(name)).collect()
    }

    fn pattern(&mut self, option: &str) -> Result<Pattern, String> {
        Pattern::new(self.required(option)?).map_err(|error| format!("{option}: {error}"))
    }

    fn patterns(&mut self, option: &str) -> Result<Vec<Pattern>, String> {
        let all = list(self.required(option)?);
        all.iter().map(|one| Pattern::new(one)).collect::<Result<_, _>>()
    }

    /// Reads a size in bytes, for which 0 means unlimited.
    fn size_limit(&mut self, option: &str) -> Result<usize, String> {
        let bytes = usize::try_from(self.number(option, 0)?).ok();
        Ok(bytes.filter(|bytes| *bytes > 0).unwrap_or(usize::MAX))
    }

    fn ip_strategy(&mut self, prefix: &str) -> Result<IpStrategy, String> {
        let excluded = self.take(&format!("{prefix}.excludedips"));
        Ok(match (self.number(&format!("{prefix}.depth"), 0)?, excluded) {
            (0, None) => IpStrategy::Client,
            (0, Some(excluded)) => IpStrategy::Excluding(parse_ranges(excluded)?),
            (depth, _) => IpStrategy::Depth(usize::try_from(depth).unwrap_or(usize::MAX)),
        })
    }

    fn source(&mut self) -> Result<SourceCriterion, String> {
        let header = self.take("sourcecriterion.requestheadername");
        match (header, self.is_on("sourcecriterion.requesthost")) {
            (Some(_), true) => Err("it has two source criteria".to_owned()),
            (Some(header), false) => Ok(SourceCriterion::Header(header.to_owned())),
            (None, true) => Ok(SourceCriterion::Host),
            (None, false) => {
                self.ip_strategy("sourcecriterion.ipstrategy").map(SourceCriterion::Address)
            }
        }
    }
}

fn parse_name(text: &str) -> Result<String, String> {
    if text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        Ok(text.to_owned())
    } else {
        Err(format!("{text:?} is not the name of a header or a cookie"))
    }
}

fn read(settings: &BTreeMap<String, &str>) -> Result<Middleware, String> {
    let mut kinds = settings.keys().map(|key| key.split('.').next().unwrap_or(key));
    let kind = kinds.next().unwrap_or_default().to_owned();
    if kinds.any(|other| other != kind) {
        return Err("it has options of two kinds".to_owned());
    }
    let options = settings.iter().filter_map(|(key, value)| {
        // `compress=true` has no option.
        Some((key.strip_prefix(kind.as_str())?.trim_start_matches('.'), *value))
    });
    Middleware::parse(&kind, options.collect())
}

fn of_kind(kind: &str, options: &mut Options<'_>) -> Result<Middleware, String> {
    Ok(match kind {
        "basicauth" => Middleware::BasicAuth(basic_auth(options)?),
        "forwardauth" => Middleware::ForwardAuth(subrequest::read_forward_auth(options)?.into()),
        "errors" => Middleware::ErrorPage(subrequest::read_error_page(options)?.into()),
        "ipallowlist" | "ipwhitelist" => allow(options)?,
        "ratelimit" => Middleware::RateLimit(RateLimit {
            average: options.number("average", 0)?,
            period_ms: options.take("period").map_or(Ok(1_000), period_ms)?,
            burst: options.number("burst", 1)?.max(1),
            source: options.source()?,
        }),
        "inflightreq" => {
            let amount = options.number("amount", 0)?;
            Middleware::InFlightLimit { amount, source: options.source()? }
        }
        "redirectscheme" => {
            let scheme = options.required("scheme")?.to_ascii_lowercase();
            if !matches!(scheme.as_str(), "http" | "https") {
                return Err(format!("scheme is '{scheme}', which is neither http nor https"));
            }
            let port = options.take("port").filter(|port| !port.is_empty());
            let port = port.map(|port| port.parse().map_err(|_| format!("'{port}' is not a port")));
            let (port, permanent) = (port.transpose()?, options.is_on("permanent"));
            Middleware::RedirectScheme { scheme, port, permanent }
        }
        "redirectregex" => Middleware::RedirectRegex {
            pattern: options.pattern("regex")?,
            to: options.required("replacement")?.to_owned(),
            permanent: options.is_on("permanent"),
        },
        "headers" => Middleware::Headers(Box::new(headers::read(options)?)),
        "stripprefix" => {
            // This option forces a leading slash, which shoal always ensures.
            let _ = options.take("forceslash");
            Middleware::StripPrefix(list(options.required("prefixes")?))
        }
        "stripprefixregex" => Middleware::StripPattern(options.patterns("regex")?),
        "addprefix" => Middleware::AddPrefix(path(options.required("prefix")?)),
        "replacepath" => Middleware::ReplacePath(path(options.required("path")?)),
        "replacepathregex" => Middleware::ReplacePattern {
            pattern: options.pattern("regex")?,
            to: options.required("replacement")?.to_owned(),
        },
        "buffering" => {
            for unused in ["memrequestbodybytes", "memresponsebodybytes", "retryexpression"] {
                options.take(unused);
            }
            Middleware::BodyLimit {
                request: options.size_limit("maxrequestbodybytes")?,
                response: options.size_limit("maxresponsebodybytes")?,
            }
        }
        "chain" => Middleware::Chain(list(options.required("middlewares")?)),
        "compress" => match Compress::read(std::mem::take(&mut options.0)) {
            Ok(Some(compress)) => Middleware::Compress(Arc::new(compress)),
            Ok(None) | Err(_) => Middleware::Ignored,
        },
        "retry" | "contenttype" => {
            options.0.clear();
            Middleware::Ignored
        }
        other => of_annotation_kind(other, options)?,
    })
}

fn of_annotation_kind(kind: &str, options: &mut Options<'_>) -> Result<Middleware, String> {
    Ok(match kind {
        "authrequest" => Middleware::ForwardAuth(subrequest::read_auth_request(options)?.into()),
        "passwordfile" => Middleware::PasswordFile(PasswordFile {
            document: options.required("document")?.to_owned(),
            is_map: options.is_on("map"),
            realm: options.take("realm").unwrap_or_default().to_owned(),
            content: StoredContent::default(),
        }),
        "redirect" => {
            let status = options
                .required("status")?
                .parse()
                .ok()
                .filter(|status| (300..=308).contains(status));
            let status = status.ok_or("the code of a redirect must be between 300 and 308")?;
            Middleware::Redirect { to: UrlTemplate::parse(options.required("to")?)?, status }
        }
        "rewrite" => Middleware::Rewrite(Rewrite {
            pattern: options.pattern("regex")?,
            target: UrlTemplate::parse(options.required("target")?)?,
        }),
        "canary" => Middleware::Canary(Canary::read(options)?.into()),
        other => return Err(format!("shoal does not support middlewares of the kind '{other}'")),
    })
}

/// Ensures that a path starts with exactly one slash.
fn path(text: &str) -> String {
    format!("/{}", text.trim_start_matches('/'))
}

fn basic_auth(options: &mut Options<'_>) -> Result<BasicAuth, String> {
    let mut users = BTreeMap::new();
    for user in list(options.required("users")?) {
        let (name, hash) = user.split_once(':').unwrap_or((&user, ""));
        if name.is_empty() || !is_password_hash(hash) {
            return Err(format!(
                "the password of user '{name}' is not a hash in htpasswd format: in a stack file, each $ must be written \
                 twice"
            ));
        }
        if bcrypt_cost(&user) > MAX_BCRYPT_COST {
            return Err(format!(
                "the bcrypt cost of user '{name}' is too high: create the hash with htpasswd -nB -C 10"
            ));
        }
        users.insert(name.to_owned(), hash.to_owned());
    }
    Ok(BasicAuth {
        users,
        realm: options.take("realm").unwrap_or("traefik").to_owned(),
        user_header: options.take("headerfield").filter(|name| !name.is_empty()).map(str::to_owned),
        remove_header: options.is_on("removeheader"),
    })
}

fn allow(options: &mut Options<'_>) -> Result<Middleware, String> {
    let ranges = parse_ranges(options.required("sourcerange")?)?;
    let status = options.number("rejectstatuscode", 403)?;
    let status = u16::try_from(status).ok().filter(|status| (400..600).contains(status));
    let status = status.ok_or("rejectstatuscode must be between 400 and 599")?;
    Ok(Middleware::IpAllowList { ranges, status, strategy: options.ip_strategy("ipstrategy")? })
}

/// Parses a duration such as `1m30s`, or a number of seconds, into milliseconds.
fn period_ms(text: &str) -> Result<u64, String> {
    let invalid = || format!("period is '{text}', which is not a duration such as 30s or 1m");
    if let Ok(seconds) = text.parse::<u64>() {
        return Ok(seconds.saturating_mul(1_000).max(1));
    }
    parse_duration(text)
        .ok()
        .map(|period| period.0)
        .filter(|millis| *millis > 0)
        .ok_or_else(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(settings: &[(&'static str, &'static str)]) -> Result<Middleware, String> {
        read(&settings.iter().map(|(key, value)| ((*key).to_owned(), *value)).collect())
    }

    #[test]
    fn invalid_option_rejects_the_whole_middleware() {
        let hash = "test:$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/";
        let Ok(Middleware::BasicAuth(auth)) = of(&[("basicauth.users", hash)]) else { panic!() };
        assert_eq!((auth.users.len(), auth.realm.as_str()), (1, "traefik"));
        for (settings, expected) in [
            (
                [("basicauth.users", hash), ("basicauth.usersfile", "/x")],
                "not support basicauth.usersfile",
            ),
            ([("basicauth.users", "a:b"), ("basicauth.realm", "x")], "'a' is not a hash"),
            ([("basicauth.users", hash), ("headers.framedeny", "true")], "two kinds"),
            ([("basicauth.realm", "x"), ("basicauth.users", "")], "users is missing"),
            ([("digestauth.users", "x"), ("digestauth.realm", "x")], "kind 'digestauth'"),
            ([("forwardauth.address", "http://a"), ("forwardauth.tls.ca", "x")], "tls.ca"),
            ([("forwardauth.address", "http://a@b"), ("forwardauth.tls.ca", "x")], "a URL"),
            ([("ipallowlist.sourcerange", "10.0.0.0/99"), ("ipallowlist.x", "")], "neither"),
            ([("ipallowlist.sourcerange", "::1"), ("ipallowlist.ipstrategy.depth", "x")], "depth"),
            ([("basicauth.users", "a:$2y$31$x"), ("basicauth.realm", "x")], "cost of user 'a'"),
            ([("ratelimit.average", "x"), ("ratelimit.burst", "1")], "not a whole number"),
            ([("redirectscheme.scheme", "ftp"), ("redirectscheme.port", "1")], "neither http"),
            ([("redirectregex.regex", "("), ("redirectregex.replacement", "x")], "regex: "),
        ] {
            let error = of(&settings).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn defaults_match_traefik() {
        let rate = RateLimit {
            average: 6,
            period_ms: 90_000,
            burst: 1,
            source: SourceCriterion::Address(IpStrategy::Client),
        };
        let settings = [("ratelimit.average", "6"), ("ratelimit.period", "1m30s")];
        assert_eq!(of(&settings), Ok(Middleware::RateLimit(rate)));
        let https = ("redirectscheme.scheme", "https");
        let to =
            Middleware::RedirectScheme { scheme: "https".to_owned(), port: None, permanent: false };
        assert_eq!(of(&[https]), Ok(to));
        assert!(matches!(of(&[("compress", "true")]), Ok(Middleware::Compress(_))));
        assert_eq!(of(&[("compress", "false")]), Ok(Middleware::Ignored));
        assert_eq!(of(&[("compress.level", "9")]), Ok(Middleware::Ignored));
        assert_eq!(of(&[("addprefix.prefix", "x")]), Ok(Middleware::AddPrefix("/x".to_owned())));
        assert_eq!((period_ms("5"), period_ms("250ms")), (Ok(5_000), Ok(250)));
        assert!(period_ms("0s").is_err() && period_ms("5x").is_err() && period_ms("").is_err());
    }
}
