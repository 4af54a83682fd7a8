//! Parses and validates setting values, with one function per setting.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use membership::time::Millis;
use shoal_model::spec::routes::range::{IpRange, parse_ranges};
use shoal_model::units::{parse_duration, parse_size, scale_decimal};

use super::layers::{Source, Sourced};
use super::{
    DEFAULT_DATA_DIR, DEFAULT_LISTEN, MAX_LABEL_BYTES, MAX_LABELS, Profile, RuntimeKind,
    SettingsError, Token,
};

/// Maximum length of a Unix socket path, in bytes. The kernel's `sun_path` holds 108 including the NUL.
const MAX_SOCKET_PATH_BYTES: usize = 107;
/// Maximum number of `join` addresses.
const MAX_JOIN: usize = 64;
/// Maximum token length.
const MAX_TOKEN_BYTES: u64 = 4096;

type Parsed<T> = Result<T, SettingsError>;

pub(super) fn invalid(
    setting: &'static str,
    value: impl Into<String>,
    from: Source,
    reason: impl Into<String>,
    valid: &'static str,
) -> SettingsError {
    SettingsError::Invalid { setting, value: value.into(), from, reason: reason.into(), valid }
}

fn or_default(value: Sourced<String>, default: &str) -> (String, Source) {
    value.unwrap_or_else(|| (default.to_owned(), Source::Default))
}

pub(super) fn name(value: Sourced<String>) -> Parsed<String> {
    const VALID: &str = "1 to 256 bytes without spaces, such as 'host-a'";
    let (name, from) = match value {
        Some(named) => named,
        None => {
            let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
            match host.filter(|name| !name.is_empty()) {
                Some(host) => (host, Source::Default),
                None => {
                    return Err(SettingsError::Missing {
                        setting: "name",
                        reason: "the hostname is not available".into(),
                    });
                }
            }
        }
    };
    let reason = if name.is_empty() {
        "it is empty"
    } else if name.len() > MAX_LABEL_BYTES {
        "it is too long"
    } else if name.chars().any(|c| c.is_whitespace() || c.is_control()) {
        "it contains whitespace or a control character"
    } else {
        return Ok(name);
    };
    Err(invalid("name", name, from, reason, VALID))
}

pub(super) fn listen(value: Sourced<String>) -> Parsed<SocketAddr> {
    const VALID: &str =
        "an address of this host with a port, such as '0.0.0.0:7946' or '[::]:7946'";
    let (text, from) = or_default(value, DEFAULT_LISTEN);
    listen_address(&text, "peers").map_err(|reason| invalid("listen", text, from, reason, VALID))
}

/// Parses an optional listen address for external clients.
pub(super) fn optional_listen(
    setting: &'static str,
    value: Sourced<String>,
) -> Parsed<Option<SocketAddr>> {
    const VALID: &str = "an address of this host with a port, such as ':80' or '[::]:443'";
    let Some((text, from)) = value else { return Ok(None) };
    let addr = listen_address(&text, "clients");
    addr.map(Some).map_err(|reason| invalid(setting, text, from, reason, VALID))
}

/// Parses an address with a fixed port, to which `callers` connect.
fn listen_address(text: &str, callers: &str) -> Result<SocketAddr, String> {
    // ":7946" is how Docker's own flags write "all addresses".
    let host = if text.starts_with(':') { "0.0.0.0" } else { "" };
    match format!("{host}{text}").parse::<SocketAddr>() {
        Ok(addr) if addr.port() != 0 => Ok(addr),
        Ok(_) => Err(format!("port 0 picks a random port, which {callers} cannot know")),
        Err(_) => Err("it is not an address with a port".to_owned()),
    }
}

/// Whether a listen address names no host, as in `:80`.
pub(super) fn is_bare_port(value: Sourced<String>) -> bool {
    value.is_some_and(|(text, _)| text.starts_with(':'))
}

