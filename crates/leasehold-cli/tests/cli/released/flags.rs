//! Commands, flags, variables and keys of the configuration file.

use std::{fmt::Write as _, fs};

use crate::{
    harness::{Process, free_addresses, leasehold},
    single_agent::SingleAgent,
};

const TLS: &str = "tls-ca=ca.crt tls-cert=a.crt tls-key=a.key danger-plaintext secret-file=secret";
const QUOTAS: &str = "connections connections_per_peer handshakes handshakes_per_host requests requests_per_peer \
                      request_bytes response_bytes response_bytes_per_peer leases leases_per_agent waiters_per_name \
                      metadata_bytes large_request_bytes";

/// The commands that connect to a cluster: each with its arguments, and its own flags with a valid value.
const CLIENTS: &[(&str, &str)] = &[
    ("status", "json wait=10s"),
    ("holder orders", "json"),
    ("leases orders", "json"),
    ("history orders", "json since=7d"),
    ("watch orders", "json prefix=orders since=7 current"),
    (
        "run orders",
        "json ttl=10s wait=500ms no-wait shared permits=2 lock-delay=2m retry-failed metadata=text \
         grace=0 as=anna subtree=src any leave-running linger=10m cron=@daily timezone=Europe/Berlin loop",
    ),
    #[cfg(feature = "mcp")]
    ("mcp", "prefix=project/ ttl=1h as=anna root=. keep-place=1m"),
    #[cfg(feature = "mcp")]
    ("hook", "prefix=project/ root=. as=anna"),
    ("init", "json holders-gone"),
    ("is-current orders 7", "json"),
    ("revoke orders", "json reason=text wait=10s as=anna"),
    ("transfer orders", "json to=bert reason=text wait=10s as=anna"),
    ("members", "json"),
    ("promote a", "json yes"),
    ("remove a", "json"),
    ("leave a", "json yes"),
    ("memory-budget 512", "json"),
];

const AGENT: &str = "name=a listen=127.0.0.1:1 founder=127.0.0.1:1,127.0.0.1:2 \
                     join=127.0.0.1:2 learner-only voters-max=3 dead-after=30s forget-after=5m \
                     quota=leases=5 advertise=127.0.0.1:1 data-dir=data allow-member=a,b \
                     allow-client=c allow-reader=d permissions=permissions.toml ttl=10s \
                     profile=default http=127.0.0.1:3 http-token-file=token log-format=text \
                     discover=agents:1 expect=3 leave-on-stop ttl-max=10s cluster-name=shop voters-min=3 zone=a \
                     lan danger-holders-gone danger-open-reads http-reader-token-file=token";

/// Commands without a configuration file, and further values of flags.
const OTHERS: &[(&str, &str)] = &[
    ("agent", "profile=fast-lan log-format=json"),
    ("agent", "profile=wan"),
    ("run orders stock -o", ""),
    ("secret", "authority secret-file=secret"),
    ("ticket anna", "role=client days=30 connect=127.0.0.1:1 secret-file=secret config=leasehold.toml"),
    ("ticket anna", "role=reader lan"),
    ("migrate", "data-dir=data"),
    #[cfg(feature = "mcp")]
    ("hook", "install"),
    #[cfg(feature = "mcp")]
    ("hook", "install=claude"),
    #[cfg(feature = "mcp")]
    ("hook", "install=gemini"),
    ("disaster-recovery survey", "data-dir=data json"),
    (
        "disaster-recovery recover",
        "data-dir=data json holders-gone wait-out=10s yes cluster=0000e5517f002434a2f9370ab47f0385 \
         advertise=127.0.0.1:1 tokens-above=7",
    ),
    ("disaster-recovery accept-copy", "data-dir=data"),
    ("certs init", "dir=certs days=30"),
    ("certs issue a b", "dir=certs role=member days=30 replace"),
    ("certs issue a", "role=client"),
    ("certs issue a", "role=reader"),
    ("certs show certs", "json"),
    ("completions bash", ""),
    ("completions elvish", ""),
    ("completions fish", ""),
    ("completions powershell", ""),
    ("completions zsh", ""),
    ("man run", ""),
    #[cfg(feature = "chaos")]
    ("chaos run", "agents=3 faults=swarm seeds=0..9 minutes=1"),
    #[cfg(feature = "chaos")]
    ("chaos replay 7", "agents=3 faults=beyond-drift only=1,2 trace"),
    #[cfg(feature = "chaos")]
    ("chaos report 7", "agents=3 faults=none only=none out=report.html"),
    #[cfg(feature = "chaos")]
    ("chaos shrink 7", "agents=3 faults=swarm"),
    #[cfg(all(feature = "chaos", target_os = "linux"))]
    (
        "chaos exec",
        "replicas=3 for=1m seed=7 agents restart check=true grants-within=30s out=report.html service=true \
         service-ready=true service-faults",
    ),
];

/// Without `LEASEHOLD_`.
const VARIABLES: &str = "ADVERTISE AGENT_NAME ALLOW_CLIENT ALLOW_MEMBER ALLOW_READER CONFIG CONNECT \
                         DANGER_PLAINTEXT DATA_DIR DEAD_AFTER DISCOVER EXPECT FORGET_AFTER FOUNDER HTTP HTTP_TOKEN_FILE \
                         JOIN LEARNER_ONLY LEAVE_ON_STOP LISTEN LOCAL LOCAL_DIR LOG_FORMAT \
                         PERMISSIONS PROFILE QUOTA SECRET SECRET_FILE TICKET TICKET_FILE TLS_CA TLS_CERT \
                         TLS_KEY TTL TTL_MAX VOTERS_MAX CLUSTER_NAME VOTERS_MIN ZONE DANGER_HOLDERS_GONE \
                         DANGER_OPEN_READS HTTP_READER_TOKEN_FILE LAN WILL_DIR";

