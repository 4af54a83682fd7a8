use super::*;
use crate::checks::Invariant;
use crate::kernel::time::Span;
use crate::metrics::Mark;
use crate::models::links::HostIx;
use crate::report::history::HostRow;
use crate::run::snapshot::Sample;

fn secs(at: u64) -> At {
    At::ZERO + Span::secs(at)
}

fn history(hosts: usize, seconds: u64) -> History {
    let row = |n: usize| HostRow {
        name: format!("<host-{n}>"),
        states: vec![
            (secs(1), HostState::Up),
            (secs(60), HostState::Off),
            (secs(90), HostState::Up),
        ],
        replicas: vec![(secs(1), 4), (secs(60), 0), (secs(95), 4)],
    };
    let sample =
        |at| Sample { at: secs(at), desired: 8, ready: 8 - (at % 60) / 30, ..Sample::default() };
    History { samples: (1..seconds).map(sample).collect(), hosts: (0..hosts).map(row).collect() }
}

fn page(hosts: usize, seconds: u64, violations: &[Violation]) -> String {
    let mut metrics = RunMetrics::default();
    metrics.marks.push(Mark {
        at: secs(60),
        until: Some(secs(90)),
        kind: MarkKind::Fault,
        text: "crash <host-1>".to_owned(),
        hosts: vec![HostIx(1)],
    });
    metrics.verdicts.push((
        secs(63),
        membership::id::NodeId(1),
        membership::member::MemberState::Down,
    ));
    let summary = RunSummary {
        name: "a&b".to_owned(),
        violations: violations.len() as u64,
        ..RunSummary::default()
    };
    html(&ReportInput {
        title: "A <script>alert(1)</script> title",
        about: "about",
        look_at: "",
        summary: &summary,
        metrics: &metrics,
        violations,
        history: &history(hosts, seconds),
        origin: secs(30),
        start_ms: (200, 1500),
        gossip_mode: GossipMode::Modelled,
        replay: "simulations scenario 'x' --seed 1",
    })
}

/// Checks that all elements are closed and properly nested, which is enough for a browser to render the page as
/// intended.
fn is_balanced(page: &str) -> Result<(), String> {
    const VOID_ELEMENTS: [&str; 3] = ["meta", "br", "!doctype"];
    let mut open: Vec<&str> = Vec::new();
    for piece in page.split('<').skip(1) {
        let (tag, _) = piece.split_once('>').ok_or(format!("unterminated tag: {piece}"))?;
        let name = tag.split_whitespace().next().unwrap_or_default();
        if let Some(closing) = name.strip_prefix('/') {
            if open.pop() != Some(closing) {
                return Err(format!("</{closing}> closes nothing"));
            }
        } else if !tag.ends_with('/') && !VOID_ELEMENTS.contains(&name) {
            open.push(name);
        }
    }
    if open.is_empty() { Ok(()) } else { Err(format!("left open: {open:?}")) }
}

#[test]
fn page_is_well_formed_and_escapes_external_text() {
    let violation = Violation {
        at: secs(1),
        check: Invariant::DuplicateReplicas,
        text: "<b>two</b>".to_owned(),
    };
    let page = page(4, 200, &[violation]);
    assert_eq!(is_balanced(&page), Ok(()));
    assert!(!page.contains("<script") && !page.contains("<host-") && !page.contains("<b>two"));
    assert!(page.contains("&lt;script&gt;") && page.contains("a&amp;b"));
    assert!(page.contains("1 violation") && page.contains("crash &lt;host-1&gt;"));
    for fetched in ["http://", "https://", "src=", "url(", "@import", "<link"] {
        assert!(!page.contains(fetched), "{fetched}");
    }
}

#[test]
fn crash_report_includes_baselines_labelled_as_models() {
    let page = page(4, 200, &[]);
    assert!(page.contains("models of documented settings, not measurements"));
    assert!(page.contains("1 of 4 with 4 replicas"));
    for name in ["Docker Swarm (model)", "Nomad (model)", "Kubernetes (model)", "dispatcher.go"] {
        assert!(page.contains(name), "{name}");
    }
}

#[test]
fn long_runs_of_many_hosts_stay_small() {
    let page = page(900, 40_000, &[]);
    assert!(page.len() < 600_000, "{} bytes", page.len());
    assert!(page.contains("15 hosts share a row"));
    assert_eq!(is_balanced(&page), Ok(()));
}

#[test]
fn empty_run_renders_a_valid_page() {
    let (summary, metrics, history) =
        (RunSummary::default(), RunMetrics::default(), History::default());
    let page = html(&ReportInput {
        title: "nothing",
        about: "",
        look_at: "",
        summary: &summary,
        metrics: &metrics,
        violations: &[],
        history: &history,
        origin: At::ZERO,
        start_ms: (1, 2),
        gossip_mode: GossipMode::Modelled,
        replay: "",
    });
    assert_eq!(is_balanced(&page), Ok(()));
    assert!(!page.contains("id=\"peers\""));
}
