//! Real agents survive the loss of a zone when `status` says so.

use crate::{
    harness::{Process, free_addresses, json_lines, wait_for},
    replicas::{Replicas, UNTIL_ENDED, first_line},
};

const ZONES: [&str; 3] = ["east", "north", "west"];

#[test]
fn status_and_members_show_the_zones_and_so_a_misspelt_label() {
    let addresses = free_addresses::<3>();
    let replicas = Replicas::at(&addresses);
    let labels = ["east", "\"east\"", "west"];
    let _agents =
        [0, 1, 2].map(|n| replicas.spawn(&["agent", "--listen", &addresses[n], "--zone", labels[n]]));
    replicas.init();

    let promise = r#"it survives the loss of any one zone ("\"east\"": 1 vote, east: 1 vote, west: 1 vote)"#;
    wait_for(promise, || replicas.output(&["status"]).stdout.contains(promise).then_some(()));
    assert_eq!(json_lines(&replicas.output(&["status", "--json"]).stdout)[0]["zone_votes"]["west"], 1);

    let members = json_lines(&replicas.output(&["members", "--json"]).stdout);
    for (address, label) in addresses.iter().zip(labels) {
        assert!(members.iter().any(|row| row["address"] == *address && row["zone"] == label), "{members:?}");
    }
    let table = replicas.output(&["members"]).stdout;
    assert!(table.lines().any(|row| row.contains(&addresses[2]) && row.ends_with(" west")), "{table}");
}

#[test]
#[ignore = "takes more than a minute; .ci/full runs it"]
fn nine_agents_lose_each_zone_in_turn_and_a_holder_elsewhere_keeps_its_lease() {
    let addresses = free_addresses::<9>();
    let replicas = Replicas::at(&addresses);
    let dir = tempfile::tempdir().unwrap();
    let addresses_in = |zone: usize| addresses[3 * zone..3 * zone + 3].join(",");
    let start_with_list = |zone: usize, list: &str| {
        [0, 1, 2].map(|n| {
            let name = format!("{}-{n}", ZONES[zone]);
            let mut agent =
                replicas.command(&["agent", "--expect", "3", "--dead-after", "6s", "--zone", ZONES[zone]]);
            agent.args(["--name", &name, "--data-dir", &name, "--listen", &addresses[3 * zone + n]]);
            Process::spawn(agent.args(["--discover", list]).current_dir(&dir))
        })
    };
    let start_zone = |zone: usize| start_with_list(zone, &addresses.join(","));
    let await_status = |zone: usize, texts: &[&str]| {
        wait_for(texts, || {
            let status = replicas.output(&["status", "--connect", &addresses_in(zone)]);
            (status.code == 0 && texts.iter().all(|text| status.stdout.contains(text))).then_some(())
        });
    };

    // The zones start in turn, so the first one has most votes. It forms the cluster alone, and then lists the others.
    let founders = start_with_list(0, &addresses_in(0));
    await_status(0, &["the cluster grants,", "3 of 3 voters"]);
    founders.into_iter().for_each(Process::kill);
    let mut agents = vec![start_zone(0)];
    await_status(0, &["the cluster grants,"]);
    agents.push(start_zone(1));
    await_status(
        1,
        &["5 of 5 voters", "\n! the loss of zone east would stop the cluster", "(`zone`, --zone)"],
    );
    agents.push(start_zone(2));

    for (lost, name) in ZONES.into_iter().enumerate() {
        let other = (lost + 1) % 3;
        let connect = addresses_in(other);
        await_status(other, &["\nit survives the loss of any one zone"]);
        let run = ["run", name, "--ttl", "6s", "--connect", &connect];
        let mut holder = replicas.spawn(&[&run[..], &UNTIL_ENDED].concat());
        let token = first_line(&mut holder);

        // The dead voters are replaced only after a whole ttl.
        agents.remove(lost).into_iter().for_each(Process::kill);
        await_status(other, &["5 of 5 voters", "would stop the cluster"]);
        let lease = json_lines(&replicas.output(&["holder", name, "--json", "--connect", &connect]).stdout);
        assert_eq!(lease[0]["token"], token);
        assert!(holder.is_running(), "{}", holder.stderr());
        agents.insert(lost, start_zone(lost));
    }
}
