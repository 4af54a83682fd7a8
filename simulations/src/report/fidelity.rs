//! The report section on the accuracy of modelled gossip, from the recorded output of `shoal simulate fidelity`.

use std::fmt::Write as _;

use super::svg::escape;
use crate::workloads::fidelity::{Comparison, MARGIN_MS, MARGIN_PERCENT, recorded};
use crate::world::Fidelity;

/// How facts propagated between the nodes of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GossipMode {
    /// Real chitchat.
    Chitchat,
    /// The model of chitchat.
    Modelled,
    /// For very large clusters: a few cohorts, whose members receive each fact simultaneously.
    Cohorts,
}

impl GossipMode {
    pub fn from_fidelity(gossip: Fidelity) -> Self {
        if gossip == Fidelity::Real { Self::Chitchat } else { Self::Modelled }
    }
}

pub(super) fn section(gossip_mode: GossipMode) -> String {
    let text = match gossip_mode {
        GossipMode::Modelled => return modelled(),
        GossipMode::Chitchat => "This run used real chitchat.",
        GossipMode::Cohorts => {
            "In a cluster of this size, nodes are grouped into a few cohorts. An update reaches a whole cohort at once, after a delay sampled from simulations of smaller clusters (<code>shoal simulate fleet --measure</code>). Gossip traffic is estimated from the model."
        }
    };
    format!("<section id=\"gossip\"><h2>Gossip</h2>\n<p>{text}</p></section>\n")
}

fn modelled() -> String {
    let mut page = format!(
        "<section id=\"gossip\"><h2>Gossip</h2>\n<p>Gossip was modelled in this run. The tables compare the same updates and outage under real chitchat and under the model, as last recorded by <code>shoal simulate fidelity</code>. Values agree if they differ by at most {MARGIN_PERCENT}%, or by {MARGIN_MS} ms for times.</p>\n"
    );
    for comparison in recorded() {
        page.push_str(&table(&comparison));
    }
    page.push_str("</section>\n");
    page
}

fn table(comparison: &Comparison) -> String {
    let mut page = format!(
        "<div class=\"wide\"><table><thead><tr><th>{} hosts, seed {}</th><th>chitchat</th><th>model</th><th></th></tr></thead><tbody>\n",
        comparison.hosts, comparison.seed
    );
    for pair in &comparison.pairs {
        let show = |value: Option<u64>| {
            value.map_or_else(|| "never".to_owned(), |value| format!("{value} {}", pair.unit))
        };
        let (class, word) = if pair.agree { ("good", "agree") } else { ("bad", "differ") };
        // Writing into a string cannot fail.
        let _ = writeln!(
            page,
            "<tr><td>{}</td><td>{}</td><td>{}</td><td><span class=\"{class}\">{word}</span></td></tr>",
            escape(&pair.metric),
            show(pair.real),
            show(pair.modelled),
        );
    }
    page.push_str("</tbody></table></div>\n");
    page
}
