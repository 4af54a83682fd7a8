//! How true the modelled gossip of a run is: what `simulations fidelity` last showed, kept with the program.

use std::fmt::Write as _;

use super::svg::escaped;
use crate::fidelity::{Comparison, MARGIN_MS, MARGIN_PERCENT, kept};
use crate::world::Fidelity;

/// How the nodes of a run heard of each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spreading {
    /// By chitchat itself.
    Chitchat,
    /// By the model of it.
    Modelled,
    /// Very large clusters: in a few groups that hear the same at the same moment.
    InGroups,
}

impl Spreading {
    pub fn by(gossip: Fidelity) -> Self {
        if gossip == Fidelity::Real { Self::Chitchat } else { Self::Modelled }
    }
}

pub(super) fn section(spreading: Spreading) -> String {
    let text = match spreading {
        Spreading::Modelled => return modelled(),
        Spreading::Chitchat => "This run was under chitchat itself.",
        Spreading::InGroups => {
            "In a cluster of this size nodes hear in a few groups: news comes to all of a group at once, after a delay drawn from what the simulation of smaller clusters shows (<code>simulations fleet --measure</code>). What gossip would send is counted by its model."
        }
    };
    format!("<section id=\"gossip\"><h2>Gossip</h2>\n<p>{text}</p></section>\n")
}

fn modelled() -> String {
    let mut page = format!(
        "<section id=\"gossip\"><h2>Gossip</h2>\n<p>Gossip was modelled in this run. The same news and the same outage under chitchat itself and under the model, as <code>simulations fidelity</code> showed them last; the two are taken to agree where they lie less than {MARGIN_PERCENT}% apart, or {MARGIN_MS} ms for times.</p>\n"
    );
    for comparison in kept() {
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
        let (class, word) = if pair.agree { ("good", "agree") } else { ("bad", "apart") };
        // Writing into a string cannot fail.
        let _ = writeln!(
            page,
            "<tr><td>{}</td><td>{}</td><td>{}</td><td><span class=\"{class}\">{word}</span></td></tr>",
            escaped(&pair.what),
            show(pair.real),
            show(pair.modelled),
        );
    }
    page.push_str("</tbody></table></div>\n");
    page
}
