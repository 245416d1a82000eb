//! A command that does only a part of its work says which part.

use std::fs;

use serde_json::Value;

use crate::{
    harness::{Process, free_addresses, json_lines, leasehold},
    replicas::{Replicas, UNTIL_ENDED, first_line, output, printed},
};

#[test]
fn revoke_names_the_leases_that_it_has_ended_and_those_that_it_may_not_end() {
    let (replicas, dir) = (Replicas::at(&free_addresses::<1>()), tempfile::tempdir().unwrap());
    let permissions = dir.path().join("permissions.toml");
    let holders = ["one", "two", "wide"].map(|name| format!("[client.{name}]\nacquire = [\"*\"]\n")).concat();
    fs::write(&permissions, holders + "[client.operator]\nrevoke = [\"db\"]\n").unwrap();
    let _agent = replicas.spawn(&["agent", "--name", "a", "--permissions", permissions.to_str().unwrap()]);
    replicas.init();
    let command = |name: &str, args: &[&str]| {
        let mut command = leasehold(args);
        command.env("LEASEHOLD_TICKET", printed(&mut replicas.command(&["ticket", name])));
        command
    };
    let hold = |name: &str, names: &[&str]| {
        let mut run =
            Process::spawn(&mut command(name, &[&["run", "--shared"], names, &UNTIL_ENDED].concat()));
        first_line(&mut run);
        run
    };
    let revoke = |flags: &[&str]| {
        output(&mut command("operator", &[&["revoke", "db", "--reason", "maintenance"], flags].concat()))
    };

    let (mut wide, one) = (hold("wide", &["db", "billing"]), hold("one", &["db"]));
    let said = revoke(&[]);
    said.assert(1, &["only in part", "Revoked: one (token", "Still valid: wide (token", "--permissions"]);
    assert!(said.stdout.starts_with("revoked: db, held by one") && !said.stdout.contains("wide"), "{said:?}");
    one.wait().assert(76, &["revoked"]);

    let _two = hold("two", &["db"]);
    let said = revoke(&["--json"]);
    said.assert(1, &["only in part"]);
    let answer = json_lines(&said.stdout).remove(0);
    let agents = |key: &str| -> Vec<Value> {
        answer[key].as_array().unwrap().iter().map(|holder| holder["agent"].clone()).collect()
    };
    assert_eq!([agents("revoked"), agents("remaining")], [["two"], ["wide"]]);
    assert!(wide.is_running());
}

#[test]
fn certs_issue_names_the_key_that_it_has_replaced_before_a_failure() {
    let dir = tempfile::tempdir().unwrap();
    let certs = |args: &[&str]| output(leasehold(&["certs"]).args(args).arg("--dir").arg(dir.path()));
    certs(&["init"]).assert(0, &[]);
    fs::create_dir(dir.path().join("a.crt")).unwrap();
    certs(&["issue", "a", "--replace"]).assert(1, &["can't write", "a.key was written"]);
    assert!(dir.path().join("a.key").exists());
}
