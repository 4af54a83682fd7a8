//! The node labels that queue a host to drain in turn, and that limit its turn to a window.

use membership::time::Wall;

/// Host label: The host is `queued` to [drain in turn](docs/operations/hosts.md#draining-hosts-in-turn), or its turn
/// has `begun`.
pub const DRAIN_LABEL: &str = "shoal.drain";
/// The value of [`DRAIN_LABEL`] for a host that waits for its turn.
pub const QUEUED: &str = "queued";
/// Host label: The time to which the host's turn is limited.
pub const WINDOW_LABEL: &str = "shoal.drain.window";
const DAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
const MINUTES_PER_DAY: u64 = 24 * 60;
/// 1 January 1970 was a Thursday.
const FIRST_WEEKDAY: u64 = 3;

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

    pub fn is_open(&self, wall: Wall) -> bool {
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
