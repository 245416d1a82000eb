//! Hosts that are frozen, dead or refuse, in paused time.

use super::*;
use crate::{runtime::Stopwatch, write_lease::store::refusal};

const TTL: Duration = Duration::from_secs(10);

impl Endpoint for &'static str {
    fn host_and_port(&self) -> Option<(&str, u16)> {
        Some((self, 1))
    }
}

/// A name lists the last bytes of its addresses. The lookup of `silent` never ends.
fn names() -> HostNames {
    HostNames::with(|host, port| {
        Box::pin(async move {
            if host == "silent" {
                pending::<()>().await;
            }
            Ok(host
                .split('-')
                .map(|byte| SocketAddr::from(([127, 0, 0, byte.parse().unwrap()], port)))
                .collect())
        })
    })
}

/// Host 1 is frozen, 2 is dead, and 3 refuses. Returns the chosen host, whether it had alternatives, and the number of delays.
async fn choose(endpoints: &[&'static str]) -> Result<(u8, bool, u128), BoxError> {
    let (names, began) = (names(), Stopwatch::start());
    let chosen = connect_to_any(&names, endpoints, Age::Recent, TTL, |candidate| async move {
        let Some(SocketAddr::V4(address)) = candidate.address else { panic!("a name has an address") };
        match address.ip().octets()[3] {
            1 => pending().await,
            2 => Err("dead".into()),
            3 => Err(refusal("wrong password")),
            host => Ok((host, candidate.has_alternatives)),
        }
    });
    let (host, has_alternatives) = runtime::timeout(TTL, chosen).await.unwrap()?.connection;
    Ok((host, has_alternatives, began.elapsed().as_millis() / DELAY_MAX.as_millis()))
}

#[tokio::test(start_paused = true)]
async fn first_host_that_works_is_chosen_and_only_silence_costs_time() {
    assert_eq!(choose(&["4"]).await.unwrap(), (4, false, 0));
    assert_eq!(choose(&["5", "4"]).await.unwrap(), (5, true, 0));
    assert_eq!(choose(&["2", "3-4"]).await.unwrap(), (4, true, 0));
    assert_eq!(choose(&["1-4"]).await.unwrap(), (4, true, 1));
    assert_eq!(choose(&["silent", "1", "4"]).await.unwrap(), (4, true, 2));
}

#[tokio::test(start_paused = true)]
async fn refusal_is_reported_before_other_errors() {
    for endpoints in [["2", "3"], ["3", "2"]] {
        assert!(choose(&endpoints).await.unwrap_err().is::<Refusal>());
    }
    assert_eq!(choose(&["2"]).await.unwrap_err().to_string(), "dead");
}
