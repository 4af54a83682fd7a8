//! Chooses the file from which a host is installed or upgraded, and compares versions.

use std::path::{Path, PathBuf};

use super::probe::Installation;
use crate::exit::{Failure, Outcome};

const MAX_CHECKSUMS_BYTES: u64 = 1 << 20;

const OWN_BINARY: &str = "/proc/self/exe";

/// Returns the value of `--from`, or else this binary if it can run a node.
pub(super) fn choose_source(from: Option<&Path>) -> Result<&Path, String> {
    match from {
        Some(path) => Ok(path),
        None if cfg!(feature = "node") => Ok(Path::new(OWN_BINARY)),
        None => Err("this build is only a client, so it cannot copy itself to a server. Put SHA256SUMS and the Linux files of a release into a directory, and pass --from DIRECTORY".to_owned()),
    }
}

/// Fails if the value of `--from` does not exist.
pub(super) fn check_source(from: Option<&Path>) -> Outcome {
    match from {
        Some(path) if !path.exists() => {
            Err(Failure::usage(format!("--from {}: no such file or directory", path.display())))
        }
        _ => Ok(()),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ArtifactKind {
    Binary,
    Archive,
    Package,
}

impl ArtifactKind {
    /// The name in `upgrade.sh`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Binary => "binary",
            Self::Archive => "archive",
            Self::Package => "package",
        }
    }
}

#[derive(Debug)]
pub(super) struct Artifact {
    pub(super) path: PathBuf,
    pub(super) kind: ArtifactKind,
    pub(super) sha256: Option<String>,
}

impl Artifact {
    /// `source` is a single file, or a directory that `packaging/build-release` has written.
    pub(super) fn select(source: &Path, host: &Installation) -> Result<Self, String> {
        let (path, sha256) = if source.is_dir() {
            let list = source.join("SHA256SUMS");
            let checksums = shoal_files::read_text(&list, MAX_CHECKSUMS_BYTES)
                .map_err(|error| format!("cannot read {}: {error}", list.display()))?;
            let (sha256, name) = find_entry(&checksums, host)?;
            (source.join(name), Some(sha256.to_owned()))
        } else {
            (source.to_owned(), None)
        };
        let kind = match path.extension().and_then(|extension| extension.to_str()) {
            Some("deb") => ArtifactKind::Package,
            Some("gz") => ArtifactKind::Archive,
            _ => ArtifactKind::Binary,
        };
        if host.is_packaged && kind != ArtifactKind::Package {
            return Err(
                "it has the Debian package: pass --from with a package or a release directory"
                    .into(),
            );
        }
        Ok(Self { path, kind, sha256 })
    }
}

/// Returns the checksum and the name of the host's file.
fn find_entry<'a>(checksums: &'a str, host: &Installation) -> Result<(&'a str, &'a str), String> {
    let architecture = match host.machine.as_str() {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let ending = format!("{architecture}.{}", if host.is_packaged { "deb" } else { "tar.gz" });
    let lines = checksums.lines().map(str::trim).filter(|line| line.ends_with(&ending));
    match Vec::from_iter(lines.filter_map(|line| line.split_once(' ')))[..] {
        [(sha256, name)] => Ok((sha256, name.trim_start_matches([' ', '*']))),
        [] => Err(format!("SHA256SUMS lists no file that ends with {ending}")),
        _ => Err("SHA256SUMS lists several versions: give each release its own directory".into()),
    }
}

/// A version number and its protocol, which tells apart the builds between two releases.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    numbers: Vec<u32>,
    pub(super) protocol: Option<u16>,
}

impl Version {
    /// Parses the output of `shoal --version`.
    pub(super) fn parse(output: &str) -> Result<Self, String> {
        let Some(rest) = output.strip_prefix("shoal ") else {
            return Err(format!("the binary is not shoal: its version is {output:?}"));
        };
        let numbers = rest.split(['.', ' ', '-']).map_while(|part| part.parse().ok()).collect();
        let protocol = rest.split_once("protocol ");
        let protocol = protocol.and_then(|(_, number)| number.trim_end_matches(')').parse().ok());
        Ok(Self { numbers, protocol })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_follows_the_architecture_and_the_kind_of_installation() {
        let list = "a  shoal-1-linux-amd64.tar.gz\r\nb *shoal-1-linux-arm64.tar.gz\nc  shoal_1_arm64.deb\nd  shoal-client-1-arm64-macos.tar.gz\n";
        let host = |machine: &str, is_packaged| Installation {
            machine: machine.to_owned(),
            is_packaged,
            ..Installation::default()
        };
        let packaged = host("aarch64", true);
        assert_eq!(
            find_entry(list, &host("x86_64", false)),
            Ok(("a", "shoal-1-linux-amd64.tar.gz"))
        );
        assert_eq!(
            find_entry(list, &host("aarch64", false)),
            Ok(("b", "shoal-1-linux-arm64.tar.gz"))
        );
        assert_eq!(find_entry(list, &packaged), Ok(("c", "shoal_1_arm64.deb")));
        assert!(find_entry(list, &host("x86_64", true)).unwrap_err().contains("amd64.deb"));
        assert!(find_entry(&list.repeat(2), &packaged).unwrap_err().contains("several"));
        assert!(Artifact::select(Path::new("shoal"), &packaged).unwrap_err().contains("Debian"));
    }

    #[test]
    fn versions_are_ordered_by_number_and_then_by_protocol() {
        let ascending = [
            "0.1.0",
            "0.4.0 (commit f, protocol 9)",
            "0.4.0 (commit 1, protocol 17)",
            "0.10.0-rc.1",
        ];
        let versions = ascending.map(|text| Version::parse(&format!("shoal {text}")).unwrap());
        assert!(versions.is_sorted_by(|older, newer| older < newer), "{versions:?}");
        assert!(Version::parse("true (GNU coreutils) 9.1").is_err());
    }
}
