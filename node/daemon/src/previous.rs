//! What is needed only for members that run 0.7.0: the report of a host in four frames, whose warnings are only texts.

use membership::wire::{self, Versioned, WireError};
use serde::{Deserialize, Serialize};
use shoal_handle::status::{DiskUsage, HostReport, HostWarning, UnprotectedImage};

/// The first frame of a host's report: its frozen tasks, its disks and its warnings.
#[derive(Serialize, Deserialize)]
struct FirstFrame(Vec<(String, String)>, Vec<String>, Vec<String>);

#[derive(Serialize, Deserialize)]
struct ImageFrame(Vec<UnprotectedImage>);

#[derive(Serialize, Deserialize)]
struct DiskFrame(Vec<DiskUsage>);

#[derive(Serialize, Deserialize)]
struct TimingFrame(String);

macro_rules! frames {
    ($($frame:ident = $tag:literal),*) => {$(
        impl Versioned for $frame {
            const TAG: u8 = $tag;
            const VERSION: u8 = 1;
            const LIMIT: usize = gossip::calls::MAX_FRAME_BYTES;
        }
    )*};
}

frames!(FirstFrame = b'P', ImageFrame = b'J', DiskFrame = b'U', TimingFrame = b'W');

/// The number of frames in which 0.7.0 sends a host's report.
pub(super) const REPORT_FRAMES: usize = 4;
const TOPIC_WORDS: usize = 8;

/// The frames that precede a report. 0.7.0 reads no further.
pub(super) fn encode_report(report: HostReport) -> [Result<Vec<u8>, WireError>; REPORT_FRAMES] {
    let warnings = report.warnings.into_iter().map(|warning| warning.text).collect();
    [
        wire::encode(&FirstFrame(report.frozen, report.disks, warnings)),
        wire::encode(&ImageFrame(report.images)),
        wire::encode(&DiskFrame(report.disk_usage)),
        wire::encode(&TimingFrame(report.timing_profile)),
    ]
}

pub(super) fn decode_report(frames: &[impl AsRef<[u8]>]) -> Option<HostReport> {
    let [first, images, disks, timing] = frames else { return None };
    let FirstFrame(frozen, low_disks, warnings) = wire::decode(first.as_ref()).ok()?;
    let warnings = warnings.into_iter().map(|text| HostWarning { topic: topic(&text), text });
    Some(HostReport {
        frozen,
        disks: low_disks,
        warnings: warnings.collect(),
        images: wire::decode::<ImageFrame>(images.as_ref()).ok()?.0,
        disk_usage: wire::decode::<DiskFrame>(disks.as_ref()).ok()?.0,
        timing_profile: wire::decode::<TimingFrame>(timing.as_ref()).ok()?.0,
    })
}

/// Identifies a warning by its first words. Numbers and causes change while it lasts.
fn topic(warning: &str) -> String {
    let is_number = |word: &&str| word.starts_with(|c: char| c.is_ascii_digit());
    let clause = warning.split(": ").next().unwrap_or_default();
    let words = clause.split(' ').skip_while(is_number);
    Vec::from_iter(words.take(TOPIC_WORDS).take_while(|word| !is_number(word))).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_has_its_golden_bytes_in_both_forms() {
        let report = HostReport {
            frozen: vec![("a".into(), "b".into())],
            disks: vec!["c".into()],
            warnings: vec![HostWarning { topic: "d".into(), text: "d: e".into() }],
            images: vec![UnprotectedImage { service: "f".into(), reason: "g".into() }],
            disk_usage: vec![DiskUsage { path: "/".into(), used_bytes: 2, free_bytes: 3 }],
            timing_profile: "wan".into(),
        };
        let frames: [&[u8]; REPORT_FRAMES] = [
            b"P\x01\x01\x01a\x01b\x01\x01c\x01\x04d: e",
            b"J\x01\x01\x01f\x01g",
            b"U\x01\x01\x01/\x02\x03",
            b"W\x01\x03wan",
        ];
        assert_eq!(encode_report(report.clone()).map(Result::unwrap), frames);
        assert_eq!(
            wire::encode(&report).unwrap(),
            b"P\x02\x01\x01a\x01b\x01\x01c\x01\x01d\x04d: e\x01\x01f\x01g\x01\x01/\x02\x03\x03wan"
        );
        assert_eq!(decode_report(&frames), Some(report));
    }

    #[test]
    fn a_warning_keeps_its_topic_while_its_details_change() {
        assert_eq!(topic("the clock is 61.2 s ahead"), topic("the clock is 2 min ahead"));
        assert_eq!(topic("a disk write failed: no space"), "a disk write failed");
        assert_eq!(topic("12 lines were lost"), "lines were lost");
    }
}
