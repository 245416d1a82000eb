//! A list of quotas: `leases=50000, connections=500`.

use crate::config::Quotas;

/// The names and values in one list.
pub type QuotaList = Vec<(&'static str, usize)>;

/// Parses a list. The values are checked when the agent starts.
pub fn parse(text: &str) -> Result<QuotaList, String> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(parse_item).collect()
}

fn parse_item(item: &str) -> Result<(&'static str, usize), String> {
    if item.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("{item:?} has no name; write NAME=N, and no commas inside the number"));
    }
    let (name, number) = item.split_once(['=', ':']).unwrap_or((item, ""));
    let (name, number) = (crate::interface::aliases::quota(name.trim()), number.trim());
    let names = Quotas::names();
    let Some(name) = names.iter().copied().find(|known| known.eq_ignore_ascii_case(&name.replace('-', "_")))
    else {
        return Err(format!("unknown quota {name:?}; the quotas are {}", names.join(", ")));
    };
    let value = number.replace('_', "").parse();
    Ok((name, value.map_err(|_| format!("{number:?} is not a number; write {name}=1000"))?))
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
}
