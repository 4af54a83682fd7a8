//! Parses a timeline step and validates it against the keys that its action accepts.

use super::action::{ACTIONS, Action, ActionDef};
use super::amount;
use super::file::{RawStep, Texts};
use super::layout::Layout;
use super::problem::{Problems, nearest};
use super::service;
use super::target::Target;
use crate::kernel::time::Span;
use crate::models::links::Quality;

/// Bounded because every repetition is scheduled before the run begins.
const MAX_TIMES: u32 = 1_000_000;

/// A validated step.
#[derive(Clone, Debug, PartialEq)]
pub struct ScenarioStep {
    pub at: Span,
    /// The interval between repetitions; `times` is the total count.
    pub every: Span,
    pub times: u32,
    /// The delay between consecutive hosts.
    pub apart: Span,
    /// The action's name in the file.
    pub name: &'static str,
    pub on: Option<Target>,
    pub to: Option<Target>,
    pub named: Option<String>,
    /// The minimum and maximum duration.
    pub lasts: Option<(Span, Span)>,
    pub action: Action,
}

/// Parses one duration, or two as minimum and maximum.
pub(super) fn range(texts: &Texts) -> Result<(Span, Span), String> {
    match texts.all().as_slice() {
        [one] => amount::span(one).map(|span| (span, span)),
        [min, max] => {
            let range = (amount::span(min)?, amount::span(max)?);
            if range.0 > range.1 {
                return Err(format!("'{min}' is more than '{max}': the minimum comes first"));
            }
            Ok(range)
        }
        _ => {
            Err("write one duration, or a minimum and a maximum such as [\"1s\", \"5s\"]"
                .to_owned())
        }
    }
}

/// Returns the action-specific keys that the step sets.
fn given(raw: &RawStep) -> Vec<&'static str> {
    let keys = [
        ("on", raw.on.is_some()),
        ("from", raw.from.is_some()),
        ("to", raw.to.is_some()),
        ("as", raw.named.is_some()),
        ("apart", raw.apart.is_some()),
        ("for", raw.lasts.is_some()),
        ("service", raw.service.is_some()),
        ("replicas", raw.replicas.is_some()),
        ("spec", raw.spec.is_some()),
        ("by", raw.by.is_some()),
        ("loss", raw.loss.is_some()),
        ("delay", raw.delay.is_some()),
        ("duplicated", raw.duplicated.is_some()),
        ("reordered", raw.reordered.is_some()),
        ("start", raw.start.is_some()),
        ("share", raw.share.is_some()),
        ("containers", raw.containers.is_some()),
        ("disk", raw.disk.is_some()),
        ("cpus", raw.cpus.is_some()),
    ];
    keys.into_iter().filter(|(_, present)| *present).map(|(key, _)| key).collect()
}

/// Returns the keys that an action accepts, including those implied by `on`.
fn accepted_keys(word: &ActionDef) -> Vec<&'static str> {
    let mut keys = [word.required, word.optional].concat();
    if keys.contains(&"on") {
        keys.extend(["as", "apart"]);
    }
    keys
}

fn check_keys(raw: &RawStep, word: &ActionDef, path: &str, problems: &mut Problems) {
    let present = given(raw);
    let accepted = accepted_keys(word);
    for key in &present {
        if !accepted.contains(key) {
            let text =
                format!("is not valid for '{}', which accepts {}", word.name, accepted.join(", "));
            problems.add(path, key, text);
        }
    }
    for key in word.required {
        if !present.contains(key) {
            let text =
                format!("is missing, and '{}' requires it ({})", word.name, word.description);
            problems.add(path, key, text);
        }
    }
}

/// Applies a file's network settings on top of `base`.
pub(super) fn quality(
    base: Quality,
    [loss, duplicated, reordered]: [&Option<String>; 3],
    delay: &Option<Texts>,
    path: &str,
    problems: &mut Problems,
) -> Quality {
    let mut share = |key: &str, text: &Option<String>, default: u32| match text {
        Some(text) => problems.take(path, key, amount::share(text)),
        None => default,
    };
    Quality {
        loss: share("loss", loss, base.loss),
        duplicated: share("duplicated", duplicated, base.duplicated),
        reordered: share("reordered", reordered, base.reordered),
        delay: match delay {
            Some(texts) => problems.take(path, "delay", range(texts)),
            None => base.delay,
        },
    }
}

impl ScenarioStep {
    pub(super) fn check(
        raw: &RawStep,
        path: &str,
        layout: &Layout,
        names: &mut Vec<String>,
        base: Quality,
        problems: &mut Problems,
    ) -> Option<Self> {
        let Some(word) = ACTIONS.iter().find(|word| word.name.eq_ignore_ascii_case(&raw.action))
        else {
            let known = ACTIONS.map(|word| word.name);
            let hint = nearest(&raw.action, known).map(|near| format!("Did you mean '{near}'? "));
            let text = format!(
                "'{}' is not an action. {}Valid actions: {}",
                raw.action,
                hint.unwrap_or_default(),
                known.join(", ")
            );
            problems.add(path, "do", text);
            return None;
        };
        check_keys(raw, word, path, problems);
        let target = |key: &str, texts: &Option<Texts>, problems: &mut Problems| {
            let texts = texts.as_ref()?;
            Some(problems.take(path, key, Target::parse(&texts.all(), layout, names)))
        };
        let on = target("on", &raw.on, problems);
        let from = target("from", &raw.from, problems);
        let to = target("to", &raw.to, problems);
        names.extend(raw.named.clone());
        let mut span = |key: &str, text: &Option<String>| {
            text.as_ref()
                .map(|text| problems.take(path, key, amount::span(text)))
                .unwrap_or_default()
        };
        let at = span("at", &Some(raw.at.clone()));
        let every = span("every", &raw.every);
        let apart = span("apart", &raw.apart);
        if raw.times > Some(MAX_TIMES) {
            let text = format!("a step can be repeated {MAX_TIMES} times at most");
            problems.add(path, "times", text);
            return None;
        }
        if raw.every.is_some() != raw.times.is_some() {
            let text = "must be used with `times`, such as every = \"40s\", times = 5";
            problems.add(path, "every", text);
        }
        let lasts = raw.lasts.as_ref().map(|texts| problems.take(path, "for", range(texts)));
        let action = action(word.name, raw, path, base, problems)?;
        Some(Self {
            at,
            every,
            times: raw.times.unwrap_or(1),
            apart,
            name: word.name,
            on: on.or(from),
            to,
            named: raw.named.clone(),
            lasts,
            action,
        })
    }

