//! The bodies of the requests for a lease, and the checks of fields that depend on each other.

use serde::{Deserialize, de::IgnoredAny};

use crate::{
    error::ScheduleError,
    http::{
        Problem,
        request_body::{default_if_null, invalid_field},
        whole_number::{SignedNumber, WholeNumber},
    },
    state_machine::Slot,
    types::{Mode, Name, NameSet},
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct AcquireBody {
    /// The lease covers this name, the `names` and the `subtrees`.
    name: Option<String>,
    names: Option<Vec<String>>,
    subtrees: Option<Vec<String>>,
    /// Instead of those: the lease is on the first of these names that is free.
    any_of: Option<Vec<String>>,
    /// Chosen by the caller: the same for each copy of the request.
    pub(super) lease_id: String,
    /// The caller's name, which others see as the holder.
    pub(super) agent: String,
    /// The program that the request belongs to, for the order of the queue. By default `agent`.
    pub(super) program: Option<String>,
    pub(super) ttl_ms: Option<WholeNumber>,
    #[serde(default, deserialize_with = "default_if_null")]
    pub(super) wait_ms: WholeNumber,
    #[serde(default, deserialize_with = "default_if_null")]
    pub(super) metadata: String,
    #[serde(default, deserialize_with = "default_if_null")]
    mode: ModeName,
    permits: Option<WholeNumber>,
    #[serde(default, deserialize_with = "default_if_null")]
    pub(super) lock_delay_ms: WholeNumber,
    /// The schedule of a job.
    cron: Option<String>,
    timezone: Option<String>,
    #[serde(default, deserialize_with = "default_if_null")]
    pub(super) retry_failed: bool,
    /// The lease id of the job's last attempt, which the caller has never seen as held.
    pub(super) unused_lease_id: Option<String>,
    /// These are refused, with the fields to write instead.
    once_per_ms: Option<IgnoredAny>,
    accept_repeats: Option<IgnoredAny>,
    late_ms: Option<IgnoredAny>,
    /// A log index that was applied before the caller chose the lease id.
    pub(super) seen: Option<WholeNumber>,
}

impl AcquireBody {
    /// The first name of the request, and its set, unless it is for one plain name.
    pub(in crate::http) fn requested_names(&self) -> Result<(Name, Option<NameSet>), Problem> {
        let set = match (&self.name, &self.names, &self.subtrees, &self.any_of) {
            (None, None, None, None) => {
                return Err(Problem::invalid("the body needs `name`, `names`, `subtrees` or `any_of`"));
            }
            (Some(name), None, None, None) => {
                return Ok((Name::new(name).map_err(invalid_field("name"))?, None));
            }
            (None, None, None, Some(names)) => NameSet::any(names).map_err(invalid_field("any_of"))?,
            (name, names, subtrees, None) => {
                NameSet::all(name.iter().chain(names.iter().flatten()), subtrees.iter().flatten()).map_err(
                    |error| Problem::invalid(format!("`name`, `names` or `subtrees` is not valid: {error}")),
                )?
            }
            (.., Some(_)) => {
                return Err(Problem::invalid(
                    "`any_of` asks for one of its names, so it can't be combined with `name`, `names` or `subtrees`; \
                     send two requests",
                ));
            }
        };
        Ok((set.first().clone(), set.unless_plain()))
    }

    /// The slot of a scheduled job, by this agent's clock.
    pub(super) fn slot(&self, mode: Mode) -> Result<Option<Slot>, Problem> {
        if self.once_per_ms.is_some() || self.accept_repeats.is_some() || self.late_ms.is_some() {
            return Err(Problem::invalid(
                r#"`once_per_ms`, `accept_repeats` and `late_ms` are not supported; send the job's schedule instead, as in `"cron": "0 2 * * *", "timezone": "Europe/Berlin"`"#,
            ));
        }
        match &self.cron {
            Some(_) if mode != Mode::Exclusive => Err(Problem::invalid(ScheduleError::Mode { mode })),
            Some(expression) => due_slot(expression, self.timezone.as_deref()).map(Some),
            None if self.timezone.is_some() => Err(Problem::invalid("`timezone` needs `cron`")),
            None if self.retry_failed => Err(Problem::invalid("`retry_failed` needs `cron`")),
            None => Ok(None),
        }
    }

    pub(in crate::http) fn mode(&self) -> Result<Mode, Problem> {
        match (&self.mode, self.permits) {
            (ModeName::Exclusive, None) => Ok(Mode::Exclusive),
            (ModeName::Shared, None) => Ok(Mode::Shared),
            (ModeName::Permits, Some(of)) => {
                Ok(Mode::Permits { of: u32::try_from(of.0).unwrap_or(u32::MAX) })
            }
            _ => Err(Problem::invalid(
                r#"a semaphore needs both `"mode": "permits"` and the number of `permits`"#,
            )),
        }
    }
}

#[cfg(feature = "cron")]
fn due_slot(expression: &str, zone: Option<&str>) -> Result<Slot, Problem> {
    let slot = crate::lease::Schedule::new(expression, zone).and_then(|schedule| schedule.due_slot());
    slot.map_err(|error| {
        let is_of_zone = matches!(error, ScheduleError::Zone { .. } | ScheduleError::ZoneTooLong { .. });
        invalid_field(if is_of_zone { "timezone" } else { "cron" })(error)
    })
}

#[cfg(not(feature = "cron"))]
fn due_slot(_expression: &str, _zone: Option<&str>) -> Result<Slot, Problem> {
    Err(Problem::refused(
        "this agent was built without schedules; enable the feature `cron` of the crate leasehold",
    ))
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "lowercase")]
enum ModeName {
    #[default]
    Exclusive,
    Shared,
    Permits,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct RenewBody {
    pub(super) lease_id: String,
    /// A caller may send its name with every request. The lease id alone identifies the lease.
    #[serde(default, rename = "agent")]
    _agent: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::http) struct ReleaseBody {
    pub(super) lease_id: String,
    /// The result of a scheduled job. Without one it has failed, because a waiter that gives up may not have seen its grant.
    pub(super) exit_code: Option<SignedNumber>,
    /// As in a renewal.
    #[serde(default, rename = "agent")]
    _agent: Option<String>,
}
