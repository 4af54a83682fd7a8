//! The demo's output.

use super::watch::Recovery;
use super::{Member, Replica, SERVICE, seconds};
use crate::exit::Outcome;
use crate::output::{Colour, Palette, stream_line};

/// Prints one line per node with its replicas.
pub(super) fn print_placement(members: &[Member], replicas: &[Replica]) -> Outcome {
    let palette = Palette::stdout();
    for member in members {
        if !member.alive {
            stream_line(palette.paint(Colour::Red, &format!("  {:<8} dead", member.name)))?;
            continue;
        }
        let slots: Vec<String> = replicas
            .iter()
            .filter(|replica| replica.node == member.id)
            .map(|replica| format!("{SERVICE}.{}", replica.slot))
            .collect();
        let bar = palette.paint(Colour::Green, &"█".repeat(slots.len()));
        stream_line(format!("  {:<8} {:>3} {bar} {}", member.name, slots.len(), slots.join(" ")))?;
    }
    Ok(())
}

/// Prints the measured recovery times.
pub(super) fn print_recovery(
    recovery: &Recovery,
    victim: &str,
    replicas: usize,
    lost: usize,
) -> Outcome {
    let palette = Palette::stdout();
    let line = |event: String, after: Option<std::time::Duration>| {
        let after =
            after.map_or("not observed".to_owned(), |time| format!("after {}", seconds(time)));
        stream_line(format!("  {event:<42} {}", palette.paint(Colour::Bold, &after)))
    };
    line(format!("{victim} is declared down"), recovery.down)?;
    if lost > 0 {
        line("the first lost replica is running again".to_owned(), recovery.first)?;
    }
    line(format!("all {replicas} replicas run again"), Some(recovery.all_running))?;
    let kept = replicas.saturating_sub(lost);
    if recovery.moved == 0 {
        stream_line(format!("  the other {kept} replicas were unaffected"))
    } else {
        stream_line(format!(
            "  {} of the other {kept} replicas were restarted or moved",
            recovery.moved
        ))
    }
}
