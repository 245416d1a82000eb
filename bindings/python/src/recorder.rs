//! Records the metrics of this process, for `/metrics`.
//!
//! The recording begins with the runtime, because gauges such as `leasehold_leader` are set only when they change.
//!
//! The crate `metrics` has one recorder, which can't be replaced. But a forked child must not use the exporter of its parent: it
//! has the parent's values, and a thread that the child lacks may hold one of its locks. So the recorder is a chain of exporters.
//! Each process appends its own, and only the last one is used. To find it takes no lock.

use std::sync::OnceLock;

use leasehold::http::values::{BUCKETS, UPKEEP_INTERVAL};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use metrics_exporter_prometheus::{BuildError, PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use tokio::runtime::Runtime;

static FIRST: OnceLock<&Chain> = OnceLock::new();

/// Begins to record for this process. Call it with the GIL, which excludes a fork.
pub(crate) fn start(runtime: &Runtime) -> Result<PrometheusHandle, BuildError> {
    let exporter = PrometheusBuilder::new().set_buckets(&BUCKETS)?.build_recorder();
    let handle = exporter.handle();

    let own: &'static Chain = Box::leak(Box::new(Chain { exporter, child: OnceLock::new() }));
    match FIRST.get() {
        Some(first) => {
            first.last().child.get_or_init(|| own);
        }
        None => {
            // Only this module can install a recorder in its copy of the crate.
            let _ = metrics::set_global_recorder(*FIRST.get_or_init(|| own));
        }
    }

    runtime.spawn(run_upkeep(handle.clone()));
    Ok(handle)
}

async fn run_upkeep(exporter: PrometheusHandle) {
    loop {
        #[expect(clippy::disallowed_methods, reason = "decides only when memory is freed")]
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        exporter.run_upkeep();
    }
}

struct Chain {
    exporter: PrometheusRecorder,
    child: OnceLock<&'static Self>,
}

impl Chain {
    fn last(&self) -> &Self {
        self.child.get().map_or(self, |child| child.last())
    }
}

impl Recorder for Chain {
    fn describe_counter(&self, key: KeyName, unit: Option<Unit>, help: SharedString) {
        self.last().exporter.describe_counter(key, unit, help);
    }

    fn describe_gauge(&self, key: KeyName, unit: Option<Unit>, help: SharedString) {
        self.last().exporter.describe_gauge(key, unit, help);
    }

    fn describe_histogram(&self, key: KeyName, unit: Option<Unit>, help: SharedString) {
        self.last().exporter.describe_histogram(key, unit, help);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        self.last().exporter.register_counter(key, metadata)
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.last().exporter.register_gauge(key, metadata)
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        self.last().exporter.register_histogram(key, metadata)
    }
}
