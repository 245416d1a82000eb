//! Refuses the cron expressions that other schedulers read differently. An expression is usually pasted from one of them, and no
//! reading is right for all authors.

use crate::error::ScheduleError;

/// Checks an expression that the parser has accepted.
pub(super) fn check(expression: &str) -> Result<(), ScheduleError> {
    // A nickname such as `@daily` has no fields.
    let fields: Vec<&str> = expression.split_whitespace().collect();
    let [.., day, _month, weekday] = fields[..] else { return Ok(()) };

    // In a crontab, either field is enough, unless one begins with `*`. Spring needs both. A `+` says that both must match.
    let is_restricted = |field| !matches!(field, "*" | "?");
    if is_restricted(day) && is_restricted(weekday) && !weekday.starts_with('+') {
        return Err(ScheduleError::DayAndWeekday { expression: expression.to_owned() });
    }

    // Quartz, which needs the `?`, counts from Sunday as 1. A step without a range ends with the week, on Saturday or on Sunday.
    let is_ambiguous = |item: &str| day == "?" && has_numbered_day(item) || is_step_without_range(item);
    if weekday.split(',').any(is_ambiguous) {
        return Err(ScheduleError::Weekday { expression: expression.to_owned() });
    }
    Ok(())
}

/// The numbers in `MON#1` and `MON-FRI/2` are no days.
fn has_numbered_day(item: &str) -> bool {
    item.split(['#', '/']).next().is_some_and(|days| days.contains(|c: char| c.is_ascii_digit()))
}

fn is_step_without_range(item: &str) -> bool {
    item.split_once('/').is_some_and(|(days, _)| !days.contains(['*', '-']))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use crate::{error::ScheduleError, lease::Schedule};

    #[test]
    fn restricted_day_beside_a_restricted_weekday_is_refused() {
        for expression in ["0 3 1-7 * */7", "0 3 */2 * MON", "0 0 9 1-7 * MON", "0 3 1-31 * 1", "0 3 L * 0-6"]
        {
            assert_matches!(
                Schedule::new(expression, None),
                Err(ScheduleError::DayAndWeekday { .. }),
                "{expression}"
            );
        }
    }

    #[test]
    fn weekday_that_depends_on_the_start_of_the_week_is_refused() {
        for expression in [
            "0 0 9 ? * 2-6",
            "0 9 ? * 6#3",
            "0 0 9 ? * 6L",
            "0 0 9 ? * MON,4",
            "0 9 * * 1/2",
            "0 9 * * MON/2",
        ] {
            assert_matches!(
                Schedule::new(expression, None),
                Err(ScheduleError::Weekday { .. }),
                "{expression}"
            );
        }
    }
}
