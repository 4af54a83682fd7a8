//! Cron expressions, as in crontab(5): minute, hour, day of month, month and day of week.
//!
//! All members must find the same ticks, and Kubernetes reads some expressions differently from Vixie cron. A cron crate would
//! need each expression checked and rewritten for it, which is most of this code.

use jiff::tz::Offset;

use super::start_of;

/// The implementation whose reading of an expression applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    Vixie,
    /// The library robfig/cron, which Kubernetes uses. A step may exceed its range, and `*/2` counts as a restriction.
    Robfig,
}

impl Dialect {
    fn is_unrestricted(self, field: &str) -> bool {
        match self {
            Self::Vixie => field.starts_with(['*', '?']),
            Self::Robfig => field.split(',').any(|item| matches!(item, "*" | "?" | "*/1" | "?/1")),
        }
    }
}

struct Field {
    name: &'static str,
    min: u8,
    max: u8,
    /// Names for the values from `min` on.
    names: &'static [&'static str],
}

const MONTHS: [&str; 12] =
    ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
const FIELDS: [Field; 5] = [
    Field { name: "minute", min: 0, max: 59, names: &[] },
    Field { name: "hour", min: 0, max: 23, names: &[] },
    Field { name: "day of month", min: 1, max: 31, names: &[] },
    Field { name: "month", min: 1, max: 12, names: &MONTHS },
    // Both 0 and 7 are Sunday.
    Field { name: "day of week", min: 0, max: 7, names: &WEEKDAYS },
];

impl Field {
    fn parse_value(&self, text: &str) -> Result<u8, String> {
        let named = (self.min..).zip(self.names).find(|(_, name)| name.eq_ignore_ascii_case(text));
        let value = named.map(|(value, _)| value).or_else(|| text.parse().ok());
        value.filter(|value| (self.min..=self.max).contains(value)).ok_or_else(|| {
            let (name, min, max) = (self.name, self.min, self.max);
            format!("the {name} must be from {min} to {max}, not '{}'", text.escape_debug())
        })
    }

    /// Returns the matching values as a bit set.
    fn parse(&self, text: &str, dialect: Dialect) -> Result<u64, String> {
        let mut values = 0;
        let end = if dialect == Dialect::Robfig && self.names == WEEKDAYS { 6 } else { self.max };
        for item in text.split(',') {
            let (range, step) = item.split_once('/').map_or((item, None), |(a, b)| (a, Some(b)));
            let (first, last) = match range.split_once('-') {
                _ if range == "*" || range == "?" => (self.min, self.max),
                Some((first, last)) => (self.parse_value(first)?, self.parse_value(last)?),
                None if step.is_some() => (self.parse_value(range)?, end),
                None => (self.parse_value(range)?, self.parse_value(range)?),
            };
            // A range of weekdays may end on Sunday.
            let last = if self.names == WEEKDAYS && last == 0 && first > 0 { 7 } else { last };
            if first > last {
                return Err(format!("the {} range {range} ends before it begins", self.name));
            }
            // A longer step would match only the first value: */90 does not mean every 90 minutes.
            let longest = self.max - self.min + 1;
            let step = step.map_or(Some(1), |step| match dialect {
                Dialect::Vixie => step.parse::<u8>().ok(),
                Dialect::Robfig => u8::try_from(step.parse::<u64>().ok()?.min(longest.into())).ok(),
            });
            let step = step.filter(|step| (1..=longest).contains(step));
            let step =
                step.ok_or_else(|| format!("the {} step must be from 1 to {longest}", self.name))?;
            values =
                (first..=last).step_by(step.into()).fold(values, |all, value| all | 1 << value);
        }
        Ok(values)
    }
}

/// A set of local times. Times are minutes since 1970-01-01 00:00 on the local calendar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Expression {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Both day fields are restricted, so a day has to match only one of them.
    matches_either_day: bool,
}

impl Expression {
    /// # Errors
    /// Names the field that is invalid.
    pub(super) fn parse(text: &str, dialect: Dialect) -> Result<Self, String> {
        let text = match text {
            "@hourly" => "0 * * * *",
            "@daily" | "@midnight" => "0 0 * * *",
            "@weekly" => "0 0 * * 0",
            "@monthly" => "0 0 1 * *",
            "@yearly" | "@annually" => "0 0 1 1 *",
            other => other,
        };
        let words: Vec<&str> = text.split_whitespace().collect();
        let [minute, hour, day, month, weekday] = words[..] else {
            return Err("expected five fields (minute, hour, day of month, month, day of week), such as 0 3 * * *, or one of @hourly, @daily, @weekly, @monthly and @yearly".to_owned());
        };
        let weekdays = FIELDS[4].parse(weekday, dialect)?;
        Ok(Self {
            minutes: FIELDS[0].parse(minute, dialect)?,
            hours: FIELDS[1].parse(hour, dialect)?,
            days: FIELDS[2].parse(day, dialect)?,
            months: FIELDS[3].parse(month, dialect)?,
            weekdays: weekdays | weekdays >> 7,
            matches_either_day: [day, weekday].iter().all(|field| !dialect.is_unrestricted(field)),
        })
    }

    pub(super) fn matches_every_hour(&self) -> bool {
        self.hours.count_ones() == 24
    }

    pub(super) fn matches_day(&self, time: i64) -> bool {
        let Some(date) = start_of(time).map(|time| Offset::UTC.to_datetime(time)) else {
            return false;
        };
        let day = has(self.days, date.day());
        let weekday = has(self.weekdays, date.weekday().to_sunday_zero_offset());
        has(self.months, date.month())
            && if self.matches_either_day { day || weekday } else { day && weekday }
    }

    pub(super) fn matches_hour(&self, time: i64) -> bool {
        has(self.hours, time.div_euclid(60).rem_euclid(24)) && self.matches_day(time)
    }

    pub(super) fn matches(&self, time: i64) -> bool {
        has(self.minutes, time.rem_euclid(60)) && self.matches_hour(time)
    }
}

fn has(set: u64, value: impl Into<i64>) -> bool {
    set >> value.into() & 1 == 1
}
