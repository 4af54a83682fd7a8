//! The sources of settings, in order of precedence: flags, environment, file, defaults.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

use super::{DEFAULT_CONFIG, PartialSettings, SettingsError, find_replacement};

/// Maximum size of a configuration file.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// A setting's value, as read from an environment variable.
pub(super) trait FromEnv {
    fn from_env(text: String) -> Self;
}

impl FromEnv for String {
    fn from_env(text: String) -> Self {
        text
    }
}

impl FromEnv for Vec<String> {
    fn from_env(text: String) -> Self {
        text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect()
    }
}

pub(super) fn env_name(setting: &str) -> String {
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
    pub fn settings(&self) -> &PartialSettings {
        &self.settings
    }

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
    /// [`SettingsError::Removed`], and [`SettingsError::FileInvalid`] with line and column.
    pub fn parse(path: &Path, text: &str) -> Result<Self, SettingsError> {
        // A syntax error is reported below.
        let keys: BTreeMap<String, IgnoredAny> = toml::from_str(text).unwrap_or_default();
        for setting in keys.into_keys() {
            if let Some(replacement) = find_replacement(&setting) {
                let (from, replacement) = (Source::File(path.to_owned()), replacement.to_owned());
                return Err(SettingsError::Removed { setting, from, replacement });
            }
        }
        let settings =
            toml::from_str(text).map_err(|error: toml::de::Error| SettingsError::FileInvalid {
                path: path.to_owned(),
                reason: error.to_string().trim_end().to_owned(),
            })?;
        Ok(Self { path: path.to_owned(), settings })
    }
}

/// A value and its source; `None` if no layer sets it.
pub(super) type Sourced<T> = Option<(T, Source)>;

/// The three layers, flags first.
pub(super) struct Layers<'a> {
    pub flags: PartialSettings,
    pub env: &'a dyn Fn(&str) -> Option<String>,
    pub file: Option<SettingsFile>,
}

impl Layers<'_> {
    /// Returns a setting from the first layer that has it. An empty variable counts as unset.
    pub(super) fn first<T: FromEnv>(
        &self,
        name: &str,
        get: fn(&PartialSettings) -> Option<T>,
    ) -> Sourced<T> {
        let flag = || Some((get(&self.flags)?, Source::Flag(flag_name(name))));
        let env = || {
            let variable = env_name(name);
            let text = (self.env)(&variable).filter(|text| !text.is_empty())?;
            Some((T::from_env(text), Source::Env(variable)))
        };
        let file = || {
            let file = self.file.as_ref()?;
            Some((get(&file.settings)?, Source::File(file.path.clone())))
        };
        flag().or_else(env).or_else(file)
    }
}

pub(super) fn flag_name(setting: &str) -> String {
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

pub(super) fn scalar_text<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    Ok(Some(Scalar::deserialize(from)?.text()))
}

pub(super) fn one_or_more<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<Vec<String>>, D::Error> {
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

/// Reads a list that flags and variables separate with commas. The file may also give it as an array.
pub(super) fn comma_separated<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string or a list of strings")]
    enum List {
        Joined(Scalar),
        Items(Vec<String>),
    }
    Ok(Some(match List::deserialize(from)? {
        List::Joined(scalar) => scalar.text(),
        List::Items(items) => items.join(","),
    }))
}

pub(super) fn labels<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<String>>, D::Error> {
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
