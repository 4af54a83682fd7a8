//! Chooses the node that the CLI connects to, and remembers an ssh address on a machine that runs none.
//!
//! Only the first address is remembered implicitly. One command for another cluster must not redirect the following ones.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use clap::Args;
use nix::unistd::{User, geteuid};
use shoal_settings::DEFAULT_DATA_DIR;

use crate::client::{Client, Dialer, Roster, Search, Start};
use crate::contexts;
use crate::exit::{Failure, Outcome};
use crate::output::note;
use crate::remote::{Context, TlsFiles, configure_tls, create_parent};
use crate::rosters::{self, RosterFile};
use crate::tunnel::DEFAULT_SOCKET;

pub(crate) const DEFAULT_HOST: &str = "unix:///run/shoal/docker.sock";
const MAX_ADDRESS_BYTES: u64 = 4_096;

/// When a command may use another member than the one at its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failover {
    /// It is about that host.
    Never,
    /// Once it has begun, it depends on its node, restarts it, or has streams that cannot move.
    AtStart,
    /// All its state is in the cluster's records.
    Always,
}

/// The flags that name a node.
#[derive(Args, Clone, Debug)]
pub(crate) struct Selection {
    /// API of the node, as ssh://[USER@]HOST[:PORT], unix:///path or tcp://HOST:PORT
    #[arg(long, short = 'H', global = true, env = "SHOAL_HOST", value_name = "ADDRESS")]
    host: Option<String>,
    /// Use the cluster of this docker context, as listed by `shoal cluster ls`
    #[arg(long, global = true, env = "SHOAL_CONTEXT", value_name = "NAME")]
    context: Option<String>,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

impl Selection {
    pub(crate) fn host(&self) -> Option<&str> {
        self.host.as_deref().filter(|host| !host.is_empty())
    }

    pub(crate) fn context(&self) -> Option<&str> {
        self.context.as_deref().filter(|name| !name.is_empty())
    }

    /// Whether a flag or a variable has an address.
    pub(crate) fn has_address(&self) -> bool {
        self.host().is_some() || variable("DOCKER_HOST").is_some()
    }

    /// The context that is named, or else the selected one if nothing takes precedence over it.
    pub(crate) fn find_context(&self) -> Result<Option<String>, Failure> {
        match self.context() {
            Some(name) => Ok(Some(name.to_owned())),
            None if self.has_address() || has_local_node() => Ok(None),
            None => contexts::read_selected(),
        }
    }

    /// Like [`Self::find_context`], except that a selected context counts only if it has a key.
    pub(crate) fn find_tls_context(&self) -> Result<Option<String>, Failure> {
        match self.find_context()? {
            Some(name) if self.context().is_none() && Context::load(&name).is_err() => Ok(None),
            found => Ok(found),
        }
    }

    /// Whether no cluster is named or remembered.
    pub(crate) fn is_default(&self) -> bool {
        self.find_context().is_ok_and(|context| context.is_none())
            && self.address().is_ok_and(|address| address.is_none())
    }

    fn address(&self) -> Result<Option<String>, Failure> {
        match self.host().map(str::to_owned).or_else(|| variable("DOCKER_HOST")) {
            None if !has_local_node() => read_remembered(),
            named => Ok(named),
        }
    }

    /// Whether the address is an argument of this command, and does not come from the environment.
    fn is_typed(&self) -> bool {
        self.host().is_some() && self.host() != variable("SHOAL_HOST").as_deref()
    }

    /// Returns a client for a context, an `ssh://` address, a `tcp://` address with the files in DOCKER_CERT_PATH, or a socket.
    pub(crate) async fn connect(&self, failover: Failover) -> Result<Client, Failure> {
        Box::pin(self.connect_with(&["ssh".to_owned()], failover)).await
    }

    /// Like [`Self::connect`], with another ssh program or options.
    pub(crate) async fn connect_with(
        &self,
        ssh: &[String],
        failover: Failover,
    ) -> Result<Client, Failure> {
        let Some(dialer) = self.find_dialer(ssh)? else {
            if self.is_default() && io::stderr().is_terminal() {
                warn_of_hidden_cluster();
            }
            return socket(self.host(), variable("DOCKER_HOST").as_deref()).map(Client::new);
        };
        let address = dialer.address();
        let (start, file) = self.find_roster(&address)?;
        let (client, roster) = if failover == Failover::Never && start != Start::Anywhere {
            (dialer.connect()?, Roster::unknown(&address))
        } else {
            let start = if failover == Failover::Never { Start::OnMember } else { start };
            let (roster, destinations) = (file.read(&address), rosters::read_destinations());
            let search = Search { dialer, roster, destinations, report: |text| note(text) };
            let (client, roster) =
                Box::pin(search.connect(start, failover == Failover::Always)).await?;
            file.write(&roster);
            (client, roster)
        };
        if self.is_typed() && address.starts_with("ssh://") && remember(&address) {
            RosterFile::for_remembered_address().write(&roster);
        }
        Ok(client)
    }

