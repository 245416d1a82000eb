//! The alert rules use only metrics and labels that exist.

use std::fs;

use crate::source_files::repository_root;

/// Prometheus adds this to the name of a histogram.
const HISTOGRAM_SUFFIX: &str = "_bucket";

#[test]
fn alerts_use_only_metrics_that_exist() {
    let read = |path: &str| fs::read_to_string(repository_root().join(path)).unwrap();
    let (alerts, metrics) =
        (read("deploy/prometheus/alerts.yml"), read("src/metrics.rs") + &read("src/http/job_gauges.rs"));
    let code: Vec<&str> = metrics.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let code = code.join("\n");
    let (mut missing, mut count) = (Vec::new(), 0);
    for expression in alerts.lines().filter_map(|line| line.trim().strip_prefix("expr: ")) {
        let words = expression.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let names = words.filter(|word| word.starts_with("leasehold_"));
        let names = names.map(|name| name.strip_suffix(HISTOGRAM_SUFFIX).unwrap_or(name));
        // The values of labels are in quotation marks.
        for name in names.chain(expression.split('"').skip(1).step_by(2)) {
            count += 1;
            if !code.contains(&format!("\"{name}\"")) {
                missing.push(format!("{name} in {expression}"));
            }
        }
    }
    assert!(missing.is_empty(), "the library doesn't export:\n{}", missing.join("\n"));
    assert!(count > 10, "only {count} names were found: the search is broken");
}
