//! The sources of settings, in order of precedence: flags, environment, file, defaults.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Deserializer};

use super::{DEFAULT_CONFIG, SettingsError};

/// Maximum size of a configuration file.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// Defines [`PartialSettings`] from one list of the single-valued settings, so that all of them are read in the same
/// way from every layer. `NAME or "OLD"` also accepts a setting's released name.
macro_rules! partial_settings {
    ($($name:ident $(or $released:literal)?),* $(,)?) => {
        /// One layer of settings as text, from the command line, the environment or the TOML file. Unknown keys are
        /// rejected, so that a typo cannot go unnoticed.
        #[derive(Clone, Default, PartialEq, Eq, Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct PartialSettings {
            $(
                #[serde(deserialize_with = "scalar_text" $(, alias = $released)?)]
                pub $name: Option<String>,
            )*
            #[serde(deserialize_with = "one_or_more")]
            pub join: Option<Vec<String>>,
            /// `key=value` on the command line and in the environment; in the file also a table.
            #[serde(deserialize_with = "labels")]
            pub labels: Option<Vec<String>>,
        }

        pub(super) const SCALARS: &[&str] = &[$(stringify!($name)),*];
        const RELEASED_NAMES: &[(&str, &str)] = &[$($((stringify!($name), $released),)?)*];

        impl PartialSettings {
            fn scalar(&self, name: &str) -> Option<&String> {
                match name {
                    $(stringify!($name) => self.$name.as_ref(),)*
                    _ => None,
                }
            }

            fn from_env(env: impl Fn(&str) -> Option<String>) -> Self {
                let get = |name: &str| env(&env_name(name)).filter(|value| !value.is_empty());
                let list = |name: &str| get(name).map(|text| split_list(&text));
                Self {
                    $($name: get(stringify!($name))$(.or_else(|| get($released)))?,)*
                    join: list("join"),
                    labels: list("labels"),
                }
            }
        }
    };
}

partial_settings! {
    name, listen, advertise, token, token_file, data_dir, api, runtime, docker, zone, profile,
    reserve_cpu, reserve_memory, rebalance, allow_privileged, offer_api,
    api_read, api_tls, api_name, unlock_key_file,
    image_rate, backup_images, volume_rate, protect_volumes, conflict_expiry,
    metrics, http, https, http_idle, certificates, acme, acme_agree, acme_mail, acme_ca,
    hosts, hosts_hook, hosts_like, hosts_scale_down_delay or "hosts_calm", hosts_dry_run, log,
}

impl fmt::Debug for PartialSettings {
    // Implemented manually, because the token must not be printed.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("PartialSettings");
        for name in SCALARS.iter().filter(|name| **name != "token") {
            out.field(name, &self.scalar(name));
        }
        out.field("token", &self.token.as_ref().map(|_| "hidden"));
        out.field("join", &self.join).field("labels", &self.labels).finish()
    }
}

fn split_list(text: &str) -> Vec<String> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

fn env_name(setting: &str) -> String {
    format!("SHOAL_{}", setting.to_ascii_uppercase())
}

/// The source of a value, for error messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    Flag(String),
    Env(String),
    File(PathBuf),
    Default,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag(flag) => write!(f, "the flag {flag}"),
            Self::Env(name) => write!(f, "the environment variable {name}"),
            Self::File(path) => write!(f, "the file {}", path.display()),
            Self::Default => f.write_str("the default"),
        }
    }
}

/// A parsed configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingsFile {
    path: PathBuf,
    settings: PartialSettings,
}