/// Parses a rate in decimal megabytes per second into bytes per second.
pub(super) fn rate(name: &'static str, value: Sourced<String>) -> Parsed<Option<u64>> {
    const VALID: &str = "megabytes per second from 1 to 100000, such as '50'";
    let Some((text, from)) = value else { return Ok(None) };
    match text.parse::<u64>() {
        Ok(megabytes @ 1..=100_000) => Ok(Some(megabytes * 1_000_000)),
        Ok(_) => Err(invalid(name, text, from, "it is out of range", VALID)),
        Err(_) => Err(invalid(name, text, from, "it is not a whole number", VALID)),
    }
}

pub(super) fn expiry(
    setting: &'static str,
    value: Sourced<String>,
    default: &str,
) -> Parsed<Option<Millis>> {
    const VALID: &str = "never, or a duration such as '30d'";
    let (text, from) = or_default(value, default);
    if text.trim() == "never" {
        return Ok(None);
    }
    let reason = match parse_duration(&text) {
        // Many tools treat 0 as "never", but here it would delete everything at once.
        Ok(Millis::ZERO) => "it is zero",
        Ok(age) => return Ok(Some(age)),
        Err(_) => "it is not a duration",
    };
    Err(invalid(setting, text, from, reason, VALID))
}

pub(super) fn ranges(setting: &'static str, value: Sourced<String>) -> Parsed<Vec<IpRange>> {
    const VALID: &str = "comma-separated addresses and ranges, such as '10.0.0.0/24,2001:db8::1'";
    let (text, from) = or_default(value, "");
    parse_ranges(&text).map_err(|reason| invalid(setting, text, from, reason, VALID))
}

/// Parses the idle timeout for client connections; `None` selects the default.
pub(super) fn http_idle(value: Sourced<String>) -> Parsed<Option<Duration>> {
    const VALID: &str = "seconds or a duration from 1s to 24h, such as '620' or '10m'";
    let Some((text, from)) = value else { return Ok(None) };
    match text
        .parse()
        .map(|seconds: u64| Millis(1_000) * seconds)
        .or_else(|_| parse_duration(&text))
    {
        Ok(Millis(millis @ 1_000..=86_400_000)) => Ok(Some(Duration::from_millis(millis))),
        Ok(_) => Err(invalid("http_idle", text, from, "it is out of range", VALID)),
        Err(_) => {
            Err(invalid("http_idle", text, from, "it is not a whole number or a duration", VALID))
        }
    }
}

/// Parses the certificate directory, which HTTPS requires.
pub(super) fn certificates(
    value: Sourced<String>,
    https: Option<SocketAddr>,
) -> Parsed<Option<PathBuf>> {
    if value.is_some() {
        return dir("certificates", value).map(Some);
    }
    match https {
        None => Ok(None),
        Some(_) => Err(SettingsError::Missing {
            setting: "certificates",
            reason: "HTTPS needs a directory with NAME.crt and NAME.key, or an ACME CA (--acme)"
                .into(),
        }),
    }
}

pub(super) fn join(value: Sourced<Vec<String>>) -> Parsed<Vec<String>> {
    const VALID: &str = "up to 64 hosts, such as '10.0.0.5' or 'host-a:7946'";
    let Some((mut targets, from)) = value else { return Ok(Vec::new()) };
    if targets.len() > MAX_JOIN {
        let reason =
            format!("there are {} addresses; one reachable member is enough", targets.len());
        return Err(invalid("join", targets[0].clone(), from, reason, VALID));
    }
    for target in &mut targets {
        // Use the default peer port.
        if !target.is_empty() && (!target.contains(':') || target.ends_with(']')) {
            target.push_str(":7946");
        }
        let port = target.rsplit_once(':').map(|(host, port)| (host, port.parse::<u16>()));
        let reason = match port {
            None => "it has no port",
            Some((_, Err(_) | Ok(0))) => "its port is not a number from 1 to 65535",
            Some(("", _)) => "it has no host",
            Some((host, _)) if host.chars().any(|c| c.is_whitespace() || c == '/') => {
                "its host is not a name or an address"
            }
            Some((host, _)) if host.contains(':') && !host.starts_with('[') => {
                "an IPv6 address needs brackets, as in '[2001:db8::1]:7946'"
            }
            Some(_) => continue,
        };
        return Err(invalid("join", target.clone(), from, reason, VALID));
    }
    Ok(targets)
}

