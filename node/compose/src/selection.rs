//! Narrows a translated stack to some of its services.
//!
//! The whole project is translated first, because the treatment of a volume depends on all services that mount it.

use std::collections::BTreeSet;

use crate::Stack;

impl Stack {
    /// Keeps the services with these keys, and the networks, secrets and configs that they mention.
    ///
    /// # Errors
    /// The stack has no service with one of the keys.
    pub fn select(&mut self, keys: &[String], with_dependencies: bool) -> Result<(), String> {
        let mut selected = BTreeSet::new();
        for key in keys {
            let Some(service) =
                self.services.iter().find(|one| one.key == *key || one.name == *key)
            else {
                let known = Vec::from_iter(self.services.iter().map(|one| one.key.as_str()));
                return Err(format!(
                    "the project has no service {key}, or its profile is not enabled with --profile. It has: {}",
                    known.join(", ")
                ));
            };
            selected.insert(service.key.clone());
            if with_dependencies {
                selected.extend(service.dependencies.iter().cloned());
            }
        }
        self.services.retain(|service| selected.contains(&service.key));
        // Labels can refer to a secret too. An object that is kept needlessly is only created early.
        let specs = String::from_iter(self.services.iter().map(|service| service.spec.to_string()));
        self.networks.retain(|network| specs.contains(&network.name));
        self.assets.retain(|asset| specs.contains(&asset.name));
        Ok(())
    }
}
