//! [`Schedule`]: turns a cron expression and a time zone into slots. Only a single start looks at this machine.

use std::iter::successors;

use croner::{
    Cron,
    parser::{CronParser, FixedTimeRule, Year},
};
use jiff::{
    Timestamp, ZonedDateTime,
    tz::{TimeZone, TimeZoneDatabase},
};

use super::{dialects, host_zone};
use crate::{
    error::job::{EXPRESSION_BYTES_MAX, ScheduleError, ZONE_BYTES_MAX},
    runtime::clock,
    state_machine::Slot,
};

/// A scheduler may fire this much too early, or by a tenth of the slot if that is less.
const EARLY_MS_MAX: u64 = 5_000;
const HOUR_MS: u64 = 3_600_000;

/// A cron expression in a time zone.
#[derive(Debug, Clone)]
pub struct Schedule {
    cron: Cron,
    expression: String,
    zone: TimeZone,
    is_zone_named: bool,
    hash: u32,
}

impl Schedule {
    /// The default zone is UTC.
    ///
    /// # Errors
    /// [`ScheduleError`] if the expression or the zone is wrong.
    pub fn new(expression: &str, zone: Option<&str>) -> Result<Self, ScheduleError> {
        // The other errors repeat these texts.
        let (name, is_zone_named) = (zone.unwrap_or("UTC"), zone.is_some());
        if expression.len() > EXPRESSION_BYTES_MAX {
            return Err(ScheduleError::ExpressionTooLong { bytes: expression.len() });
        }
        if name.len() > ZONE_BYTES_MAX {
            return Err(ScheduleError::ZoneTooLong { bytes: name.len() });
        }

        // With croner's default rule, `15,45 2 * * *` is skipped in spring and doubled in autumn. With a year, a schedule would end.
        // A sloppy range is one such as `0/15`.
        let parser = CronParser::builder()
            .fixed_time_rule(FixedTimeRule::NoWildcard)
            .year(Year::Disallowed)
            .sloppy_ranges(true)
            .build();
        let cron = parser.parse(expression).map_err(|error| {
            let field = wrong_field(&parser, expression).map_or_default(|field| format!(", in {field}"));
            let detail = format!("{}{field}", error.to_string().trim_end_matches('.'));
            ScheduleError::Expression { expression: expression.to_owned(), detail }
        })?;
        dialects::check(expression)?;

        // Never the host's data, so that all hosts with one build name the same slots.
        let zone = TimeZoneDatabase::bundled().get(name).ok().filter(|zone| !zone.is_unknown());
        let zone = zone.ok_or_else(|| ScheduleError::Zone { zone: name.to_owned() })?;

        let words: Vec<&str> = expression.split_whitespace().chain([name]).collect();
        let hash = crc32fast::hash(words.join(" ").to_lowercase().as_bytes());
        Ok(Self { cron, expression: expression.to_owned(), zone, is_zone_named, hash })
    }

    /// Checks that the scheduler of a single start means the same times. If it fires by another zone, several starts can fall into one
    /// slot, and all but the first are skipped silently.
    ///
    /// # Errors
    /// [`ScheduleError::ZoneNeeded`].
    pub fn check_single_start(&self) -> Result<(), ScheduleError> {
        let now = clock::wall_unix_ms();
        if self.is_zone_named || host_zone::offsets().into_iter().all(|offset| self.fits_offset(offset, now))
        {
            return Ok(());
        }
        Err(ScheduleError::ZoneNeeded { expression: self.expression.clone(), host_zone: host_zone::name() })
    }

