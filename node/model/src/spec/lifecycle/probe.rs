//! Probes and hooks: an action against a task, and for a probe its timing.

use membership::time::Millis;

use super::{
    Labels, OTHER_PORTS, PRIMARY, STARTUP, StringMap, label_error, parse_command, parse_number,
    quoted,
};
use crate::spec::SpecError;
use crate::units::parse_duration;

struct Defaults {
    period: Millis,
    timeout: Millis,
    failures: u32,
}

const DEFAULTS: Defaults = Defaults { period: Millis(5_000), timeout: Millis(2_000), failures: 3 };
/// A task has five minutes to start.
const STARTUP_DEFAULTS: Defaults = Defaults { failures: 60, ..DEFAULTS };
/// A switchover is noticed within three seconds. A single failure is not believed, because an overloaded primary may answer
/// late or with an error, and would lose all its connections.
const PRIMARY_DEFAULTS: Defaults =
    Defaults { period: Millis(1_000), timeout: Millis(5_000), ..DEFAULTS };
const MIN_INTERVAL: Millis = Millis(100);
const MAX_INTERVAL: Millis = Millis::from_secs(3_600);
const MAX_THRESHOLD: u32 = 100_000;
const FORMS: &str =
    "http://:PORT/PATH, https://:PORT/PATH, tcp://:PORT, grpc://:PORT/SERVICE or exec:COMMAND";

/// A request or a command. Requests always go to the task's own address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// A GET that succeeds with a status from 200 to 399. `host` is only sent as the `Host` header.
    Http {
        is_tls: bool,
        host: Option<String>,
        port: u16,
        path: String,
        headers: Vec<(String, String)>,
    },
    Tcp {
        port: u16,
    },
    /// A TCP connection to any of several ports. Only a startup probe has it, through [`OTHER_PORTS`].
    AnyPort {
        first: u16,
        others: Vec<u16>,
    },
    /// The standard gRPC health check, without TLS. An empty service means the whole server.
    Grpc {
        port: u16,
        service: String,
    },
    /// A command in the container that succeeds with exit code 0.
    Exec(Vec<String>),
    /// Only for hooks.
    Sleep(Millis),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    pub action: Action,
    /// The time before the first attempt.
    pub delay: Millis,
    pub period: Millis,
    pub timeout: Millis,
    /// The numbers of consecutive results that change the verdict.
    pub failures: u32,
    pub successes: u32,
}

impl Probe {
    /// How long it may keep failing. `None` with the largest permitted number of failures, which stands for no limit.
    pub fn allowance(&self) -> Option<Millis> {
        let attempts = (self.period + self.timeout) * u64::from(self.failures);
        (self.failures < MAX_THRESHOLD).then_some(self.delay + attempts)
    }

    /// The ports that it waits for without a limit, as a service without a check of its own does. Empty for any other probe.
    pub fn awaited_ports(&self) -> Vec<u16> {
        match &self.action {
            _ if self.allowance().is_some() => Vec::new(),
            Action::Tcp { port } => vec![*port],
            Action::AnyPort { first, others } => [&[*first], &others[..]].concat(),
            _ => Vec::new(),
        }
    }

    /// What a task waits for while it has [`Self::awaited_ports`], as a noun phrase.
    pub fn describe_awaited_ports(&self) -> Option<String> {
        match self.awaited_ports()[..] {
            [] => None,
            [port] => Some(format!("port {port} to accept connections")),
            _ => Some("one of its ports to accept connections".to_owned()),
        }
    }

    /// Applies the value of [`OTHER_PORTS`]. An invalid one is ignored, because earlier releases stored any.
    pub(super) fn accept_other_ports(&mut self, value: &str) {
        if let ([first], Ok(others)) = (&self.awaited_ports()[..], serde_json::from_str(value)) {
            self.action = Action::AnyPort { first: *first, others };
        }
    }

    pub(super) fn to_labels(&self, name: &str) -> StringMap {
        let mut labels = self.action.to_labels(name);
        if self.delay != Millis::ZERO {
            labels.insert(format!("{name}.delay"), format_interval(self.delay));
        }
        labels.insert(format!("{name}.period"), format_interval(self.period));
        labels.insert(format!("{name}.timeout"), format_interval(self.timeout));
        labels.insert(format!("{name}.failures"), self.failures.to_string());
        labels.insert(format!("{name}.successes"), self.successes.to_string());
        labels
    }

    pub(super) fn take(labels: &mut Labels<'_>, name: &str) -> Result<Option<Self>, SpecError> {
        let Some(mut action) = labels.take(name, Action::parse)? else { return Ok(None) };
        action.take_headers(labels, name)?;
        let defaults = match name {
            STARTUP => STARTUP_DEFAULTS,
            PRIMARY => PRIMARY_DEFAULTS,
            _ => DEFAULTS,
        };
        let mut interval = |field: &str, min| {
            labels.take(&format!("{name}.{field}"), |text| parse_interval(text, min))
        };
        let delay = interval("delay", Millis::ZERO)?.unwrap_or_default();
        let period = interval("period", MIN_INTERVAL)?.unwrap_or(defaults.period);
        let timeout = interval("timeout", MIN_INTERVAL)?.unwrap_or(defaults.timeout);
        let mut count = |field: &str| {
            labels.take(&format!("{name}.{field}"), |text| parse_number(text, 1..=MAX_THRESHOLD))
        };
        let failures = count("failures")?.unwrap_or(defaults.failures);
        let successes = count("successes")?.unwrap_or(1);
        Ok(Some(Self { action, delay, period, timeout, failures, successes }))
    }
}

