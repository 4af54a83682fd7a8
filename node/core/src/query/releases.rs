//! The history of a stack's releases, the warning about one that has left it partly updated, and its maintenance page.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::ServiceId;
use membership::time::Wall;
use serde_json::Value;
use shoal_model::io::command::CommandError;
use shoal_model::io::maintenance_page::MaintenancePage;
use shoal_model::io::problem::{Problem, ProblemKind, Subject};
use shoal_model::io::releases::{Contents, History, Release, ReleaseOutcome, Serving};
use shoal_model::slot::TemplateId;
use shoal_model::spec::json::{JsonText, name_of};
use shoal_model::spec::{template_id, unscaled_spec_id, version_id};

use super::progress::is_serving;
use crate::commands::releases::{contents_of, find_holder, is_restorable};
use crate::desired::maintenance_pages::read_pages;
use crate::desired::releases::{read_all_releases, read_releases, read_specs, services_of};
use crate::desired::services::Service;
use crate::node::Node;

impl Node {
    /// Oldest first.
    pub fn releases(&self, stack: &str) -> Vec<Release> {
        read_releases(self.env.view.registers(), stack)
    }

    pub fn release_history(&self, stack: &str) -> History {
        let services = services_of(self.env.view.services(), stack);
        let (releases, stored) = (self.releases(stack), contents_of(&self.env.view, &services));
        let specs = services.iter().map(|service| service.api_spec.parse());
        let mut unscaled_digests = BTreeMap::new();
        unscaled_digests.insert(stored.digest, unscaled_digest(&stored, specs));
        for release in releases.iter().filter(|release| release.is_good()) {
            if let Some(contents) = &release.contents
                && !unscaled_digests.contains_key(&contents.digest)
                && let Some(specs) = self.release_specs(stack, release.id)
            {
                unscaled_digests.insert(contents.digest, unscaled_digest(contents, specs));
            }
        }
        let serving = services.into_iter().filter_map(|service| self.serving(service)).collect();
        History { releases, serving, digest: stored.digest, unscaled_digests }
    }

    /// `None` if the release does not keep its specs.
    pub fn release_specs(&self, stack: &str, id: u32) -> Option<Vec<Value>> {
        let specs = read_specs(self.env.view.registers(), stack, id)?;
        Some(specs.services.iter().map(JsonText::parse).collect())
    }

    /// # Errors
    /// The release has ended, or must give way to another.
    pub fn check_release(&self, stack: &str, id: u32, now: Wall) -> Result<(), CommandError> {
        find_holder(&self.releases(stack), id, now).map(drop)
    }

    pub fn stack_services(&self, stack: &str) -> Vec<ServiceId> {
        services_of(self.env.view.services(), stack).iter().map(|service| service.id).collect()
    }

    /// The maintenance pages that are shown, by the names of their stacks.
    pub fn maintenance_pages(&self) -> Vec<MaintenancePage> {
        let mut pages = read_pages(self.env.view.registers());
        pages.sort_unstable_by(|one, other| one.stack.cmp(&other.stack));
        pages
    }

    /// The stacks that have services and releases.
    pub fn released_stacks(&self) -> BTreeSet<String> {
        self.live_releases().into_iter().map(|release| release.stack).collect()
    }

    /// The images of the releases that keep their specs.
    pub(super) fn release_images(&self) -> BTreeSet<String> {
        let contents = self.live_releases().into_iter().filter_map(|release| release.contents);
        contents.flat_map(|contents| contents.images).collect()
    }

    /// Leaves out the histories that have outlasted their stacks.
    fn live_releases(&self) -> Vec<Release> {
        let mut releases = read_all_releases(self.env.view.registers());
        if !releases.is_empty() {
            let services = self.env.view.services().iter();
            let stacks = BTreeSet::from_iter(services.filter_map(|one| one.submitted.stack()));
            releases.retain(|release| stacks.contains(release.stack.as_str()));
        }
        releases
    }

