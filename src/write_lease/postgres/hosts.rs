//! [`PostgresHost`]: one host of a connection string.
//!
//! tokio-postgres tries the hosts one after the other, and waits for ever for one that is frozen. So each host gets a
//! configuration of its own.

use std::net::IpAddr;

use tokio_postgres::{
    Config,
    config::{Host, TargetSessionAttrs},
};

use crate::write_lease::host_choice::{Candidate, Endpoint};

const DEFAULT_PORT: u16 = 5432;

/// The values of `host`, `hostaddr` and `port` at one position.
#[derive(Clone)]
pub(super) struct PostgresHost {
    host: Host,
    hostaddr: Option<IpAddr>,
    port: u16,
}

impl PostgresHost {
    /// All hosts, in their order. An error if there is none, or the lists don't fit together.
    pub(super) fn all(config: &Config) -> Result<Vec<Self>, &'static str> {
        let (hosts, hostaddrs, ports) = (config.get_hosts(), config.get_hostaddrs(), config.get_ports());
        if hosts.is_empty() {
            return Err("both host and hostaddr are missing");
        } else if !hostaddrs.is_empty() && hostaddrs.len() != hosts.len() {
            return Err("the number of hosts differs from the number of hostaddrs");
        } else if ports.len() > 1 && ports.len() != hosts.len() {
            return Err("there must be one port, or one for each host");
        }
        let host = |(index, host): (usize, &Host)| Self {
            host: host.clone(),
            hostaddr: hostaddrs.get(index).copied(),
            port: ports.get(index).or(ports.first()).copied().unwrap_or(DEFAULT_PORT),
        };
        Ok(hosts.iter().enumerate().map(host).collect())
    }
}

impl Endpoint for PostgresHost {
    fn host_and_port(&self) -> Option<(&str, u16)> {
        match (&self.host, self.hostaddr) {
            (Host::Tcp(host), None) => Some((host, self.port)),
            _ => None,
        }
    }
}

/// The configuration for this host alone.
pub(super) fn config_for(candidate: &Candidate<'_, PostgresHost>, all: &Config) -> Config {
    let PostgresHost { host, hostaddr, port } = candidate.endpoint;
    let mut config = without_hosts(all);
    match host {
        Host::Tcp(name) => config.host(name),
        #[cfg(unix)]
        Host::Unix(path) => config.host_path(path),
    };
    config.port(*port);
    if let Some(address) = candidate.address.map(|address| address.ip()).or(*hostaddr) {
        config.hostaddr(address);
    }
    // A replica may answer first, but can't keep a lease.
    if candidate.has_alternatives && all.get_target_session_attrs() == TargetSessionAttrs::Any {
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);
    }
    config
}

/// `Config` has no method that removes a host, so this copies all other settings.
fn without_hosts(from: &Config) -> Config {
    let mut config = Config::new();
    config
        .ssl_mode(from.get_ssl_mode())
        .ssl_negotiation(from.get_ssl_negotiation())
        .channel_binding(from.get_channel_binding())
        .keepalives(from.get_keepalives())
        .keepalives_idle(from.get_keepalives_idle())
        .target_session_attrs(from.get_target_session_attrs())
        .load_balance_hosts(from.get_load_balance_hosts());
    from.get_user().map(|user| config.user(user));
    from.get_password().map(|password| config.password(password));
    from.get_dbname().map(|dbname| config.dbname(dbname));
    from.get_options().map(|options| config.options(options));
    from.get_application_name().map(|name| config.application_name(name));
    from.get_connect_timeout().map(|timeout| config.connect_timeout(*timeout));
    from.get_tcp_user_timeout().map(|timeout| config.tcp_user_timeout(*timeout));
    from.get_keepalives_interval().map(|interval| config.keepalives_interval(interval));
    from.get_keepalives_retries().map(|retries| config.keepalives_retries(retries));
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_host_keeps_all_other_settings() {
        let settings = "user=a password=b dbname=c options=d application_name=e sslmode=require sslnegotiation=direct \
            connect_timeout=1 tcp_user_timeout=2 keepalives=0 keepalives_idle=3 keepalives_interval=4 keepalives_retries=5 \
            target_session_attrs=read-write channel_binding=require load_balance_hosts=random";
        let parse = |hosts: &str| format!("{settings} {hosts}").parse::<Config>().unwrap();
        let all = parse("host=one,two port=1,2");
        let hosts = PostgresHost::all(&all).unwrap();
        let address = Some(([127, 0, 0, 2], 2).into());
        let second = config_for(&Candidate { endpoint: &hosts[1], address, has_alternatives: true }, &all);
        assert_eq!(second, parse("host=two hostaddr=127.0.0.2 port=2"));
    }
}
