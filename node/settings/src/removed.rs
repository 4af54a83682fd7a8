//! The settings that no longer exist. They are refused, because ignoring one would silently restore a default.

use super::SettingsError;
use super::layers::{Source, env_name};

/// Each removed setting with its replacement.
const REMOVED: [(&str, &str); 1] = [("hosts_calm", "hosts_scale_down_delay")];

/// Returns the replacement if `setting`, a key of the file, has been removed.
pub fn find_replacement(setting: &str) -> Option<&'static str> {
    REMOVED.iter().find(|(removed, _)| *removed == setting).map(|(_, replacement)| *replacement)
}

/// An empty variable counts as unset.
pub(super) fn check_environment(env: &dyn Fn(&str) -> Option<String>) -> Vec<SettingsError> {
    let mut errors = Vec::new();
    for (setting, replacement) in REMOVED {
        let variable = env_name(setting);
        if env(&variable).is_some_and(|text| !text.is_empty()) {
            errors.push(SettingsError::Removed {
                setting: setting.to_owned(),
                from: Source::Env(variable),
                replacement: env_name(replacement),
            });
        }
    }
    errors
}