    pub fn release_warnings(&self, now: Wall) -> Vec<Problem> {
        let all = self.live_releases();
        let is_latest = |release: &Release| {
            !all.iter().any(|other| other.stack == release.stack && other.order() > release.order())
        };
        let describe = |release: &Release| {
            let problem = if release.is_abandoned(now) {
                "was interrupted, and the stack may be partly updated".to_owned()
            } else {
                self.describe_partial_update(release)?
            };
            let (stack, summary) = (&release.stack, format!("{} {problem}", release.describe()));
            let remedy = format!("Run `shoal deploy` again, or `shoal rollback -p {stack}`");
            Some(
                Problem::new(ProblemKind::Release, Subject::Other(stack.clone()), summary)
                    .with_remedy(remedy),
            )
        };
        all.iter().filter(|release| is_latest(release)).filter_map(describe).collect()
    }

    /// Names the services that a failed release has left on another version than the last good release has.
    fn describe_partial_update(&self, release: &Release) -> Option<String> {
        if release.outcome != Some(ReleaseOutcome::Failed) {
            return None;
        }
        let good = self.releases(&release.stack).into_iter().rfind(Release::is_good)?;
        let services = services_of(self.env.view.services(), &release.stack);
        let (old, new) = (good.contents?.versions, contents_of(&self.env.view, &services).versions);
        let mut names = BTreeSet::from_iter(old.keys().chain(new.keys()));
        names.retain(|name| old.get(*name) != new.get(*name));
        let others = match names.len().checked_sub(1)? {
            0 => " differs".to_owned(),
            count => format!(" and {count} more differ"),
        };
        Some(format!(
            "has failed, and left the stack partly updated: {}{others} from release {}",
            names.first()?,
            good.number
        ))
    }

    /// Counts the replicas that serve each version of a service. `None` if a rollback could not restore the service.
    fn serving(&self, service: &Service) -> Option<Serving> {
        if !is_restorable(&self.env.view, service) {
            return None;
        }
        let (spec, name) = (service.active()?, service.name().to_owned());
        // A scheduled job or a service without replicas need not run anything, so its stored version counts.
        if spec.schedule.is_some() || spec.replicas == 0 && !spec.mode.is_global() {
            let mut versions = BTreeMap::new();
            versions.insert(version_id(&service.api_spec.parse()), 0);
            return Some(Serving { service: name, desired: 0, versions });
        }
        let mut slots = BTreeMap::new();
        for task in self.tasks_of(service.id).distinct {
            if is_serving(&task) {
                slots.insert(task.slot(), task.status.template);
            }
        }
        let body = &service.body;
        // A task knows only its template. These are the stored specs that can translate that into a version.
        let known =
            [Some(&body.spec), body.previous.as_ref(), body.stable_spec().map(|(spec, _)| spec)];
        let known = Vec::from_iter(known.into_iter().flatten().map(|text| {
            let spec = text.parse();
            (template_id(&spec), version_id(&spec))
        }));
        let version_of = |template: TemplateId| {
            known.iter().find(|(id, _)| *id == template).map_or(template, |(_, version)| *version)
        };
        let desired =
            if spec.mode.is_global() { slots.len().max(1) as u64 } else { spec.replicas.into() };
        let mut versions = BTreeMap::new();
        for template in slots.into_values() {
            *versions.entry(version_of(template)).or_default() += 1;
        }
        Some(Serving { service: name, desired, versions })
    }
}

/// Like the digest of `contents`, whose specs these are, without replica counts.
fn unscaled_digest(contents: &Contents, specs: impl IntoIterator<Item = Value>) -> u64 {
    let is_restorable =
        |spec: &Value| contents.versions.contains_key(name_of(spec).unwrap_or_default());
    let specs = specs.into_iter().filter(is_restorable);
    specs.fold(0, |digest, spec| digest ^ unscaled_spec_id(&spec))
}
