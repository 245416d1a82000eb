//! The time zone of this host. No slot depends on it: it only shows that a schedule without a zone is probably a mistake.

use std::{collections::BTreeSet, env, fs};

use chrono::TimeDelta;
use jiff::tz::TimeZoneDatabase;

use crate::runtime::{self, clock};

/// The seconds by which the local time is ahead of UTC in the next twelve months. London has 0 in winter only.
pub(super) fn offsets() -> BTreeSet<i32> {
    let now = clock::wall_now();
    (0..12).map(|month| runtime::local_offset_at(now + TimeDelta::days(30 * month))).collect()
}

/// Its IANA name, if `TZ` or the link `/etc/localtime` has one.
pub(super) fn name() -> Option<String> {
    let linked = || fs::read_link("/etc/localtime").ok()?.into_os_string().into_string().ok();
    let setting = env::var("TZ").ok().or_else(linked)?;
    let name = setting.trim_start_matches(':').rsplit("zoneinfo/").next()?;
    TimeZoneDatabase::bundled().get(name).ok()?;
    Some(name.to_owned())
}