    /// Whether each start gets a slot of its own, if the scheduler is this many seconds ahead of UTC.
    fn fits_offset(&self, offset_s: i32, now_unix_ms: u64) -> bool {
        if offset_s == 0 {
            return true;
        }
        if !self.has_every_hour() {
            return false;
        }

        // India's `0,15 * * * *` starts at 30 and 45, in one slot. All hours are alike, so one shows that.
        let shift_ms = (-i64::from(offset_s) * 1_000).rem_euclid(HOUR_MS.cast_signed()).cast_unsigned();
        if shift_ms == 0 {
            return true;
        }
        let slots = successors(self.slot_at(now_unix_ms).ok(), |slot| self.slot_at(slot.end_unix_ms).ok());
        slots.take_while(|slot| slot.start_unix_ms < now_unix_ms + HOUR_MS).all(|slot| {
            self.due_at(slot.start_unix_ms + shift_ms).ok() != self.due_at(slot.end_unix_ms + shift_ms).ok()
        })
    }

    /// Whether it has every hour of every day. Then its times are the same in all zones that differ by whole hours.
    fn has_every_hour(&self) -> bool {
        let pattern = &self.cron.pattern;
        let fields =
            [(&pattern.hours, 24), (&pattern.days, 31), (&pattern.months, 12), (&pattern.days_of_week, 7)];
        fields.iter().all(|(field, count)| field.values().len() >= *count)
    }

    /// The slot for a single start of the job, by this machine's clock.
    ///
    /// # Errors
    /// [`ScheduleError::NoTime`].
    pub fn due_slot(&self) -> Result<Slot, ScheduleError> {
        self.due_at(clock::wall_unix_ms())
    }

    /// The slot that contains this time, or the next one if it is about to begin.
    fn due_at(&self, unix_ms: u64) -> Result<Slot, ScheduleError> {
        let present = self.slot_at(unix_ms)?;
        let is_early =
            present.end_unix_ms.saturating_sub(unix_ms) <= EARLY_MS_MAX.min(present.length_ms() / 10);
        if is_early { self.slot_at(present.end_unix_ms) } else { Ok(present) }
    }

    /// The slot that contains this time.
    pub(crate) fn slot_at(&self, unix_ms: u64) -> Result<Slot, ScheduleError> {
        let time = self.in_zone(unix_ms - unix_ms % 1_000);
        let to_unix_ms = |found: Option<ZonedDateTime>| {
            let unix_ms = found.and_then(|time| u64::try_from(time.timestamp().as_millisecond()).ok());
            unix_ms.ok_or_else(|| ScheduleError::NoTime { expression: self.expression.clone() })
        };
        Ok(Slot {
            start_unix_ms: to_unix_ms(self.cron.find_previous_occurrence(&time, true).ok())?,
            end_unix_ms: to_unix_ms(self.cron.find_next_occurrence(&time, false).ok())?,
            schedule: self.hash,
        })
    }

    pub(crate) fn in_zone(&self, unix_ms: u64) -> ZonedDateTime {
        let timestamp = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
        timestamp.unwrap_or(Timestamp::MAX).to_zoned_datetime(self.zone.clone())
    }
}