    /// Returns the time of each repetition.
    pub fn start_times(&self) -> impl DoubleEndedIterator<Item = Span> {
        let (at, every) = (self.at, self.every);
        (0..u64::from(self.times))
            .map(move |n| Span(at.0.saturating_add(every.0.saturating_mul(n))))
    }
}

fn action(
    word: &str,
    raw: &RawStep,
    path: &str,
    base: Quality,
    problems: &mut Problems,
) -> Option<Action> {
    let service = || raw.service.clone().unwrap_or_default();
    let by = |problems: &mut Problems, default: &str| {
        let text = raw.by.as_deref().unwrap_or(default);
        problems.take(path, "by", amount::span(text))
    };
    let share = |problems: &mut Problems, default: &str| {
        problems.take(path, "share", amount::share(raw.share.as_deref().unwrap_or(default)))
    };
    let degraded = |base, problems: &mut Problems| {
        quality(base, [&raw.loss, &raw.duplicated, &raw.reordered], &raw.delay, path, problems)
    };
    let no_delay = Quality { delay: (Span::ZERO, Span::ZERO), ..Quality::default() };
    Some(match word {
        "create" => {
            let spec = raw.spec.as_ref()?;
            Action::Create(service::spec(spec, &format!("{path}.spec"), problems))
        }
        "scale" => Action::Scale { service: service(), replicas: raw.replicas? },
        "update" => Action::Update { service: service() },
        "load" => Action::Load {
            service: service(),
            milli: problems.take(path, "cpus", amount::cores(raw.cpus?)),
        },
        "remove" => Action::Remove { service: service() },
        "drain" => Action::Availability("drain"),
        "activate" => Action::Availability("active"),
        "pause" => Action::Availability("pause"),
        "crash" => Action::Crash { new_disk: disk_is(raw, "new", path, problems) },
        "boot" => Action::Boot,
        "reboot" => Action::Reboot,
        "shutdown" => Action::Shutdown,
        "restart-shoal" => Action::RestartShoal,
        "kill-shoal" => Action::KillShoal,
        "start-shoal" => Action::StartShoal,
        "freeze" => Action::Freeze,
        "stall" => Action::Stall,
        "cpu-limit" => Action::CpuLimit(share(problems, "100%")),
        "thaw" => Action::Thaw,
        "slow" => Action::Slow(by(problems, "1ms")),
        "partition" => Action::Partition,
        "bridge" => Action::Bridge,
        "one-way" => Action::OneWay,
        "network" => Action::Network(degraded(base, problems)),
        // A link's degradation is applied on top of the baseline.
        "link" => Action::Link(degraded(no_delay, problems)),
        "garbage" => Action::Garbage(share(problems, "10%")),
        "engine-hang" => Action::EngineHang,
        "engine-restart" => Action::EngineRestart { containers: raw.containers.unwrap_or(false) },
        "engine-slow" => Action::EngineSlow {
            start: raw.start.as_ref().map(|texts| problems.take(path, "start", range(texts))),
            fails: share(problems, "0%"),
        },
        "container-dies" => Action::ContainerDies { service: raw.service.clone() },
        "container-removed" => Action::ContainerRemoved { service: raw.service.clone() },
        "disk-full" => Action::DiskFull,
        "disk-slow" => Action::DiskSlow(by(problems, "15s")),
        "disk-lies" => Action::DiskLies,
        "sync-fails" => Action::SyncFails,
        "slow-pull" => Action::SlowPull(by(problems, "45s")),
        "crash-loop" => Action::CrashLoop,
        "torn-write" => Action::TornWrite { damaged: disk_is(raw, "damaged", path, problems) },
        "copy-disk" => Action::CopyDisk,
        "restore-disk" => Action::RestoreDisk,
        "clone" => Action::Clone,
        "downgrade" => Action::Downgrade,
        "upgrade" => Action::Upgrade,
        "clock" => {
            let text = raw.by.as_deref().unwrap_or("0");
            Action::Clock { ms: problems.take(path, "by", amount::offset_ms(text)) }
        }
        "heal" => Action::Heal,
        _ => Action::Note(raw.by.clone().unwrap_or_default()),
    })
}

/// Whether the `disk` key is `other` rather than `kept`.
fn disk_is(raw: &RawStep, other: &str, path: &str, problems: &mut Problems) -> bool {
    match raw.disk.as_deref() {
        None | Some("kept") => false,
        Some(word) if word == other && raw.lasts.is_some() => true,
        Some(word) if word == other => {
            let text = format!(
                "\"{other}\" requires `for`, after which the host boots with an empty disk"
            );
            problems.add(path, "disk", text);
            false
        }
        Some(word) => {
            problems.add(path, "disk", format!("'{word}' is not one of kept, {other}"));
            false
        }
    }
}
