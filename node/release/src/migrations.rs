//! Keeps new code from running against the old schema: a service waits for the migration of another that has the same image.

use std::collections::BTreeSet;

use crate::step::{DeployStep, Work};

/// Adds to [`DeployStep::migrations`] each job and predeploy command whose service shares its image with the step's, unless that
/// service already waits for the step. `shares_image` gets the name of the step, and that of the migrating service.
pub fn wait_for_migrations(steps: &mut [DeployStep], shares_image: impl Fn(&str, &str) -> bool) {
    // Jobs come first, so that a service with a predeploy command waits for them.
    for work in [Work::Migration, Work::Predeploy] {
        let migrating = steps.iter().filter(|step| step.work == work);
        for migration in Vec::from_iter(migrating.map(|step| step.name.clone())) {
            let prerequisites = find_prerequisites(steps, &migration);
            for step in steps.iter_mut() {
                if step.starts_tasks
                    && step.work != Work::Migration
                    && !prerequisites.contains(&step.name)
                    && !step.after.contains(&migration)
                    && shares_image(&step.name, &migration)
                {
                    step.migrations.insert(migration.clone());
                }
            }
        }
    }
}

/// The service itself, and all that it waits for, directly or not.
fn find_prerequisites(steps: &[DeployStep], name: &str) -> BTreeSet<String> {
    let (mut found, mut waiting) = (BTreeSet::new(), vec![name]);
    while let Some(name) = waiting.pop() {
        if found.insert(name.to_owned())
            && let Some(step) = steps.iter().find(|step| step.name == name)
        {
            waiting.extend(step.after.iter().chain(&step.migrations).map(String::as_str));
        }
    }
    found
}
