//! The metrics of the feature `metrics`.

use std::{collections::BTreeMap, time::Duration};

use leasehold::{
    Agent,
    settings::{InProcessNetwork, Timing},
};
use metrics_util::debugging::{DebugValue, DebuggingRecorder, Snapshotter};

use crate::cluster::fixture::simulate_time;

/// The values that were recorded since the last call, by name and labels. The value of a histogram is its number of
/// samples.
fn take_values(snapshotter: &Snapshotter) -> BTreeMap<String, f64> {
    let mut all = BTreeMap::new();
    for (key, _, _, value) in snapshotter.snapshot().into_vec() {
        let key = key.key();
        let labels: Vec<_> = key.labels().map(|label| format!("{}={}", label.key(), label.value())).collect();
        let value = match value {
            DebugValue::Counter(value) => value as f64,
            DebugValue::Gauge(value) => value.into_inner(),
            DebugValue::Histogram(values) => values.len() as f64,
        };
        all.insert(format!("{}{{{}}}", key.name(), labels.join(",")), value);
    }
    all
}

#[tokio::test]
async fn metrics_count_grants_renewals_and_ends() {
    simulate_time();
    // The recorder is for this thread only, and the whole agent runs on it. So other tests of this binary don't count.
    let recorder = DebuggingRecorder::new();
    let (snapshotter, _recording) = (recorder.snapshotter(), metrics::set_default_local_recorder(&recorder));
    let network = InProcessNetwork::new(1);
    let agent = Agent::builder("agent-a")
        .listen("127.0.0.1:7101")
        .founders(["127.0.0.1:7101"])
        .timing(Timing::fast_lan())
        .network(&network)
        .start()
        .await
        .unwrap();

    let lease = agent.lease("x").ttl(Duration::from_millis(900)).acquire().await.unwrap();
    let not_renewed =
        agent.lease("y").ttl(Duration::from_millis(500)).without_renewal().acquire().await.unwrap();
    agent.try_acquire("x").await.unwrap_err();
    not_renewed.lost().await;
    let values = take_values(&snapshotter);
    assert_eq!(values["leasehold_leader{agent=agent-a}"], 1.0);
    assert!(values["leasehold_term{agent=agent-a}"] >= 1.0);
    assert_eq!(values["leasehold_acquire_seconds{outcome=granted}"], 2.0);
    assert_eq!(values["leasehold_acquire_seconds{outcome=held}"], 1.0);
    assert_eq!(values["leasehold_held{}"], 2.0, "a lost lease counts until it is dropped");
    assert_eq!(values["leasehold_ended_total{reason=renewal_timeout}"], 1.0);
    assert!(values["leasehold_renewals_total{outcome=extended}"] >= 1.0);
    // It exists before the first event. Otherwise an alert on its increase would miss that one.
    assert_eq!(values["leasehold_clock_anomalies_total{kind=went_back}"], 0.0);

    lease.release().await.unwrap();
    drop(not_renewed);
    let values = take_values(&snapshotter);
    assert_eq!(values["leasehold_held{}"], -2.0, "the change since the last call");
    assert_eq!(values["leasehold_ended_total{reason=released}"], 1.0);
    agent.shutdown().await;
}
