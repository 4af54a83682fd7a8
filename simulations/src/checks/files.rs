//! A task never runs without its files: each start includes every secret and config that its template names, with
//! content supplied by an operator. The content never appears in any output.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::AssetId;
use membership::record::Digest;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::world::format::ShortSlot;
use crate::world::observation::Observation;

#[derive(Debug, Default)]
pub(super) struct Files {
    offered: BTreeMap<AssetId, BTreeSet<Digest>>,
}

impl Check for Files {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        _: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::ContentSupplied { asset, content } => {
                self.offered.entry(*asset).or_default().insert(*content);
            }
            Observation::Files { host, slot_id, required: wants, has, .. } => {
                let slot_id = ShortSlot(*slot_id);
                for asset in wants {
                    findings.judge(Invariant::TaskFiles);
                    let content =
                        has.iter().find(|(id, _)| id == asset).map(|(_, content)| content);
                    let Some(content) = content else {
                        let text = format!("{host} starts {slot_id} without {asset}");
                        findings.push(at, Invariant::TaskFiles, text);
                        continue;
                    };
                    if self.offered.get(asset).is_none_or(|offered| !offered.contains(content)) {
                        let text = format!(
                            "{host} starts {slot_id} with content for {asset} that no operator supplied"
                        );
                        findings.push(at, Invariant::TaskFiles, text);
                    }
                }
            }
            Observation::Leaked { host, by } => {
                let text = format!("{host} leaks the content of a secret or config in {by}");
                findings.push(at, Invariant::TaskFiles, text);
            }
            _ => {}
        }
    }
}
