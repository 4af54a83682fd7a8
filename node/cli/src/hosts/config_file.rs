//! The file of `shoal node add --config`.

use std::path::Path;

use shoal_settings::SettingsFile;

use super::advertise::Advertise;
use super::mail;

const MAX_CONFIG_BYTES: u64 = 1 << 20;

/// Reads a configuration file that is meant for several hosts. Returns its text, and its value of `advertise`.
pub(super) fn read_config(path: &Path) -> Result<(String, Option<Advertise>), String> {
    let text = shoal_files::read_text(path, MAX_CONFIG_BYTES)
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let file = SettingsFile::parse(path, &text).map_err(|error| error.to_string())?;
    let settings = file.settings();
    let invalid = |key: &str, reason: &str| format!("{key} in {}: {reason}", path.display());
    if settings.name.is_some() {
        return Err(invalid("name", "it must differ between hosts: set it on each host instead"));
    }
    if let Some(address) = &settings.acme_mail
        && settings.acme.as_ref().is_some_and(|ca| ca.starts_with("letsencrypt"))
    {
        mail::check(address).map_err(|reason| invalid("acme_mail", &reason))?;
    }
    let advertise = settings.advertise.as_deref().map(Advertise::parse).transpose();
    Ok((text, advertise.map_err(|reason| invalid("advertise", &reason))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_with_a_typo_or_a_setting_for_one_host_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, cause) in [
            ("htp = ':80'", "htp"),
            ("name = 'h0'", "differ between hosts"),
            ("advertise = '10.0.0.1'", "differ between hosts"),
            ("acme = 'letsencrypt'\nacme_mail = 'you@example.org'", "your own email address"),
        ] {
            std::fs::write(file.path(), text).unwrap();
            assert!(read_config(file.path()).unwrap_err().contains(cause), "{text}");
        }
        std::fs::write(file.path(), "advertise = 'eth1'").unwrap();
        assert_eq!(read_config(file.path()).unwrap().1, Some(Advertise::Interface("eth1".into())));
    }
}