/// The first field that is also refused by itself. The parser's errors name none.
fn wrong_field(parser: &CronParser, expression: &str) -> Option<String> {
    const FIELDS: [&str; 6] = ["second", "minute", "hour", "day", "month", "weekday"];
    let words: Vec<&str> = expression.split_whitespace().collect();
    let first = FIELDS.len().checked_sub(words.len()).filter(|first| *first <= 1)?;

    (first..FIELDS.len()).zip(words).find_map(|(at, word)| {
        let mut alone = ["*"; FIELDS.len()];
        alone[at] = word;
        parser.parse(&alone.join(" ")).is_err().then(|| format!("the {} {word:?}", FIELDS[at]))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unix_ms(time: &str) -> u64 {
        time.parse::<Timestamp>().unwrap().as_millisecond() as u64
    }

    /// The local times of the slots that follow this time. Each moment of a slot must name that slot.
    fn starts(expression: &str, zone: &str, after: &str, count: usize) -> Vec<String> {
        let schedule = Schedule::new(expression, Some(zone)).unwrap();
        let mut slot = schedule.slot_at(unix_ms(after)).unwrap();
        let next = |_| {
            let end = slot.end_unix_ms;
            slot = schedule.slot_at(end).unwrap();
            assert_eq!(slot.start_unix_ms, end);
            for time in (end..slot.end_unix_ms).step_by(299_999).chain([slot.end_unix_ms - 1]) {
                assert_eq!(
                    schedule.slot_at(time).unwrap(),
                    slot,
                    "{expression} at {}",
                    schedule.in_zone(time)
                );
            }
            schedule.in_zone(end).strftime("%d %H:%M%z").to_string()
        };
        (0..count).map(next).collect()
    }

    #[test]
    fn fixed_time_runs_once_at_each_change_of_time() {
        let spring = starts("30 2 * * *", "Europe/Berlin", "2027-03-27T00:00Z", 3);
        assert_eq!(spring, ["27 02:30+0100", "28 03:00+0200", "29 02:30+0200"]);
        let autumn = starts("15,45 2 * * *", "Europe/Berlin", "2027-10-30T12:00Z", 3);
        assert_eq!(autumn, ["31 02:15+0200", "31 02:45+0200", "01 02:15+0100"]);
        let steps = starts("0 */6 * * *", "Europe/Berlin", "2027-03-27T20:00Z", 3);
        assert_eq!(steps, ["28 00:00+0100", "28 06:00+0200", "28 12:00+0200"]);
    }

    #[test]
    fn slots_have_neither_gaps_nor_overlaps_at_any_change_of_time() {
        let changes = [
            ("Europe/Berlin", "2027-03-27T22:00Z"),
            ("Europe/Berlin", "2027-10-30T22:00Z"),
            ("Australia/Lord_Howe", "2027-04-03T12:00Z"),
            ("Australia/Lord_Howe", "2027-10-02T12:00Z"),
            ("America/Santiago", "2027-04-04T00:00Z"),
            ("America/Santiago", "2027-09-05T00:00Z"),
        ];
        for (zone, before) in changes {
            for (expression, count) in [
                ("*/20 * * * *", 24),
                ("0 * * * *", 8),
                ("15,45 1-3 * * *", 8),
                ("@daily", 2),
                ("30 23 * * *", 2),
            ] {
                assert_eq!(starts(expression, zone, before, count).len(), count);
            }
        }
    }

    #[test]
    fn start_just_before_a_slot_names_that_slot() {
        for (expression, time, expected) in [
            ("0 2 * * *", "2027-01-05T01:59:54.9Z", "2027-01-04T02:00Z"),
            ("0 2 * * *", "2027-01-05T01:59:55Z", "2027-01-05T02:00Z"),
            ("0 2 * * *", "2027-01-05T02:00Z", "2027-01-05T02:00Z"),
            ("*/2 * * * * *", "2027-01-05T00:00:01.7Z", "2027-01-05T00:00Z"),
            ("*/2 * * * * *", "2027-01-05T00:00:01.8Z", "2027-01-05T00:00:02Z"),
        ] {
            let slot = Schedule::new(expression, None).unwrap().due_at(unix_ms(time)).unwrap();
            assert_eq!(slot.start_unix_ms, unix_ms(expected), "{expression} at {time}");
        }
    }

    #[test]
    fn wrong_schedule_is_refused_with_its_cause() {
        for (expression, zone, expected) in [
            ("", "UTC", "empty"),
            ("0 2 * *", "UTC", "fields"),
            ("0 25 * * *", "UTC", "out of bounds, in the hour \"25\""),
            ("0 0 2 * * MONDAY,X", "UTC", "in the weekday"),
            ("0 0 0 1 1 * 2030", "UTC", "no cron expression"),
            ("@reboot", "UTC", "no cron expression"),
            ("0 0 30 2 *", "UTC", "matches no time"),
            ("0 2 * * *", "Europe/Berln", "no time zone"),
            ("0 2 * * *", "Etc/Unknown", "no time zone"),
            ("0 2 * * *", "", "no time zone"),
        ] {
            let error = Schedule::new(expression, Some(zone)).and_then(|it| it.due_slot()).unwrap_err();
            assert!(error.to_string().contains(expected), "{expression} in {zone}: {error}");
        }
    }

    #[test]
    fn refusal_is_short_and_has_no_control_character() {
        let long = "1,".repeat(1 << 20);
        for (expression, zone, expected) in [
            (&*long, "UTC", "the limit is 1024"),
            ("@daily", &*long, "the limit is 64"),
            ("0 2 * * \x1b[8m", "UTC", "no cron expression"),
            ("0 2 * \u{202e}JAN1 *", "UTC", "no cron expression"),
            ("@daily", "\x1b[8m", "no time zone"),
        ] {
            let message = Schedule::new(expression, Some(zone)).unwrap_err().to_string();
            assert!(message.contains(expected) && message.len() < 500, "{message:.600?}");
            assert!(!message.contains(['\x1b', '\u{202e}']), "{message:?}");
        }
    }

    #[test]
    fn expressions_of_other_dialects_and_the_remedies_have_their_meaning() {
        // The first of February is a Monday.
        for (expression, expected) in [
            ("0/15 * * * *", ["01 12:15", "01 12:30"]),
            ("0 5/20 * ? * *", ["01 12:05", "01 12:25"]),
            ("0 9 * * TUE#2", ["09 09:00", "09 09:00"]),
            ("0 9 1-7 * +SUN", ["07 09:00", "07 09:00"]),
            ("0 0 9 ? * FRI#3,MON-WED/2", ["03 09:00", "08 09:00"]),
            ("0 0 9 15 * ?", ["15 09:00", "15 09:00"]),
            ("0 9 * * 6,7", ["06 09:00", "07 09:00"]),
        ] {
            let expected = expected.map(|time| format!("{time}+0000"));
            assert_eq!(starts(expression, "UTC", "2027-02-01T12:00Z", 2), expected, "{expression}");
        }
    }

    #[test]
    fn only_a_schedule_with_every_hour_of_every_day_fits_each_zone() {
        let fits = |expression| Schedule::new(expression, None).unwrap().has_every_hour();
        assert_eq!(["@hourly", "*/5 * * * * *", "7 0-23 * 1-12 0-6", "0 0 */1 ? * *"].map(fits), [true; 4]);
        assert_eq!(
            ["@daily", "0 */2 * * *", "* * 1-30 * *", "* * * 2-12 *", "* * * * 1-6"].map(fits),
            [false; 5]
        );
    }

    #[test]
    fn hourly_schedule_fits_a_fraction_of_an_hour_unless_two_starts_share_a_slot() {
        let (india, nepal, newfoundland, new_york) = (19_800, 20_700, -12_600, -18_000);
        for (expression, offset_s, expected) in [
            ("@hourly", india, true),
            ("*/20 * * * *", nepal, true),
            ("*/7 * * * *", newfoundland, true),
            ("0,15 * * * *", new_york, true),
            ("0,15 * * * *", india, false),
            ("0,15 * * * *", newfoundland, false),
            ("0,30 0 * * * *", nepal, false),
            ("@daily", 0, true),
            ("@daily", new_york, false),
        ] {
            let fits =
                Schedule::new(expression, None).unwrap().fits_offset(offset_s, unix_ms("2027-01-05T01:40Z"));
            assert_eq!(fits, expected, "{expression} at {offset_s}");
        }
    }

    #[test]
    fn hash_differs_by_expression_and_zone_but_not_by_spelling() {
        let hash = |expression, zone| Schedule::new(expression, zone).unwrap().hash;
        assert_eq!(hash("0 2 * * MON", None), hash(" 0  2 * * mon", Some("utc")));
        assert_ne!(hash("0 2 * * *", None), hash("0 3 * * *", None));
        assert_ne!(hash("0 2 * * *", None), hash("0 2 * * *", Some("Europe/London")));
    }
}
