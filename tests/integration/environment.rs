//! Agents and clients with settings from environment variables. Each test runs itself again in a process with its variables,
//! because threads share the environment.

#[cfg(target_os = "linux")]
mod from_env;

use std::{fs, process::Command, time::Duration};

use leasehold::{
    AgentBuilder, ClientBuilder,
    environment::unknown_variables,
    errors::{ConfigError, ConfigFault},
    security::{Role, Secret, Tls},
    settings::Timing,
    write_leases::{StoreLease, WriteLeaseProvider as _},
};

use crate::cluster::fixture::free_addresses;

/// The number of the case that a child process runs.
const CASE: &str = "ENVIRONMENT_TEST_CASE";

/// Variables without `LEASEHOLD_`, and their values.
type Variables<'a> = &'a [(&'a str, &'a str)];

/// In the test's own process, runs it once with each set of variables, and returns `None`. There it returns the set's index.
fn run_with(cases: &[Variables<'_>]) -> Option<usize> {
    if let Ok(case) = std::env::var(CASE) {
        return Some(case.parse().unwrap());
    }
    for (index, variables) in cases.iter().enumerate() {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child
            .args(["--exact", std::thread::current().name().unwrap()])
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| name == "LEASEHOLD_LOCAL_DIR"))
            .env(CASE, index.to_string());
        child.envs(variables.iter().map(|(name, value)| (format!("LEASEHOLD_{name}"), value)));
        let output = child.output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(
            stdout.contains(" 1 passed"),
            "case {index}: {stdout}{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    None
}

fn refused_variables(error: &ConfigError) -> Vec<&str> {
    let names = error.faults.iter().map(|fault| match fault {
        ConfigFault::Variable { name, .. } => name.strip_prefix("LEASEHOLD_").unwrap(),
        fault => panic!("{fault}"),
    });
    let mut names: Vec<&str> = names.collect();
    names.sort_unstable();
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_and_client_need_nothing_but_the_environment() {
    let (address, dir) = (free_addresses(1).remove(0), tempfile::tempdir().unwrap());
    let variables = [
        ("DISCOVER", &*address),
        ("EXPECT", " 1\r"),
        ("SECRET", &Secret::generate().reveal()),
        ("AGENT_NAME", "from-the-environment"),
        ("NAME", "the lease of an outer `run`"),
        ("DATA_DIR", dir.path().to_str().unwrap()),
        ("PROFILE", "Fast-LAN"),
        ("TTL_MAX", "2s"),
        ("TTL", "1s 500ms"),
        ("QUOTA", "metadata-bytes = 3"),
        ("LEARNER_ONLY", "false"),
        ("JOIN", " "),
    ];
    let Some(_) = run_with(&[&variables]) else { return };
    let agent = AgentBuilder::from_env().unwrap().start().await.unwrap();
    let status = agent.status();
    assert_eq!((status.agent.as_str(), status.durable), ("from-the-environment", true));
    assert_eq!(
        (agent.timing().ttl, agent.timing().heartbeat),
        (Duration::from_millis(1_500), Timing::fast_lan().heartbeat)
    );
    assert!(agent.lease("x").ttl(Duration::from_secs(3)).try_acquire().await.is_err());
    assert!(agent.lease("x").metadata("four").try_acquire().await.is_err());
    let _lease = agent.lease("x").metadata("two").try_acquire().await.unwrap();

    let client = ClientBuilder::from_env().unwrap().connect().await.unwrap();
    assert!(client.name().as_str().ends_with(&format!("/{}", std::process::id())), "{}", client.name());
    assert!(client.certificate_of(&status.address).is_some(), "the connection has no TLS");
    let renamed = ClientBuilder::from_env().unwrap().name("anna").connect().await.unwrap();
    assert_eq!(renamed.name().as_str(), "anna");
    agent.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ticket_gives_a_client_its_name_role_and_addresses() {
    let ([address, dead], dir) =
        (<[String; 2]>::try_from(free_addresses(2)).unwrap(), tempfile::tempdir().unwrap());
    let secret = Secret::generate();
    let ticket = |address: &str| {
        secret.ticket("monitor", Role::Reader, [address], Duration::from_secs(3_600)).unwrap()
    };
    let paths = ["secret", "ticket"].map(|name| dir.path().join(name).to_str().unwrap().to_owned());
    fs::write(&paths[0], secret.reveal()).unwrap();
    fs::write(&paths[1], ticket(&dead).reveal() + "\n").unwrap();
    let agent =
        [("LISTEN", &*address), ("FOUNDER", &address), ("SECRET_FILE", &paths[0]), ("AGENT_NAME", "a")];
    let text = ticket(&address).reveal();
    let in_variable = [&agent[..], &[("TICKET", &*text)]].concat();
    let in_file = [&agent[..], &[("TICKET_FILE", &*paths[1]), ("CONNECT", &*address)]].concat();
    let Some(_) = run_with(&[&in_variable, &in_file]) else { return };
    let builder = AgentBuilder::from_env().unwrap().name("b").data_dir(dir.path().join("data"));
    let agent = builder.danger_holders_gone().start().await.unwrap();
    let client = ClientBuilder::from_env().unwrap().connect().await.unwrap();
    assert_eq!((client.name().as_str(), client.status().await.unwrap().agent.as_str()), ("monitor", "b"));
    assert!(client.try_acquire("x").await.is_err(), "the secret was used instead of the ticket");
    agent.shutdown().await;
}

#[test]
fn every_wrong_variable_is_named_and_no_secret_is_quoted() {
    let secret = Secret::generate().reveal();
    let variables = [
        ("ALLOW_CLIENT", " , "),
        ("DATA_DIR", "~root/data"),
        ("DISCOVER", &*secret),
        ("EXPECT", "three"),
        ("LEAVE_ON_STOP", "perhaps"),
        ("PERMISSIONS", "permissions.toml"),
        ("PROFILE", "lan"),
        ("QUOTA", "lease=5"),
        ("SECRET", "hunter2"),
        ("TLS_CA", "ca.crt"),
        ("TTL", "10"),
    ];
    let Some(_) = run_with(&[&variables]) else { return };
    let error = AgentBuilder::from_env().err().unwrap();
    assert_eq!(refused_variables(&error), variables.map(|(name, _)| name));
    let text = error.to_string();
    assert!(!text.contains("hunter2") && !text.contains("leasehold-secret"), "{text}");
    assert!(text.contains("no unit") && text.contains("LEASEHOLD_TLS_CERT"), "{text}");
}

#[test]
fn client_refuses_variables_that_leave_its_cluster_in_doubt() {
    let secret = Secret::generate().reveal();
    let cases: [(Variables<'_>, _, _); 4] = [
        (&[("LOCAL", "1")], "LOCAL", "Local"),
        (&[("LOCAL", "yes"), ("CONNECT", "127.0.0.1:1")], "LOCAL", "LEASEHOLD_CONNECT is set"),
        (&[("SECRET", &secret), ("SECRET_FILE", "secret")], "SECRET", "LEASEHOLD_SECRET_FILE is set"),
        (&[("SECRET", &secret), ("TICKET_FILE", "/")], "TICKET_FILE", "not a regular file"),
    ];
    let Some(case) = run_with(&cases.map(|(variables, ..)| variables)) else { return };
    let (error, (_, name, detail)) = (ClientBuilder::from_env().err().unwrap(), cases[case]);
    assert_eq!(refused_variables(&error), [name]);
    assert!(error.to_string().contains(detail), "{error}");
}

#[test]
fn only_variables_that_nothing_reads_get_a_warning() {
    let known =
        "CONFIG HTTP NAME TOKEN LEASE_ID LOCAL_DIR PORT PORT_7100_TCP SERVICE_HOST WEB_SERVICE_HOST WEB_PORT";
    let variables = known.split(' ').chain(["DATADIR", "HTTP_PORT"]).map(|name| (name, "hunter2"));
    let Some(_) = run_with(&[&variables.chain([("EMPTY", "")]).collect::<Vec<_>>()]) else { return };
    let warnings = unknown_variables();
    let [misspelt, other] = &warnings[..] else { panic!("{warnings:?}") };
    assert!(
        misspelt.contains("LEASEHOLD_DATADIR") && misspelt.contains("did you mean LEASEHOLD_DATA_DIR?"),
        "{misspelt}"
    );
    assert!(other.contains("LEASEHOLD_HTTP_PORT") && !other.contains("did you mean"), "{other}");
    assert!(!warnings.concat().contains("hunter2"));
}

#[test]
fn agent_refuses_a_variable_that_is_meant_as_a_missing_setting() {
    let cases = [
        ("PERMISSION", "PERMISSIONS"),
        ("PERMISSIONS_FILE", "PERMISSIONS"),
        ("DATADIR", "DATA_DIR"),
        ("data_dir", "DATA_DIR"),
        ("ALOW_MEMBERS", "ALLOW_MEMBER"),
        ("SECERT_FLIE", "SECRET_FILE"),
    ];
    let variables = cases.map(|(name, _)| [(name, "hunter2")]);
    let Some(case) = run_with(&variables.each_ref().map(|one| &one[..])) else { return };
    let (name, setting) = cases[case];

    let error = AgentBuilder::from_env().err().unwrap();
    assert_eq!(refused_variables(&error), [name]);
    let text = error.to_string();
    assert!(text.contains(&format!("without LEASEHOLD_{setting};")) && !text.contains("hunter2"), "{text}");
    assert!(ClientBuilder::from_env().is_ok(), "a client may share the environment with an agent");
}

#[test]
fn agent_only_warns_of_other_unknown_variables() {
    let of_users = "URL HOME LOG VERSION HTTP_PORT SECRET_NAME";
    let of_run = "NAME NAMES SUBTREES TOKEN LEASE_ID PROGRAM_ID";
    let of_kubernetes =
        "PORT SERVICE_HOST DISCOVERY_SERVICE_HOST DISCOVERY_PORT DISCOVERY_PORT_7100_TCP_ADDR";
    let with_its_setting = "DATA_DIR DATADIR";
    let names = [of_users, of_run, of_kubernetes, with_its_setting].join(" ");
    let Some(_) = run_with(&[&Vec::from_iter(names.split(' ').map(|name| (name, "x")))]) else { return };

    assert!(AgentBuilder::from_env().is_ok());
    let warnings = unknown_variables();
    let suggestions = warnings.iter().filter(|warning| warning.contains("did you mean")).count();
    assert_eq!((warnings.len(), suggestions), (7, 1), "{warnings:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn relative_paths_keep_their_meaning_in_another_working_directory() {
    let Some(_) = run_with(&[&[]]) else { return };
    let first = tempfile::tempdir().unwrap();
    let second = tempfile::tempdir().unwrap();
    let address = free_addresses(1).remove(0);

    std::env::set_current_dir(&first).unwrap();
    fs::write("secret", Secret::generate().reveal()).unwrap();
    let secret = Secret::from_file("secret").unwrap();
    let tls = Tls::from_files("ca.crt", "a.crt", "a.key");
    let file_lease = StoreLease::file("lease").unwrap();
    let builder = AgentBuilder::default().listen(&address).founders([&address]).data_dir("data");
    #[cfg(target_os = "linux")]
    let local = leasehold::local::Local::new().directory("local");

    std::env::set_current_dir(&second).unwrap();
    assert!(!secret.reload().unwrap());
    let missing = tls.reload().unwrap_err().to_string();
    assert!(missing.contains(first.path().file_name().unwrap().to_str().unwrap()), "{missing}");
    let _guard = file_lease.acquire().await.unwrap();
    let mut timing = Timing::default();
    timing.ttl_max_default = Duration::ZERO;
    builder.timing(timing).start().await.unwrap().shutdown().await;
    #[cfg(target_os = "linux")]
    local.connect("a").await.unwrap().close().await;

    assert!(first.path().join("data/identity").exists());
    assert_eq!(fs::read_dir(&second).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn state_that_exists_only_in_the_later_working_directory_is_never_started_anew() {
    let Some(_) = run_with(&[&[]]) else { return };
    let first = tempfile::tempdir().unwrap();
    let second = tempfile::tempdir().unwrap();
    let address = free_addresses(1).remove(0);

    std::env::set_current_dir(&first).unwrap();
    let file_lease = StoreLease::file("lease").unwrap();
    let builder = AgentBuilder::default().listen(&address).founders([&address]).data_dir("data");
    #[cfg(target_os = "linux")]
    let local = leasehold::local::Local::new().directory("data");

    std::env::set_current_dir(&second).unwrap();
    fs::write("lease", "").unwrap();
    fs::create_dir("data").unwrap();
    assert!(!file_lease.acquire().await.unwrap_err().is_retryable());
    let mut errors = vec![
        file_lease.acquire().await.unwrap_err().to_string(),
        builder.start().await.unwrap_err().to_string(),
    ];
    #[cfg(target_os = "linux")]
    errors.push(local.connect("a").await.unwrap_err().to_string());

    for error in errors {
        for folder in [&first, &second] {
            assert!(error.contains(folder.path().file_name().unwrap().to_str().unwrap()), "{error}");
        }
    }
    assert_eq!(fs::read_dir(&first).unwrap().count(), 0);
}
