//! The list of jobs, and their gauges.

use futures_util::future::join_all;

use super::*;
use crate::types::{LeasePermissions, Permissions, limits::PAGE_MAX};

async fn run_job(agent: &Agent, name: String, exit_code: i32) {
    let run = agent.lease(&name).cron("@yearly").timezone("UTC").acquire().await.unwrap();
    run.release_with_exit_code(exit_code).await.unwrap();
}

async fn get(router: &Router, path: &str) -> String {
    let answer = request(router, "GET", path, "").await;
    String::from_utf8(body::to_bytes(answer.into_body(), usize::MAX).await.unwrap().into()).unwrap()
}

#[tokio::test]
async fn failed_job_on_the_second_page_is_listed_and_has_a_gauge_until_it_is_retired() {
    let agent = start_agent().await;
    let router = HttpApi::new(&agent).token(TOKEN).metrics(String::new).router();
    join_all((0..PAGE_MAX).map(|number| run_job(&agent, format!("good-{number}"), 0))).await;
    run_job(&agent, "invoices".to_owned(), 3).await;
    assert_eq!(agent.jobs("").await.unwrap().len(), PAGE_MAX + 1);

    let first: Value = serde_json::from_str(&get(&router, "/v1/jobs").await).unwrap();
    let path = format!("/v1/jobs?after={}", first["next"].as_str().unwrap());
    let last: Value = serde_json::from_str(&get(&router, &path).await).unwrap();
    assert_eq!((&first["jobs"][0]["name"], &first["jobs"][0]["failed"]), (&"good-0".into(), &false.into()));
    assert_eq!((&last["jobs"][0]["name"], &last["jobs"][0]["failed"]), (&"invoices".into(), &true.into()));
    assert!(last["next"].is_null(), "{last}");

    assert!(get(&router, "/metrics").await.contains("leasehold_job_failed{name=\"invoices\"} 1\n"));
    agent.retire_job("invoices").await.unwrap();
    let metrics = get(&router, "/metrics").await;
    assert!(metrics.contains("leasehold_jobs 1000\n") && !metrics.contains("invoices"), "{metrics}");
    agent.shutdown().await;
}

#[tokio::test]
async fn gauges_name_only_the_jobs_that_the_caller_may_read() {
    let agent = start_agent().await;
    let leases = LeasePermissions { read: vec!["billing/*".parse().unwrap()], ..LeasePermissions::default() };
    agent.set_permissions(Permissions::default().token("billing", TOKEN, leases)).unwrap();
    for name in ["billing/invoices", "payroll"] {
        run_job(&agent, name.to_owned(), 0).await;
    }

    let metrics = get(&HttpApi::new(&agent).metrics(String::new).router(), "/metrics").await;
    assert!(metrics.contains("billing/invoices") && !metrics.contains("payroll"), "{metrics}");
    agent.shutdown().await;
}
