//! Tests of the command line, as separate processes: does it do what its help says, even if processes are killed or
//! stopped, and if it is used wrongly?

#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "a test observes other processes in real time, and fails by a panic"
)]

#[path = "../../../../tests/common/archive.rs"]
mod archive;
mod certs;
mod cluster;
mod config_file;
mod copied_directories;
mod crashed_holder;
mod cron;
mod dead_http_waiters;
mod default_secret;
mod disaster_recovery;
mod documented_commands;
#[cfg(target_os = "linux")]
mod dual_stack;
#[path = "../../../../tests/common/effort.rs"]
mod effort;
mod errors;
mod fleet;
mod fleet_operations;
#[cfg(target_os = "linux")]
mod forward_signals;
mod full_disk;
mod guard;
mod harness;
mod healthy_logs;
mod history;
mod http;
mod input_files;
mod input_flags;
mod is_current;
mod jobs;
#[cfg(target_os = "linux")]
mod large_permissions;
mod leave_running;
mod leftovers;
mod load_balancer;
#[cfg(target_os = "linux")]
mod local;
mod look_alike_names;
mod manual;
#[cfg(feature = "mcp")]
mod mcp;
#[cfg(target_os = "linux")]
mod memory_budget;
mod migrate;
mod mistakes;
mod moved_names;
mod namespaces;
mod nested_runs;
mod network;
mod network_partition;
mod openssl;
mod output_streams;
mod partial_effects;
mod process_environment;
mod process_tree;
mod query;
mod redeployment;
mod released;
mod replicas;
mod revoke;
mod run;
mod run_loop;
mod run_under_load;
mod run_watchdog;
#[path = "../../../../tests/common/schedule.rs"]
mod schedule;
mod second_cluster;
mod secret;
mod sets;
mod signal_exit;
mod single_agent;
mod stalled_guard;
mod status;
mod terminal;
mod ticket_files;
mod time_limits;
mod user_texts;
mod variables;
mod visible_failures;
mod watch;
mod zones;
