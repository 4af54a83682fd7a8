//! Drains in turn. A node label queues a host, and the host drains itself when no other member is drained or away.

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::{Millis, Wall};
use shoal_model::io::answers::Availability;

use crate::view::View;
use crate::view::members::NodeSettings;

/// Host label: The host is `queued` to [drain in turn](docs/operations/hosts.md#draining-hosts-in-turn), or its turn
/// has `begun`.
pub const DRAIN_LABEL: &str = "shoal.drain";
/// Host label: The time to which the host's turn is limited.
pub const WINDOW_LABEL: &str = "shoal.drain.window";
const DAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
const MINUTES_PER_DAY: u64 = 24 * 60;
/// 1 January 1970 was a Thursday.
const FIRST_WEEKDAY: u64 = 3;
/// Hosts that are queued by one command must have heard of each other before the first begins.
const SETTLE: Millis = Millis(3_000);
/// Turns that began within this time of each other began without knowledge of each other.
const CONCURRENT: Millis = Millis(60_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DrainTurn {
    Queued,
    Begun,
}

impl DrainTurn {
    /// The value of [`DRAIN_LABEL`].
    pub fn name(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::Begun => "begun",
        }
    }

    pub(crate) fn of(settings: &NodeSettings) -> Option<Self> {
        let value = settings.labels.get(DRAIN_LABEL)?;
        [Self::Queued, Self::Begun].into_iter().find(|turn| turn.name() == value)
    }
}

/// The times in UTC at which a turn may begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Window {
    /// The days on which it opens, from Monday. Empty for all.
    days: Vec<u64>,
    /// Minutes since midnight.
    opens: u64,
    closes: u64,
}

impl Window {
    /// # Errors
    /// The expected form.
    pub fn parse(text: &str) -> Result<Self, String> {
        let minute = |text: &str| {
            let (hours, minutes) = text.split_once(':')?;
            let hours = hours.parse::<u8>().ok()?;
            let minutes = minutes.parse::<u8>().ok()?;
            Some(u64::from(hours) * 60 + u64::from(minutes))
                .filter(|minute| minutes < 60 && *minute <= MINUTES_PER_DAY)
        };
        let day = |name: &str| {
            (0..)
                .zip(DAYS)
                .find(|(_, day)| day.eq_ignore_ascii_case(name.trim()))
                .map(|(number, _)| number)
        };
        let parse = || {
            let (days, times) = text.trim().rsplit_once(' ').unwrap_or(("", text.trim()));
            let (opens, closes) = times.split_once('-')?;
            let days = days.split_terminator(',').map(day).collect::<Option<_>>()?;
            Some(Self { days, opens: minute(opens)?, closes: minute(closes)? })
                .filter(|window| window.opens != window.closes)
        };
        parse().ok_or_else(|| format!("expected a window in UTC such as 'Sat,Sun 22:00-04:00' or '02:00-04:00', got '{:.70}'", text.escape_debug().to_string()))
    }

    fn is_open(&self, wall: Wall) -> bool {
        // Time is counted from the opening, so that a window past midnight belongs to the day on which it opens.
        let since_opening =
            (wall.0 / 60_000 + FIRST_WEEKDAY * MINUTES_PER_DAY).saturating_sub(self.opens);
        // A window that closes before it opens spans midnight.
        let length = if self.closes > self.opens {
            self.closes - self.opens
        } else {
            self.closes + MINUTES_PER_DAY - self.opens
        };
        let day = since_opening / MINUTES_PER_DAY % 7;
        since_opening % MINUTES_PER_DAY < length
            && (self.days.is_empty() || self.days.contains(&day))
    }
}

fn is_window_open(settings: &NodeSettings, wall: Wall) -> bool {
    settings
        .labels
        .get(WINDOW_LABEL)
        .is_none_or(|text| Window::parse(text).is_ok_and(|window| window.is_open(wall)))
}

impl View {
    /// Why a queued member may not begin its turn, apart from its replicas and its place in the queue.
    pub(crate) fn drain_obstacle(&self, id: NodeId, wall: Wall) -> Option<String> {
        let settings = &self.members.get(id)?.settings;
        if !is_window_open(settings, wall) {
            return Some(format!(
                "its window is {} UTC",
                settings.labels.get(WINDOW_LABEL)?.escape_debug()
            ));
        }
        // A stamp from a clock that is ahead must not postpone the turn.
        let is_just_queued =
            wall.since(Wall(settings.stamp.ms)) < SETTLE && wall.0 >= settings.stamp.ms;
        if is_just_queued {
            return Some("it has just been queued".to_owned());
        }
        let mut members = self.members.iter().filter(|(_, member)| member.is_member());
        let (_, absent_member) = members
            .find(|(_, member)| member.state != MemberState::Alive || member.in_initial_sync())?;
        let is_drained = absent_member.settings.availability == Availability::Drain;
        Some(format!(
            "{} {}",
            absent_member.name(),
            if is_drained { "is drained" } else { "is not up" }
        ))
    }

    /// The queued members whose window is open, in the order of their turns.
    pub(crate) fn drain_queue(&self, wall: Wall) -> impl Iterator<Item = NodeId> {
        let queued_members = self.members.iter().filter(move |(_, member)| {
            member.is_member()
                && DrainTurn::of(&member.settings) == Some(DrainTurn::Queued)
                && is_window_open(&member.settings, wall)
        });
        queued_members.map(|(id, _)| id)
    }

    /// Whether a member with a lower id began its turn at the same time as this one.
    pub(crate) fn must_yield_turn(&self, id: NodeId) -> bool {
        let turn_start = |settings: &NodeSettings| {
            (DrainTurn::of(settings) == Some(DrainTurn::Begun)
                && settings.availability == Availability::Drain)
                .then_some(settings.stamp.ms)
        };
        let Some(own_start) = self.members.get(id).and_then(|member| turn_start(&member.settings))
        else {
            return false;
        };
        let mut lower_members =
            self.members.iter().filter(|(other, member)| *other < id && member.is_member());
        lower_members.any(|(_, member)| {
            turn_start(&member.settings)
                .is_some_and(|other_start| other_start.abs_diff(own_start) < CONCURRENT.0)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_that_crosses_midnight_belongs_to_its_first_day() {
        // 3 January 1970 was a Saturday.
        let at = |day: u64, hour: u64| Wall(((day - 1) * 24 + hour) * 3_600_000);
        let window = Window::parse("Sat, sun 22:00-02:00").unwrap();
        let open = [(3, 1), (3, 21), (3, 22), (4, 1), (4, 2), (5, 1), (5, 22)]
            .map(|(day, hour)| window.is_open(at(day, hour)));
        assert_eq!(open, [false, false, true, true, false, true, false]);
        assert!(Window::parse("00:00-24:00").unwrap().is_open(at(9, 23)));
        for text in
            ["", "Sun", "Sunday 02:00-04:00", "02:00-02:00", "02:60-04:00", "2-4", "25:00-04:00"]
        {
            assert!(Window::parse(text).is_err(), "{text}");
        }
    }
}
