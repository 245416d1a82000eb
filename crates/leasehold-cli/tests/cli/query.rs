//! `leases` and `holder` for people; other tests read their JSON.

use crate::{harness::LONG_TTL, single_agent::SingleAgent};

#[test]
fn leases_prints_an_aligned_table_without_colours() {
    let agent = SingleAgent::start(LONG_TTL);
    let run = agent.hold("orders", "holder", &[]);
    let token = run.stdout().trim().split(' ').nth(1).unwrap().to_owned();
    let table = agent.output(&["leases"]).stdout;
    let lines: Vec<_> = table.lines().collect();
    assert!(lines.len() == 2 && lines[0].starts_with("NAME") && lines[1].starts_with("orders"), "{table}");
    assert_eq!(lines[0].find("TOKEN"), lines[1].find(&token), "{table}");
    assert!(!table.contains('\x1b'), "colours are for terminals");
    let free = agent.output(&["holder", "other"]);
    assert_eq!((free.code, free.stdout.as_str()), (0, "\"other\" is free\n"));
}

#[test]
fn tables_fit_80_columns() {
    let agent = SingleAgent::start(LONG_TTL);
    let _run = agent.hold("orders/eu-west", "backup-host-1", &[]);
    for args in [&["status"][..], &["members"], &["leases"], &["holder", "orders/eu-west"]] {
        let table = agent.output(args).stdout;
        assert!(table.lines().all(|line| line.chars().count() <= 80), "{args:?}:\n{table}");
    }
}

#[test]
fn holder_shows_the_metadata_of_each_holder() {
    let agent = SingleAgent::start("20s");
    let _runs = [("one", "pid 42"), ("two", "a\nb\x1b[2J"), ("three", "")]
        .map(|(holder, metadata)| agent.hold("x", holder, &["--shared", "--metadata", metadata]));
    let text = agent.output(&["holder", "x"]).stdout;
    let lines: Vec<_> = text.lines().filter(|line| line.starts_with("metadata")).collect();
    assert_eq!(lines, ["metadata of one: pid 42", r#"metadata of two: "a\nb\u{1b}[2J""#], "{text}");
}
