//! A list of quotas: `leases=50000, connections=500`.

use std::num::{IntErrorKind, ParseIntError};

use crate::config::Quotas;

/// Parses a list. The values are checked when the agent starts.
pub(super) fn parse(text: &str) -> Result<Vec<(&'static str, usize)>, String> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(parse_item).collect()
}

fn parse_item(item: &str) -> Result<(&'static str, usize), String> {
    if item.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("{item:?} has no name; write NAME=N, and no commas inside the number"));
    }
    let (name, number) = item.split_once(['=', ':']).unwrap_or((item, ""));
    let (name, number) = (name.trim(), number.trim());
    let names = Quotas::names();
    let Some(name) = names.iter().copied().find(|known| known.eq_ignore_ascii_case(&name.replace('-', "_")))
    else {
        return Err(format!("unknown quota {name:?}; the quotas are {}", names.join(", ")));
    };
    let value = number.replace('_', "").parse().map_err(|error: ParseIntError| {
        let is_too_large = *error.kind() == IntErrorKind::PosOverflow;
        let fault = if is_too_large { "is too large" } else { "is not a number" };
        let unit = if name.contains("bytes") { "the bytes" } else { "a count" };
        let default = Quotas::default_of(name).unwrap_or_default();
        format!("{number:?} {fault}; write {unit} in digits, such as {name}={default}")
    })?;
    Ok((name, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_may_have_spaces_and_empty_items() {
        let quotas = parse(" leases = 50_000, ,leases-per-agent=7,\r").unwrap();
        assert_eq!(quotas, [("leases", 50_000), ("leases_per_agent", 7)]);
        assert!(parse("leases=50,000").unwrap_err().contains("no commas inside the number"));
    }

    #[test]
    fn error_suggests_a_value_that_the_quota_may_have() {
        for name in Quotas::names() {
            let error = parse(&format!("{name}=256MiB")).unwrap_err();
            let [(suggested, value)] = parse(error.split("such as").last().unwrap()).unwrap()[..] else {
                panic!()
            };
            let (mut quotas, mut faults) = (Quotas::default(), Vec::new());
            quotas.set(suggested, value);
            quotas.faults(&mut faults);
            assert_eq!((suggested, faults), (name, vec![]), "{error}");
        }
        assert!(parse("request_bytes=1KiB").unwrap_err().contains("write the bytes"));
        assert!(parse(&format!("leases={}", u128::MAX)).unwrap_err().contains("is too large"));
    }
}
