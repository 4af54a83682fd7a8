//! Notification targets, according to the records. Every member reports the same values.

use shoal_model::io::notifications::{DeliveryLog, NotificationTarget};

use super::text::{Kind, Page};

pub(super) fn write(page: &mut Page, targets: &[(NotificationTarget, DeliveryLog)]) {
    let mut family = page.family(
        Kind::Gauge,
        "shoal_notification_problem{target}",
        "1 if the notification target is failing or paused.",
    );
    for (target, log) in targets {
        let has_problem = target.is_paused || log.failure.is_some();
        family.sample(&[("target", &target.settings.name)], usize::from(has_problem));
    }
}