pub(super) fn token(value: Sourced<String>, file: Sourced<String>) -> Parsed<Option<Token>> {
    const VALID: &str = "the token that `shoal token` prints on any member, on one line";
    fn rank(source: &Source) -> u8 {
        match source {
            Source::Flag(_) => 3,
            Source::Env(_) => 2,
            Source::File(_) => 1,
            Source::Default => 0,
        }
    }
    let (text, from) = match (value, file) {
        (None, None) => return Ok(None),
        (Some((_, a)), Some((_, b))) if rank(&a) == rank(&b) => {
            return Err(SettingsError::TwoTokens(a));
        }
        (Some(token), None) => token,
        (Some(token), Some(file)) if rank(&token.1) > rank(&file.1) => token,
        (_, Some((path, from))) => {
            match shoal_files::read_text(Path::new(&path), MAX_TOKEN_BYTES) {
                Ok(token) => (token, from),
                Err(reason) => {
                    let (reason, valid) = (reason.to_string(), "a file with the token");
                    return Err(invalid("token_file", path, from, reason, valid));
                }
            }
        }
    };
    let text = text.trim();
    // Never show the value: it is, or was meant to be, a secret.
    if text.is_empty() {
        return Err(invalid("token", "(hidden)", from, "it is empty", VALID));
    }
    if text.len() as u64 > MAX_TOKEN_BYTES || text.contains(char::is_whitespace) {
        return Err(invalid(
            "token",
            "(hidden)",
            from,
            "it contains whitespace or is too long",
            VALID,
        ));
    }
    Ok(Some(Token(text.to_owned())))
}

pub(super) fn dir(setting: &'static str, value: Sourced<String>) -> Parsed<PathBuf> {
    let (text, from) = or_default(value, DEFAULT_DATA_DIR);
    let path = PathBuf::from(&text);
    if path.is_absolute() && !text.contains('\0') {
        return Ok(path);
    }
    let reason = "a relative path would depend on the working directory";
    Err(invalid(setting, text, from, reason, "an absolute path, such as '/var/lib/shoal'"))
}

pub(super) fn unix_socket(
    setting: &'static str,
    value: Sourced<String>,
    default: &str,
) -> Parsed<PathBuf> {
    const VALID: &str = "a Unix socket, such as 'unix:///run/shoal/docker.sock'";
    let (text, from) = or_default(value, default);
    let path = match text.split_once("://") {
        Some(("unix", path)) => path,
        Some((scheme, _)) => {
            let reason = format!("{scheme}:// is not supported for this setting");
            return Err(invalid(setting, text.clone(), from, reason, VALID));
        }
        None => text.as_str(),
    };
    if !path.starts_with('/') || path.ends_with('/') {
        return Err(invalid(setting, text.clone(), from, "its path is not absolute", VALID));
    }
    if path.len() > MAX_SOCKET_PATH_BYTES {
        let reason = format!("the kernel limits socket paths to {MAX_SOCKET_PATH_BYTES} bytes");
        return Err(invalid(setting, text.clone(), from, reason, VALID));
    }
    Ok(PathBuf::from(path))
}

pub(super) fn runtime(value: Sourced<String>) -> Parsed<RuntimeKind> {
    let (text, from) = or_default(value, "docker");
    match text.trim().to_ascii_lowercase().as_str() {
        "docker" => Ok(RuntimeKind::Docker),
        "process" => Ok(RuntimeKind::Process),
        _ => Err(invalid("runtime", text, from, "there is no such runtime", "docker, process")),
    }
}

