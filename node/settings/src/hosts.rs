//! The host provisioning settings, which are validated together.

use std::path::PathBuf;

use membership::time::Millis;
use shoal_model::settings::HostPool;
use shoal_model::units::parse_duration;

use super::layers::Layers;
use super::{SettingsError, parse};

/// Upper bound of `--hosts`: the maximum cluster size.
const MAX_HOSTS: usize = 969;
const DEFAULT_SCALE_DOWN_DELAY: Millis = Millis::from_secs(600);
const SCALE_DOWN_DELAY_BOUNDS: (Millis, Millis) =
    (Millis::from_secs(60), Millis::from_secs(86_400));

/// The provisioning hook and the bounds on the number of hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvisioningSettings {
    pub hook: PathBuf,
    pub pool: HostPool,
}

pub(super) fn hosts(layers: &Layers) -> Result<Option<ProvisioningSettings>, SettingsError> {
    const RANGE: &str = "the minimum and maximum number of members, such as '3..12'";
    const SPAN: &str = "a duration from 1m to 24h, such as '10m'";
    let dry_run = parse::boolean("hosts_dry_run", layers.hosts_dry_run(), false)?;
    let hook = layers.hosts_hook();
    let range = layers.hosts();
    let (hook, (text, from)) = match (hook, range) {
        (None, None) => return Ok(None),
        (Some(hook), Some(range)) => (parse::dir("hosts_hook", Some(hook))?, range),
        (None, Some(_)) => {
            return Err(SettingsError::Missing {
                setting: "hosts_hook",
                reason: "provisioning hosts requires a hook program".into(),
            });
        }
        (Some(_), None) => {
            return Err(SettingsError::Missing {
                setting: "hosts",
                reason: "provisioned hosts cost money, so their number must be limited".into(),
            });
        }
    };
    let number = |text: &str| text.trim().parse::<usize>().ok();
    let found = text
        .split_once("..")
        .and_then(|(min, max)| Some((number(min)?, number(max.strip_prefix('=').unwrap_or(max))?)));
    let Some((min, max)) = found.filter(|(min, max)| (1..=*max).contains(min)) else {
        return Err(parse::invalid("hosts", text, from, "it is not a valid range", RANGE));
    };
    if max > MAX_HOSTS {
        let reason = format!("a cluster can have at most {MAX_HOSTS} members");
        return Err(parse::invalid("hosts", text, from, reason, RANGE));
    }
    let scale_down_delay = match layers.hosts_scale_down_delay() {
        None => DEFAULT_SCALE_DOWN_DELAY,
        Some((text, from)) => {
            let span = parse_duration(&text).ok();
            let fits = |span: &Millis| {
                (SCALE_DOWN_DELAY_BOUNDS.0..=SCALE_DOWN_DELAY_BOUNDS.1).contains(span)
            };
            let invalid = || {
                parse::invalid(
                    "hosts_scale_down_delay",
                    text.clone(),
                    from,
                    "it is not a duration in the allowed range",
                    SPAN,
                )
            };
            span.filter(fits).ok_or_else(invalid)?
        }
    };
    let like = layers.hosts_like().map(|(name, _)| name);
    Ok(Some(ProvisioningSettings {
        hook,
        pool: HostPool { min, max, scale_down_delay, like, dry_run },
    }))
}
