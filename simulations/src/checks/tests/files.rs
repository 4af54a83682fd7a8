//! Task starts with and without their secrets and configs.

use membership::id::AssetId;
use membership::record::Digest;

use super::*;

#[test]
fn detects_missing_wrong_and_leaked_files() {
    let (a, b) = (AssetId(1), AssetId(2));
    let offered = |asset, content| Observation::ContentSupplied { asset, content: Digest(content) };
    let starts = |has: &[(AssetId, u128)]| Observation::Files {
        host: A,
        task: task(1),
        slot_id: slot_id(),
        required: vec![a, b],
        has: has.iter().map(|(id, content)| (*id, Digest(*content))).collect(),
    };
    let violated = |has: &[(AssetId, u128)]| {
        Script::new().feed([offered(a, 10), offered(b, 20), offered(b, 21), starts(has)]).violated()
    };
    assert!(violated(&[(a, 10), (b, 20)]).is_empty());
    assert!(violated(&[(b, 21), (a, 10)]).is_empty(), "either of two contents");
    assert_eq!(violated(&[(a, 10)]), ["files"], "one is missing");
    assert_eq!(violated(&[(a, 20), (b, 20)]), ["files"], "another asset's content");
    let mut script = Script::new();
    script.feed([Observation::Leaked { host: A, by: "a notice" }]);
    assert_eq!(script.violated(), ["files"]);
}