    /// Stores the members of the selected cluster, after a command has changed them or has restored the cluster.
    pub(crate) async fn refresh_roster(&self, client: &Client) -> Outcome {
        if let Some(address) = self.find_dialer(&[])?.as_ref().map(Dialer::address) {
            let (_, file) = self.find_roster(&address)?;
            file.refresh(client, &address).await;
        }
        Ok(())
    }

    /// Returns `None` for a socket on this machine.
    fn find_dialer(&self, ssh: &[String]) -> Result<Option<Dialer>, Failure> {
        let over_tls = |address: &str, files: &TlsFiles| {
            configure_tls(address, files, variable("SHOAL_API_TOKEN")).map(Dialer::Tls).map(Some)
        };
        let over_ssh =
            |address: &str| Dialer::Ssh { ssh: ssh.to_vec(), address: address.to_owned() };
        if let Some(name) = self.find_context()? {
            if self.host().is_some_and(|host| !host.starts_with("tcp://")) {
                return Err(Failure::usage(
                    "both a context and a socket are given: leave out --context or --host",
                ));
            }
            if self.host().is_none()
                && let Some(destination) = contexts::read_address(&name)?.strip_prefix("ssh://")
            {
                return Ok(Some(over_ssh(destination)));
            }
            let context = Context::load(&name)?;
            return over_tls(self.host().unwrap_or(&context.address), &context.files);
        }
        let address = self.address()?.unwrap_or_default();
        match (address.split_once("://"), variable("DOCKER_CERT_PATH")) {
            (Some(("ssh", destination)), _) => Ok(Some(over_ssh(destination))),
            (Some(("tcp", _)), Some(dir)) => over_tls(&address, &TlsFiles::read(dir.as_ref())?),
            _ => Ok(None),
        }
    }