pub(super) fn profile(value: Sourced<String>) -> Parsed<Profile> {
    let (text, from) = or_default(value, "lan");
    match text.trim().to_ascii_lowercase().as_str() {
        "local" => Ok(Profile::Local),
        "lan" => Ok(Profile::Lan),
        "wan" => Ok(Profile::Wan),
        _ => Err(invalid("profile", text, from, "there is no such profile", "local, lan, wan")),
    }
}

pub(super) fn zone(value: Sourced<String>) -> Parsed<String> {
    let Some((zone, from)) = value else { return Ok(String::new()) };
    let fits = zone.len() <= MAX_LABEL_BYTES && !zone.contains(char::is_control);
    if fits {
        Ok(zone)
    } else {
        Err(invalid(
            "zone",
            zone,
            from,
            "it is too long or not printable",
            "up to 256 bytes of text",
        ))
    }
}

pub(super) fn labels(value: Sourced<Vec<String>>) -> Parsed<BTreeMap<String, String>> {
    const VALID: &str = "up to 64 key=value pairs, each part up to 256 bytes";
    let Some((pairs, from)) = value else { return Ok(BTreeMap::new()) };
    let mut labels = BTreeMap::new();
    for pair in pairs {
        // Docker's own `--label key` means an empty value.
        let (key, text) = pair.split_once('=').unwrap_or((&pair, ""));
        let reason = if key.is_empty() || key.contains(char::is_whitespace) {
            "its key is empty or contains whitespace"
        } else if key.len() > MAX_LABEL_BYTES || text.len() > MAX_LABEL_BYTES {
            "it is too long"
        } else if labels.insert(key.to_owned(), text.to_owned()).is_some() {
            "its key is a duplicate"
        } else if labels.len() > MAX_LABELS {
            "there are too many labels"
        } else {
            continue;
        };
        return Err(invalid("labels", pair, from, reason, VALID));
    }
    Ok(labels)
}

/// Parses a number of cores, with at most three decimals, into millicores.
pub(super) fn cores(value: Sourced<String>) -> Parsed<u64> {
    const VALID: &str = "a number of cores, such as '0.5' or '2'";
    let Some((text, from)) = value else { return Ok(0) };
    let decimals = text.split_once('.').map_or(0, |(_, fraction)| fraction.len());
    match scale_decimal(&text, 1_000) {
        Some(milli) if decimals <= 3 => Ok(milli),
        _ => Err(invalid("reserve_cpu", text, from, "it is not a number of cores", VALID)),
    }
}

/// Parses a size in bytes with an optional unit. Units are powers of 1024, as in Docker's own flags.
pub(super) fn bytes(value: Sourced<String>) -> Parsed<u64> {
    const VALID: &str = "a size such as '536870912', '512M' or '2GiB'";
    let Some((text, from)) = value else { return Ok(0) };
    parse_size(&text)
        .ok_or_else(|| invalid("reserve_memory", text, from, "it is not a size", VALID))
}

pub(super) fn boolean(
    setting: &'static str,
    value: Sourced<String>,
    default: bool,
) -> Parsed<bool> {
    let Some((text, from)) = value else { return Ok(default) };
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "on" | "yes" | "1" => Ok(true),
        "false" | "off" | "no" | "0" => Ok(false),
        _ => Err(invalid(setting, text, from, "it is not a boolean", "true, false, on, off")),
    }
}

/// Validates the log levels. The part before a '=' is a module name and is not checked.
pub(super) fn log(value: Sourced<String>) -> Parsed<String> {
    const VALID: &str =
        "error, warn, info, debug, trace or off, or directives such as 'info,gossip=debug'";
    let (text, from) = or_default(value, "info");
    let is_level = |level: &str| {
        let level = level.to_ascii_lowercase();
        matches!(level.as_str(), "error" | "warn" | "info" | "debug" | "trace" | "off")
    };
    let valid = text.split(',').all(|directive| {
        let directive = directive.trim();
        is_level(directive.rsplit_once('=').map_or(directive, |(_, level)| level))
    });
    if valid {
        Ok(text)
    } else {
        Err(invalid("log", text, from, "it contains an unknown log level", VALID))
    }
}
