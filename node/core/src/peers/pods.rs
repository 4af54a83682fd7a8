//! Publishes the container statuses of this node's pods.

use std::collections::BTreeMap;

use membership::fact::{FactKey, SignedFact};
use membership::id::ServiceId;
use membership::wire;
use shoal_model::io::pod::{PodPart, PodStatus};

use crate::env::Env;
use crate::peers::publish::part_of;
use crate::peers::state::Peers;
use crate::tasks::Tasks;

#[derive(Debug, Default)]
pub(super) struct PodFacts {
    /// The numbers of the facts into which each service's published statuses are split.
    parts: BTreeMap<ServiceId, Vec<u16>>,
}

impl Peers {
    pub(super) fn publish_pods(
        &mut self,
        env: &mut Env,
        tasks: &Tasks,
        service: ServiceId,
        facts: &mut Vec<SignedFact>,
    ) {
        let pods = tasks.pods(service);
        if !env.view.is_shared_in_simulation() {
            env.view.set_pods(env.me, service, 0, pods.clone());
        }
        let before = self.pods.parts.remove(&service).unwrap_or_default();
        let parts = encode_parts(pods);
        for part in before.into_iter().filter(|part| !parts.contains_key(part)) {
            facts.extend(self.facts.publish(FactKey::Pods { service, part }, None));
        }
        for (part, bytes) in parts {
            self.pods.parts.entry(service).or_default().push(part);
            facts.extend(self.facts.publish(FactKey::Pods { service, part }, Some(bytes)));
        }
    }
}

/// Uses the parts of the claims, and moves the pods that do not fit into parts with the highest numbers. A pod that is too
/// large by itself is left out, and is shown with the status of its task.
fn encode_parts(pods: Vec<PodStatus>) -> BTreeMap<u16, Vec<u8>> {
    let mut pending: BTreeMap<u16, PodPart> = BTreeMap::new();
    for pod in pods {
        pending.entry(part_of(pod.slot)).or_default().pods.push(pod);
    }
    let mut encoded = BTreeMap::new();
    while let Some((number, mut part)) = pending.pop_first() {
        if let Ok(bytes) = wire::encode(&part) {
            encoded.insert(number, bytes);
        } else if part.pods.len() > 1 {
            let rest = PodPart { pods: part.pods.split_off(part.pods.len() / 2) };
            pending.insert(number, part);
            let is_free =
                |spare: &u16| !pending.contains_key(spare) && !encoded.contains_key(spare);
            let spare = (0..u16::MAX).rfind(is_free);
            pending.extend(spare.map(|spare| (spare, rest)));
        }
    }
    encoded
}