fn parse_interval(text: &str, min: Millis) -> Result<Millis, String> {
    parse_duration(text).ok().filter(|span| (min..=MAX_INTERVAL).contains(span)).ok_or_else(|| {
        format!("expected a duration from {}ms to 1h, such as 5s, got {}", min.0, quoted(text))
    })
}

/// Never uses a unit above seconds, because the text is part of the template id.
fn format_interval(Millis(millis): Millis) -> String {
    if millis.is_multiple_of(1_000) {
        format!("{}s", millis / 1_000)
    } else {
        format!("{millis}ms")
    }
}

impl Action {
    /// The label `name` with this action, and one for each of its headers.
    pub fn to_labels(&self, name: &str) -> StringMap {
        let mut labels = StringMap::new();
        let text = match self {
            Self::Http { is_tls, host, port, path, headers } => {
                labels.extend(host.clone().map(|host| (format!("{name}.header.Host"), host)));
                for (header, value) in headers {
                    labels.insert(format!("{name}.header.{header}"), value.clone());
                }
                format!("{}://:{port}{path}", if *is_tls { "https" } else { "http" })
            }
            Self::Tcp { port } => format!("tcp://:{port}"),
            Self::AnyPort { first, others } => {
                labels.insert(OTHER_PORTS.to_owned(), serde_json::json!(others).to_string());
                format!("tcp://:{first}")
            }
            Self::Grpc { port, service } => format!("grpc://:{port}/{service}"),
            Self::Exec(argv) => format!("exec:{}", serde_json::json!(argv)),
            Self::Sleep(duration) => format!("sleep:{}", format_interval(*duration)),
        };
        labels.insert(name.to_owned(), text);
        labels
    }

    fn parse(text: &str) -> Result<Self, String> {
        match text.strip_prefix("exec:") {
            Some(command) => parse_command(command).map(Self::Exec),
            None => Self::parse_url(text)
                .ok_or_else(|| format!("expected {FORMS}, got {}", quoted(text))),
        }
    }

    pub(super) fn take_hook(
        labels: &mut Labels<'_>,
        name: &str,
    ) -> Result<Option<Self>, SpecError> {
        let Some(mut action) = labels.take(name, Self::parse_hook)? else { return Ok(None) };
        action.take_headers(labels, name)?;
        Ok(Some(action))
    }

    fn take_headers(&mut self, labels: &mut Labels<'_>, name: &str) -> Result<(), SpecError> {
        let Self::Http { host, headers, .. } = self else { return Ok(()) };
        for (label, header, value) in labels.take_prefixed(&format!("{name}.header.")) {
            // Both go into a request unchanged.
            let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
            if header.is_empty()
                || !header.bytes().all(is_token)
                || value.contains(char::is_control)
            {
                return Err(label_error(label, "this is not an HTTP header"));
            }
            if header.eq_ignore_ascii_case("host") {
                *host = Some(value.to_owned());
            } else {
                headers.push((header.to_owned(), value.to_owned()));
            }
        }
        Ok(())
    }

    /// A hook is usually a command, so `exec:` is optional.
    fn parse_hook(text: &str) -> Result<Self, String> {
        if let Some(duration) = text.strip_prefix("sleep:") {
            return parse_interval(duration, Millis::ZERO).map(Self::Sleep);
        }
        let has_scheme =
            ["exec:", "http://", "https://"].iter().any(|scheme| text.starts_with(scheme));
        if has_scheme { Self::parse(text) } else { parse_command(text).map(Self::Exec) }
    }

    fn parse_url(text: &str) -> Option<Self> {
        // The text goes into a request unchanged.
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return None;
        }
        let (scheme, rest) = text.split_once("://")?;
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let (host, port) = match (authority.split_once(':'), scheme) {
            (Some((host, port)), _) => (host, port.parse().ok().filter(|port| *port != 0)?),
            // `http://8080/` is a port without its colon.
            (None, _) if authority.parse::<u16>().is_ok() => return None,
            (None, "http") => (authority, 80),
            (None, "https") => (authority, 443),
            (None, _) => return None,
        };
        if !host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
            return None;
        }
        let is_local = matches!(host, "" | "localhost" | "127.0.0.1");
        match scheme {
            "http" | "https" => Some(Self::Http {
                is_tls: scheme == "https",
                host: (!host.is_empty()).then(|| host.to_owned()),
                port,
                path: if path.is_empty() { "/" } else { path }.to_owned(),
                headers: Vec::new(),
            }),
            "tcp" if is_local && path.is_empty() => Some(Self::Tcp { port }),
            "grpc" if is_local => {
                Some(Self::Grpc { port, service: path.trim_start_matches('/').to_owned() })
            }
            _ => None,
        }
    }
}
