use std::collections::BTreeSet;
use std::fmt::Debug;

use membership::wire::{self, Versioned};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde::{Deserialize, Serialize};

use super::stored::{Details, Sentences};
use super::*;
use crate::slot::{MAX_TEXT_BYTES, short_reason};

const RELEASED: &str = include_str!("released.txt");

/// The kinds and the sentences in one section of the table.
fn released(section: &str) -> Vec<(&'static str, &'static str)> {
    let header = format!("[{section}]");
    let lines = RELEASED.lines().skip_while(|line| *line != header).skip(1);
    lines.map_while(|line| line.split_once('|')).collect()
}

/// Checks that the sentence in each line of a section is written and read by the variant in the same position.
fn check_section<T: Sentences + PartialEq + Debug>(section: &str) -> Vec<T> {
    let lines = released(section);
    assert_eq!(lines.len(), T::VARIANTS.len(), "{section} needs one line for each variant");
    let check = |((_, sentence), (template, build)): ((&str, &str), &stored::Variant<T>)| {
        let variant = Details::find(template, sentence).and_then(|details| build(&details));
        let variant = variant.unwrap_or_else(|| panic!("{template:?} does not fit {sentence:?}"));
        assert_eq!(variant.to_string(), sentence);
        assert_eq!(T::decode(sentence).as_ref(), Some(&variant), "an earlier variant fits too");
        variant
    };
    lines.into_iter().zip(T::VARIANTS).map(check).collect()
}

fn check_group<T: Sentences + PartialEq + Debug + Into<Reason>>(section: &str) {
    for (variant, (kind, sentence)) in
        check_section::<T>(section).into_iter().zip(released(section))
    {
        let (written, read) = (variant.into(), Reason::decode(sentence));
        assert_eq!(std::mem::discriminant(&read), std::mem::discriminant(&written), "{sentence}");
        assert_eq!(read.kind(), kind, "{sentence}");
        assert_eq!(sent(&written), written);
        assert_eq!(sent(&Reason::Sentence(sentence.to_owned())), written);
    }
}

#[test]
fn released_sentences_keep_their_words_and_kinds() {
    check_group::<Activity>("Activity");
    check_group::<Wait>("Wait");
    check_group::<Obstacle>("Obstacle");
    check_group::<Unready>("Unready");
    check_group::<Remark>("Remark");
    check_group::<Stop>("Stop");
    check_group::<Fault>("Fault");
    check_section::<ProvisionReason>("ProvisionReason");
}

#[test]
fn the_manual_lists_every_kind() {
    let page = include_str!("../../../../docs/operations/troubleshooting.md");
    let section = page.lines().skip_while(|line| *line != "### Kinds").skip(1);
    let items = section
        .take_while(|line| !line.starts_with('#'))
        .skip_while(|line| !line.starts_with("- "));
    let listed = BTreeSet::from_iter(items.flat_map(|line| line.split('`').skip(1).step_by(2)));
    let kinds = RELEASED.lines().filter_map(|line| Some(line.split_once('|')?.0));
    let kinds = kinds.filter(|kind| !kind.is_empty()).chain([Reason::default().kind()]);
    assert_eq!(listed, BTreeSet::from_iter(kinds));
}

#[test]
fn a_status_in_dockers_api_has_the_kind_of_its_error_or_else_its_message() {
    let output = crate::io::answers::describe_check_output("exit code 1");
    let kind = |message, error: &str| previous::decode_status(message, error).kind();
    assert_eq!(kind("replaced by a newer task", ""), "replaced");
    assert_eq!(kind("ended", "task: non-zero exit (1)"), "exited");
    assert_eq!(kind("started", "container web: its readiness probe fails: exit code 1"), "unready");
    assert_eq!(kind("started", "container web: something else"), "other");
    assert_eq!(kind("ended", &format!("task: non-zero exit (1); {output}")), "exited");
    assert_eq!(kind("waiting for a successful health check", &output), "unready");
}

#[test]
fn details_are_read_into_their_fields() {
    let Reason::Stopped(stop) = Reason::decode("preempted by web.canary.2 (priority 10 over -1)")
    else {
        panic!("it is no stop")
    };
    assert!(
        stop == Stop::PreemptedByPriority { replica: "web.canary.2".into(), priority: 10, own: -1 }
    );
    let Reason::Remark(Remark::UnreadyReplacement { reason }) =
        Reason::decode("its replacement is not ready: waiting for its startup probe")
    else {
        panic!("it is no remark")
    };
    assert!(matches!(*reason, Reason::Waiting(Wait::StartupProbe)));
    // Another spelling of a number would not be written back unchanged.
    assert!(matches!(Reason::decode("task: non-zero exit (+1)"), Reason::Other(_)));
}

