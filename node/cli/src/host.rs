//! Resolves the address of the node that the CLI connects to.

use std::path::PathBuf;

use crate::client::Client;
use crate::exit::Failure;
use crate::remote::{Context, Remote, TlsFiles};

pub(crate) const DEFAULT_HOST: &str = "unix:///run/shoal/docker.sock";

/// Returns a client for a context, for a `tcp://` address with the files in DOCKER_CERT_PATH, or else for a socket.
pub(crate) fn client(flag: Option<&str>, context: Option<&str>) -> Result<Client, Failure> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let flag = flag.filter(|host| !host.is_empty());
    let remote = |address: &str, files| {
        Remote::new(address, &files, variable("SHOAL_API_TOKEN")).map(Client::Remote)
    };
    let is_tcp = |host: &&str| host.starts_with("tcp://");
    if let Some(name) = context.filter(|name| !name.is_empty()) {
        if flag.is_some_and(|host| !is_tcp(&host)) {
            return Err(Failure::usage(
                "both a context and a socket are given: leave out --context or --host",
            ));
        }
        let context = Context::load(name)?;
        return remote(flag.unwrap_or(&context.address), context.files);
    }
    let docker_host = variable("DOCKER_HOST");
    match (flag.or(docker_host.as_deref()).filter(is_tcp), variable("DOCKER_CERT_PATH")) {
        (Some(address), Some(dir)) => remote(address, TlsFiles::read(dir.as_ref())?),
        _ => socket(flag, docker_host.as_deref()).map(Client::new),
    }
}

/// Returns the socket path from `--host` (or SHOAL_HOST, which clap reads), then DOCKER_HOST, then the default.
///
/// # Errors
/// A usage failure when the address is not a Unix socket.
pub(crate) fn socket(flag: Option<&str>, docker_host: Option<&str>) -> Result<PathBuf, Failure> {
    let non_empty = |text: &&str| !text.is_empty();
    let (host, from) = flag
        .filter(non_empty)
        .map(|host| (host, "--host or SHOAL_HOST"))
        .or(docker_host.filter(non_empty).map(|host| (host, "DOCKER_HOST")))
        .unwrap_or((DEFAULT_HOST, "the default"));
    let path = match host.split_once("://") {
        Some(("unix", path)) => path,
        None if host.starts_with('/') => host,
        _ => {
            return Err(Failure::usage(format!(
                "cannot use the address '{host}' (from {from}): use the form unix:///path, or tcp://HOST:PORT together with --context or DOCKER_CERT_PATH"
            )));
        }
    };
    if path.is_empty() {
        return Err(Failure::usage(format!(
            "the address '{host}' (from {from}) has no socket path"
        )));
    }
    Ok(PathBuf::from(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_takes_precedence_over_environment() {
        let path = |flag, docker| socket(flag, docker).map(|p| p.display().to_string());
        assert_eq!(path(Some("unix:///a"), Some("unix:///b")), Ok("/a".to_owned()));
        assert_eq!(path(None, Some("unix:///b")), Ok("/b".to_owned()));
        assert_eq!(path(Some(""), Some("")), Ok("/run/shoal/docker.sock".to_owned()));
        assert_eq!(path(Some("/x.sock"), None), Ok("/x.sock".to_owned()));
        assert!(path(Some("tcp://1.2.3.4:2375"), None).is_err());
        assert!(path(Some("unix://"), None).is_err());
    }
}
