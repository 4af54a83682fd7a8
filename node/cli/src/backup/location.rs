//! The flags and files that describe where a repository is, and how it is accessed.

use std::path::{Path, PathBuf};

use clap::Args;
use shoal_backups::{Location, RestLocation, ResticBackend, ResticLocation, S3Location, S3Update};
use shoal_secrets::secret_key::SecretKey;

use crate::exit::Failure;
use crate::secret_input;

#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct S3Flags {
    /// URL of the S3 server without the bucket, such as `https://s3.us-east-1.amazonaws.com`
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Region of the bucket; without one, requests name us-east-1
    #[arg(long)]
    region: Option<String>,
    /// File with the lines AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=..., or for restic's REST server RESTIC_REST_USERNAME=... and RESTIC_REST_PASSWORD=...; `-` is standard input
    #[arg(long, value_name = "FILE")]
    credentials_file: Option<PathBuf>,
    /// Trust the certificates in this PEM file for the server, instead of the host's
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

impl S3Flags {
    pub(crate) fn location(&self, text: &str) -> Result<Location, Failure> {
        let Some(text) = text.strip_prefix("restic:") else { return self.plain_location(text) };
        let backend = if let Some(url) = text.strip_prefix("rest:") {
            let update = self.to_update()?.unwrap_or_default();
            if update.endpoint.is_some() || update.region.is_some() {
                return Err(Failure::usage("a REST server takes neither --endpoint nor --region"));
            }
            let login = update.access_key.zip(update.secret_key);
            ResticBackend::Rest(RestLocation { url: url.to_owned(), login, ca: update.ca })
        } else if let Some(address) = text.strip_prefix("sftp:") {
            if *self != Self::default() {
                return Err(Failure::usage("SFTP takes no S3 options: it uses the keys of ssh"));
            }
            ResticBackend::Sftp(address.to_owned())
        } else {
            match self.plain_location(text)? {
                Location::Directory(path) => ResticBackend::Directory(path),
                Location::S3(s3) => ResticBackend::S3(s3),
                Location::Restic(restic) => restic.backend,
            }
        };
        Ok(Location::Restic(ResticLocation { backend, append_only: false }))
    }

    fn plain_location(&self, text: &str) -> Result<Location, Failure> {
        let Some(path) = text.strip_prefix("s3://") else {
            if !text.starts_with('/') {
                return Err(Failure::usage(
                    "a location is s3://BUCKET/PREFIX, or the absolute path of a directory. For a restic repository, put restic: before one of these, rest:URL or sftp:USER@HOST:/PATH. The server of a bucket is given with --endpoint",
                ));
            }
            if *self != Self::default() {
                return Err(Failure::usage(format!(
                    "{text} is a directory, so it takes no S3 options"
                )));
            }
            return Ok(Location::Directory(text.into()));
        };
        let (Some(endpoint), Some(file)) = (&self.endpoint, &self.credentials_file) else {
            return Err(Failure::usage("an S3 location needs --endpoint and --credentials-file"));
        };
        let (access_key, secret_key) = read_credentials(file)?;
        let ca = self.ca_file.as_ref().map(|file| secret_input::read(file, "CA")).transpose()?;
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        Ok(Location::S3(S3Location {
            endpoint: endpoint.clone(),
            region: self.region.as_deref().unwrap_or("us-east-1").to_owned(),
            bucket: bucket.to_owned(),
            prefix: prefix.trim_end_matches('/').to_owned(),
            access_key,
            secret_key,
            ca: ca.as_deref().cloned(),
        }))
    }

    /// Returns `None` if no flag was given.
    pub(crate) fn to_update(&self) -> Result<Option<S3Update>, Failure> {
        if *self == Self::default() {
            return Ok(None);
        }
        let credentials = self.credentials_file.as_deref().map(read_credentials).transpose()?;
        let (access_key, secret_key) = credentials.unzip();
        let ca = self.ca_file.as_ref().map(|file| secret_input::read(file, "CA")).transpose()?;
        let (endpoint, region) = (self.endpoint.clone(), self.region.clone());
        Ok(Some(S3Update { endpoint, region, access_key, secret_key, ca: ca.as_deref().cloned() }))
    }
}

fn read_credentials(file: &Path) -> Result<(String, String), Failure> {
    parse_credentials(&secret_input::read(file, "S3 credentials")?)
        .map_err(|reason| Failure::usage(format!("cannot use {}: {reason}", file.display())))
}

pub(crate) fn read_key(file: &Path) -> Result<SecretKey, Failure> {
    SecretKey::parse(&secret_input::read(file, "backup's key")?).map_err(Failure::usage)
}

/// Reads an environment file, or an AWS credentials file with one profile.
fn parse_credentials(text: &str) -> Result<(String, String), String> {
    let values = |wanted: &str| -> Vec<String> {
        text.lines()
            .filter_map(|line| line.trim().trim_start_matches("export ").split_once('='))
            .filter(|(name, _)| name.trim().eq_ignore_ascii_case(wanted))
            .map(|(_, value)| value.trim().trim_matches(['"', '\'']).to_owned())
            .collect()
    };
    if !values("AWS_SESSION_TOKEN").is_empty() {
        return Err("temporary credentials are not supported: create an access key".to_owned());
    }
    let single = |name: &str| match &values(name)[..] {
        [value] => Ok(value.clone()),
        _ => Err(format!("it must have exactly one line {name}=...")),
    };
    if !values("RESTIC_REST_USERNAME").is_empty() && values("AWS_ACCESS_KEY_ID").is_empty() {
        return Ok((single("RESTIC_REST_USERNAME")?, single("RESTIC_REST_PASSWORD")?));
    }
    Ok((single("AWS_ACCESS_KEY_ID")?, single("AWS_SECRET_ACCESS_KEY")?))
}