#[test]
fn refusals_have_the_same_cause_as_their_sentences() {
    let refusals = [
        (placement::Refusal::Cpu { free_milli: 250, wanted_milli: 1_500 }, RefusalCause::Cpu),
        (placement::Refusal::Memory { free_bytes: 0, wanted_bytes: 2 << 30 }, RefusalCause::Memory),
        (
            placement::Refusal::Constraint { constraint: "service.name!=db".into() },
            RefusalCause::Affinity,
        ),
        (
            placement::Refusal::Constraint { constraint: "node.role==worker".into() },
            RefusalCause::Other,
        ),
    ];
    for (refusal, cause) in refusals {
        assert_eq!(Refusal::from(&refusal).cause, cause);
        let stop = Stop::from(&refusal);
        assert_eq!(Stop::decode(&stop.to_string()), Some(stop));
        let mut pending = placement::Pending::default();
        pending.add("a", refusal);
        let obstacle = Obstacle::NoSuitableNode { refusals: (&pending).into() };
        assert_eq!(Obstacle::decode(&obstacle.to_string()), Some(obstacle));
    }
}

#[test]
fn decisions_survive_truncation() {
    let exit = "x".repeat(1_000);
    let looping = short_reason(Unready::SidecarCrashLoop { exit });
    assert!(matches!(looping, Reason::Unready(Unready::SidecarCrashLoop { .. })));
    assert!(looping.to_string().len() <= MAX_TEXT_BYTES);
    let (volume, error) = ("v".repeat(60), "e".repeat(1_000));
    let long = short_reason(Obstacle::FailoverForbidden { volume: volume.clone(), reason: error });
    assert!(long.to_string().ends_with(&format!("force-promote {volume} on this host")));
    // A large fact for 0.7.0 keeps only the first 40 bytes of each sentence.
    let cut = |reason: Reason| Reason::decode(&reason.to_string()[..40]);
    let preempted = cut(Stop::PreemptedByShare { replica: "web.1".into() }.into());
    assert!(preempted.preemptor().is_some());
    let failed = cut(Fault::FailedWatch { cause: Box::new(looping) }.into());
    assert!(matches!(failed, Reason::Failed(Fault::FailedWatch { .. })));
}

#[test]
fn deep_nesting_does_not_exhaust_the_stack() {
    let text = "its update is delayed: ".repeat(50_000);
    assert!(Reason::decode(&text).to_string() == text);
}

#[test]
fn free_text_stays_free_text_and_an_unknown_variant_is_shown() {
    let text = Reason::Other("this node has no overlay networks".to_owned());
    assert_eq!(sent(&text), text);
    let deep = format!("{}1", r#"{"Failed":{"Unhealthy":{"cause":"#.repeat(1_000));
    for unknown in [r#"{"Blocked":"Newer"}"#.to_owned(), deep] {
        assert_eq!(sent(&Reason::Sentence(unknown.clone())), Reason::Other(unknown));
    }
}

#[test]
fn the_encoding_has_its_golden_bytes() {
    let encode = |reason| wire::encode(&Fact(reason)).unwrap();
    assert_eq!(
        encode(Fault::Exited { code: 1 }.into()),
        b"t\x01\x20{\"Failed\":{\"Exited\":{\"code\":1}}}"
    );
    assert_eq!(encode(Reason::Sentence("started".to_owned())), b"t\x01\x07started");
    assert_eq!(encode(Reason::default()), b"t\x01\0");
}

#[derive(Serialize, Deserialize)]
struct Fact(#[serde(with = "super::encoding")] Reason);

impl Versioned for Fact {
    const TAG: u8 = b't';
    const VERSION: u8 = 1;
    const LIMIT: usize = 1 << 16;
}

/// What a peer reads.
fn sent(reason: &Reason) -> Reason {
    wire::decode::<Fact>(&wire::encode(&Fact(reason.clone())).unwrap()).unwrap().0
}

/// Released sentences, their beginnings and their ends, mixed with arbitrary text.
fn texts() -> impl Strategy<Value = String> {
    let sentences =
        Vec::from_iter(RELEASED.lines().filter_map(|line| Some(line.split_once('|')?.1)));
    let sentence = || prop::sample::select(sentences.clone());
    let cut =
        || (sentence(), any::<usize>()).prop_map(|(text, at)| text.split_at(at % (text.len() + 1)));
    let part = prop_oneof![
        sentence().prop_map(str::to_owned),
        cut().prop_map(|(head, _)| head.to_owned()),
        cut().prop_map(|(_, tail)| tail.to_owned()),
        "[-+0-9{}:,. ]{0,4}",
        any::<String>(),
    ];
    prop::collection::vec(part, 0..4).prop_map(|parts| parts.concat())
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1), cases: 4_000, failure_persistence: None, ..ProptestConfig::default()
    })]

    #[test]
    fn any_text_is_shown_sent_and_stored_unchanged(text in texts()) {
        let reason = Reason::decode(&text);
        prop_assert_eq!(&reason.to_string(), &text);
        prop_assert_eq!(format!("{reason:?}"), format!("{text:?}"));

        prop_assert_eq!(&sent(&reason), &reason);
        prop_assert_eq!(&sent(&Reason::Sentence(text.clone())), &reason);

        let json = serde_json::to_string(&text).unwrap();
        let stored: ProvisionReason = serde_json::from_str(&json).unwrap();
        prop_assert_eq!(&serde_json::to_string(&stored).unwrap(), &json);
    }
}