    /// An address in an argument names a host. One in a variable names whichever cluster is there. A context or the remembered
    /// address names the cluster that was there when it was stored.
    fn find_roster(&self, address: &str) -> Result<(Start, RosterFile), Failure> {
        Ok(match (self.host(), self.find_context()?) {
            _ if self.is_typed() => (Start::Exactly, RosterFile::NONE),
            (None, Some(name)) => (Start::Anywhere, RosterFile::for_context(&name)?),
            (None, None) if !self.has_address() => {
                (Start::Anywhere, RosterFile::for_remembered_address())
            }
            _ => (Start::Preferably, RosterFile::for_address(address)),
        })
    }
}

/// A node that is stopped counts, so that its commands fail instead of reaching another cluster.
pub(crate) fn has_local_node() -> bool {
    Path::new(DEFAULT_SOCKET).exists() || Path::new(DEFAULT_DATA_DIR).exists()
}

/// For a command that would change the default cluster.
pub(crate) fn refuse_beside_local_node() -> Outcome {
    if has_local_node() {
        return Err(Failure::usage(format!(
            "this machine has its own node, which stays the default: use --host, --context or their variables. If you started that node by mistake, stop it and remove {DEFAULT_DATA_DIR}"
        )));
    }
    Ok(())
}

fn remembered_path() -> Option<PathBuf> {
    config_path("host")
}

/// The path of a file in the user's directory for shoal.
pub(crate) fn config_path(name: &str) -> Option<PathBuf> {
    let home = || Some(Path::new(&variable("HOME")?).join(".config"));
    Some(variable("XDG_CONFIG_HOME").map(PathBuf::from).or_else(home)?.join("shoal").join(name))
}

/// Whether a node with these paths takes the place of the remembered cluster. Only root can create them.
#[cfg_attr(not(feature = "node"), allow(dead_code, reason = "only a node uses it"))]
pub(crate) fn hides_remembered(data_dir: &Path, socket: &Path) -> bool {
    geteuid().is_root()
        && (data_dir == Path::new(DEFAULT_DATA_DIR) || socket == Path::new(DEFAULT_SOCKET))
}

/// Says that this machine's node is used instead of the remembered cluster, if there is one.
pub(crate) fn warn_of_hidden_cluster() {
    // Under sudo, HOME is root's.
    let invoker = variable("SUDO_USER").and_then(|name| User::from_name(&name).ok()?);
    let paths = remembered_path()
        .into_iter()
        .chain(invoker.map(|user| user.dir.join(".config/shoal/host")));
    paths.filter_map(|path| describe_hidden_cluster(&path)).take(1).for_each(note);
}

fn describe_hidden_cluster(path: &Path) -> Option<String> {
    let address = read_address(path).ok()??;
    Some(format!(
        "warning: commands without --host use this machine's node, not the remembered cluster {address}. To return to that, stop the node and move {DEFAULT_DATA_DIR} aside. To forget it, delete {}",
        path.display()
    ))
}

pub(crate) fn read_remembered() -> Result<Option<String>, Failure> {
    remembered_path().map_or(Ok(None), |path| read_address(&path))
}

fn read_address(path: &Path) -> Result<Option<String>, Failure> {
    if !path.exists() {
        return Ok(None);
    }
    let reason = match shoal_files::read_text(path, MAX_ADDRESS_BYTES) {
        Ok(text) if text.trim().starts_with("ssh://") => return Ok(Some(text.trim().to_owned())),
        Ok(_) => "it has no ssh:// address".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::usage(format!(
        "cannot use {}: {reason}. Replace it with `shoal login ssh://USER@HOST`",
        path.display()
    )))
}

/// Makes an `ssh://` address the default, unless this machine already has one. Returns whether it has done so.
pub(crate) fn remember(address: &str) -> bool {
    if has_local_node() || contexts::read_selected() != Ok(None) {
        return false;
    }
    match read_remembered() {
        Ok(None) => match set_default(address) {
            Ok(()) => {
                note(describe_new_default(address));
                return true;
            }
            Err(failure) => note(format!("warning: {failure}")),
        },
        Ok(Some(default)) if default != address && io::stderr().is_terminal() => note(format!(
            "Commands without --host still use {default}. To change that, run `shoal login {address}`."
        )),
        _ => {}
    }
    false
}

/// Says that an address was remembered, and whether a variable takes precedence over it.
pub(crate) fn describe_new_default(address: &str) -> String {
    let mut variables = ["SHOAL_CONTEXT", "SHOAL_HOST", "DOCKER_HOST"].into_iter();
    match variables.find_map(|name| Some((name, variable(name)?))) {
        Some((name, value)) if value != address => format!(
            "Remembered {address}, but {name} takes precedence: commands without --host use {value} until you unset it."
        ),
        _ => format!("Commands without --host now use {address}."),
    }
}

/// Names the variable that has chosen an unreachable address, because the user may have forgotten it.
pub(crate) fn describe_source(message: &str) -> Option<String> {
    let mut variables = ["SHOAL_HOST", "DOCKER_HOST"].into_iter();
    let (name, address) = variables.find_map(|name| Some((name, variable(name)?)))?;
    message.contains(&address).then(|| format!("That address comes from {name}"))
}

/// Replaces the remembered address.
pub(crate) fn set_default(address: &str) -> Outcome {
    let path = remembered_path()
        .ok_or_else(|| Failure::failed("cannot remember the cluster: HOME is not set"))?;
    create_parent(&path)
        .and_then(|()| shoal_files::write_atomic(&path, format!("{address}\n").as_bytes()))
        .map_err(|error| {
            Failure::failed(format!("cannot remember the cluster in {}: {error}", path.display()))
        })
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
                "cannot use the address '{host}' (from {from}): use the form ssh://USER@HOST or unix:///path, or tcp://HOST:PORT together with --context or DOCKER_CERT_PATH"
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
    fn a_hidden_cluster_is_named_with_the_way_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("host");
        assert_eq!(describe_hidden_cluster(&path), None);
        std::fs::write(&path, "ssh://root@host-a\n").unwrap();
        let warning = describe_hidden_cluster(&path).unwrap();
        assert!(
            warning.contains("ssh://root@host-a. To return") && warning.contains(DEFAULT_DATA_DIR)
        );
        assert!(!hides_remembered(dir.path(), &dir.path().join("api.sock")));
    }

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