impl SettingsFile {
    /// Reads the file named by `--config` (or `SHOAL_CONFIG`), which must exist, or else the default file if it exists.
    ///
    /// # Errors
    /// [`SettingsError::FileUnreadable`] and [`SettingsError::FileInvalid`], with line and column.
    pub fn find(
        flag: Option<&Path>,
        env: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>, SettingsError> {
        let named = flag.map(Path::to_owned).or_else(|| env("SHOAL_CONFIG").map(PathBuf::from));
        match named {
            Some(path) => Self::read(&path).map(Some),
            None if Path::new(DEFAULT_CONFIG).exists() => {
                Self::read(Path::new(DEFAULT_CONFIG)).map(Some)
            }
            None => Ok(None),
        }
    }

    fn read(path: &Path) -> Result<Self, SettingsError> {
        let text = shoal_files::read_text(path, MAX_FILE_BYTES).map_err(|error| {
            SettingsError::FileUnreadable { path: path.to_owned(), reason: error.to_string() }
        })?;
        Self::parse(path, &text)
    }

    /// # Errors
    /// [`SettingsError::FileInvalid`], with line and column.
    pub fn parse(path: &Path, text: &str) -> Result<Self, SettingsError> {
        let settings =
            toml::from_str(text).map_err(|error: toml::de::Error| SettingsError::FileInvalid {
                path: path.to_owned(),
                reason: shoal_files::with_hidden_char_hint(
                    &error.to_string(),
                    text,
                    error.span().map(|at| at.start),
                ),
            })?;
        Ok(Self { path: path.to_owned(), settings })
    }
}

/// A value and its source; `None` if no layer sets it.
pub(super) type Sourced<T> = Option<(T, Source)>;

/// The three layers, flags first.
pub(super) struct Layers {
    flags: PartialSettings,
    env: PartialSettings,
    /// The settings that the environment can have set only under their released names.
    env_aliases: BTreeMap<&'static str, &'static str>,
    file: Option<SettingsFile>,
}

impl Layers {
    pub(super) fn new(
        flags: PartialSettings,
        env: impl Fn(&str) -> Option<String>,
        file: Option<SettingsFile>,
    ) -> Self {
        let is_unset = |name: &str| env(&env_name(name)).is_none_or(|value| value.is_empty());
        let env_aliases =
            RELEASED_NAMES.iter().copied().filter(|(name, _)| is_unset(name)).collect();
        Self { flags, env: PartialSettings::from_env(env), env_aliases, file }
    }

    fn first<T: Clone>(
        &self,
        name: &str,
        get: impl Fn(&PartialSettings) -> Option<T>,
    ) -> Sourced<T> {
        let flag = || Some((get(&self.flags)?, Source::Flag(flag_name(name))));
        let variable = env_name(self.env_aliases.get(name).copied().unwrap_or(name));
        let env = || Some((get(&self.env)?, Source::Env(variable)));
        let file = || {
            let file = self.file.as_ref()?;
            Some((get(&file.settings)?, Source::File(file.path.clone())))
        };
        flag().or_else(env).or_else(file)
    }

    pub(super) fn scalar(&self, name: &'static str) -> Sourced<String> {
        self.first(name, |layer| layer.scalar(name).cloned())
    }

    pub(super) fn join(&self) -> Sourced<Vec<String>> {
        self.first("join", |layer| layer.join.clone())
    }

    pub(super) fn labels(&self) -> Sourced<Vec<String>> {
        self.first("labels", |layer| layer.labels.clone())
    }
}

fn flag_name(setting: &str) -> String {
    match setting {
        "labels" => "--label".to_owned(),
        _ => format!("--{}", setting.replace('_', "-")),
    }
}

/// A TOML value that may be written with or without quotes: `reserve_cpu = 0.5` and `reserve_cpu = "0.5"` are
/// equivalent.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string, a number, true or false")]
enum Scalar {
    Bool(bool),
    Int(i64),
    Float(f64),
    Text(String),
}

impl Scalar {
    fn text(self) -> String {
        match self {
            Self::Bool(value) => value.to_string(),
            Self::Int(value) => value.to_string(),
            Self::Float(value) => value.to_string(),
            Self::Text(value) => value,
        }
    }
}

fn scalar_text<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    Ok(Some(Scalar::deserialize(from)?.text()))
}

fn one_or_more<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(
        untagged,
        expecting = "expected a list of strings, such as ['host-a:7946', 'host-b:7946']"
    )]
    enum Texts {
        One(String),
        More(Vec<String>),
    }
    Ok(Some(match Texts::deserialize(from)? {
        Texts::One(text) => vec![text],
        Texts::More(texts) => texts,
    }))
}

fn labels<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected labels, such as { disk = 'ssd' } or ['disk=ssd']")]
    enum Labels {
        Table(BTreeMap<String, Scalar>),
        Pairs(Vec<String>),
    }
    Ok(Some(match Labels::deserialize(from)? {
        Labels::Table(table) => {
            table.into_iter().map(|(key, value)| format!("{key}={}", value.text())).collect()
        }
        Labels::Pairs(pairs) => pairs,
    }))
}