fn commands_with_a_file() -> impl Iterator<Item = (&'static str, String)> {
    let clients = CLIENTS.iter().map(|(command, flags)| {
        (
            *command,
            format!("{flags} connect=127.0.0.1:1 local lan ticket-file=ticket cluster-name=shop {TLS}"),
        )
    });
    clients.chain([("agent", format!("{AGENT} {TLS}"))])
}

/// The program checks each argument and its value before it reaches the `--help` at the end.
fn is_accepted(command: &str, flags: &str) -> bool {
    let flags = flags.split_whitespace().map(|flag| format!("--{flag}"));
    let args: Vec<String> = command.split(' ').map(str::to_owned).chain(flags).collect();
    Process::spawn(leasehold(&args).arg("--help")).wait().code == 0
}

#[test]
fn every_command_accepts_its_flags() {
    assert!(!is_accepted("status", "unknown") && !is_accepted("agent", "profile=unknown"));
    let quotas = QUOTAS.split_whitespace().map(|quota| ("agent", format!("quota={quota}=5")));
    let others = OTHERS.iter().map(|(command, flags)| (*command, (*flags).to_owned()));
    let all = commands_with_a_file().chain(quotas).chain(others);
    let refused: Vec<_> = all.filter(|(command, flags)| !is_accepted(command, flags)).collect();
    assert!(refused.is_empty(), "{refused:#?}");
    for flag in ["-V", "--version", "-h", "--help", "help"] {
        assert_eq!(Process::spawn(&mut leasehold(&[flag])).wait().code, 0, "{flag}");
    }
}

/// Every command checks the tables of all others.
#[test]
fn every_flag_is_a_key_of_the_configuration_file() {
    let agent = SingleAgent::start("10s");
    let mut text = format!("connect = [{:?}]\n[status]\njson = true\n", agent.address);
    for (command, flags) in commands_with_a_file().filter(|(command, _)| *command != "status") {
        writeln!(text, "[{}]", command.split(' ').next().unwrap()).unwrap();
        for flag in flags.split_whitespace() {
            match flag.split_once('=') {
                Some((key, value)) => writeln!(text, "{key} = {value:?}").unwrap(),
                None => writeln!(text, "{flag} = true").unwrap(),
            }
        }
    }
    let file = agent.path("leasehold.toml");
    fs::write(&file, text).unwrap();
    let by_flag = Process::spawn(leasehold(&["status", "--config"]).arg(&file)).wait();
    let by_variable = Process::spawn(leasehold(&["status"]).env("LEASEHOLD_CONFIG", &file)).wait();
    for output in [by_flag, by_variable] {
        assert!(output.code == 0 && output.stdout.contains(r#""agent":"single""#), "{output:?}");
    }
}

#[test]
fn no_variable_has_become_unknown() {
    let mut command = leasehold(&["completions", "bash"]);
    for name in VARIABLES.split_whitespace().chain(["NONSENSE"]) {
        command.env(format!("LEASEHOLD_{name}"), "1");
    }
    let output = Process::spawn(&mut command).wait();
    output.assert(0, &["LEASEHOLD_NONSENSE is unknown"]);
    assert_eq!(output.stderr.lines().count(), 1, "{}", output.stderr);
}

#[test]
fn variables_name_the_certificates() {
    let [address] = free_addresses();
    let dir = tempfile::tempdir().unwrap();
    let mut command = leasehold(&["leases", "--connect", &address]);
    for file in ["CA", "CERT", "KEY"] {
        command.env(format!("LEASEHOLD_TLS_{file}"), dir.path().join(format!("missing-{file}")));
    }
    let output = Process::spawn(&mut command).wait();
    for file in ["missing-CA", "missing-CERT", "missing-KEY"] {
        assert!(output.stderr.contains(file), "{output:?}");
    }
}

#[test]
fn command_of_run_gets_its_lease_in_variables() {
    let agent = SingleAgent::start("10s");
    let script = "echo $LEASEHOLD_NAME $LEASEHOLD_TOKEN $LEASEHOLD_LEASE_ID";
    let output = agent.output(&["run", "orders", "--", "sh", "-c", script]);
    let words: Vec<&str> = output.stdout.split_whitespace().collect();
    let ["orders", token, lease_id] = words[..] else { panic!("{output:?}") };
    assert!(
        token.parse::<u64>().is_ok() && lease_id.parse::<leasehold::leases::LeaseId>().is_ok(),
        "{output:?}"
    );

    let script = r#"echo "$LEASEHOLD_NAMES|$LEASEHOLD_SUBTREES|${LEASEHOLD_PROGRAM_ID:+program}""#;
    let output = agent.output(&["run", "a", "b", "--subtree", "src", "--", "sh", "-c", script]);
    assert_eq!(output.stdout, "a\nb|src|program\n");

    let job = ["run", "job", "--cron", &crate::schedule::daily_from_now(), "--timezone", "UTC", "--"];
    let output = agent.output(&[&job[..], &["sh", "-c", "echo $LEASEHOLD_SLOT"]].concat());
    assert!(chrono::DateTime::parse_from_rfc3339(output.stdout.trim()).is_ok(), "{output:?}");
}
