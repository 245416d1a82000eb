//! Three replicas in one process, without sockets.

use axum::body::to_bytes;
use leasehold::settings::{InProcessNetwork, Timing};
use tower::ServiceExt as _;

use super::*;

/// The replica has no URL, so no other forwards writes to it.
fn service(agent: &Agent, file: &Path) -> Router {
    let replica = Replica::open(agent, file, String::new()).unwrap();
    tokio::spawn(replica.clone().write_when_elected());
    replica.router()
}

/// Sends a request to one replica: a note to write, or `None` to read all notes.
async fn call(service: &Router, note: Option<&str>) -> (StatusCode, String) {
    let request = match note {
        Some(note) => Request::post("/notes").body(Body::from(note.to_owned())),
        None => Request::get("/notes").body(Body::empty()),
    };
    let response = service.clone().oneshot(request.unwrap()).await.unwrap();
    let status = response.status();
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    (status, String::from_utf8(body.to_vec()).unwrap())
}

/// Asks these replicas until one of them writes the note. Returns its number.
async fn write(services: &[Router], replicas: &[usize], note: &str) -> usize {
    loop {
        for &replica in replicas {
            if call(&services[replica], Some(note)).await.0 == StatusCode::CREATED {
                return replica;
            }
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_replica_writes_when_the_writer_is_cut_off_or_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("notes.db");
    let network = InProcessNetwork::new(1);
    let addresses = ["a:1", "b:1", "c:1"];
    let (mut agents, mut services) = (Vec::new(), Vec::new());
    for address in addresses {
        let agent = Agent::builder(address).listen(address).founders(addresses).network(&network).timing({
            let mut timing = Timing::fast_lan();
            timing.ttl = Duration::from_secs(4);
            timing
        });
        let agent = agent.start_in_background().await.unwrap();
        services.push(service(&agent, &file));
        agents.push(agent);
    }
    let first = write(&services, &[0, 1, 2], "one").await;
    let old_token = agents[first].holder(ELECTION).await.unwrap().unwrap().token;

    network.isolate(addresses[first]);
    let others: Vec<usize> = (0..3).filter(|replica| *replica != first).collect();
    let second = write(&services, &others, "two").await;
    // The isolated replica has noticed its loss. It still answers reads.
    assert_ne!(call(&services[first], Some("refused")).await.0, StatusCode::CREATED);
    assert_eq!(call(&services[first], None).await, (StatusCode::OK, "one\ntwo\n".to_owned()));
    // A write that was under way when the lease was lost would be refused by the file.
    assert!(!insert_note(&mut Connection::open(&file).unwrap(), old_token, None, "late").unwrap());

    network.rejoin(addresses[first]);
    agents[second].shutdown().await;
    let third = write(&services, &[0, 1, 2], "three").await;
    assert_ne!(third, second);
    assert_eq!(call(&services[second], None).await.1, "one\ntwo\nthree\n");
    for agent in agents {
        agent.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writer_keeps_its_lease_while_requests_saturate_the_service() {
    let dir = tempfile::tempdir().unwrap();
    let ttl = Duration::from_secs(2);
    let agent = Agent::builder("only").listen("a:1").founders(["a:1"]).network(&InProcessNetwork::new(1));
    let agent = agent
        .timing({
            let mut timing = Timing::default();
            timing.ttl = ttl;
            timing
        })
        .start()
        .await
        .unwrap();
    let services = [service(&agent, &dir.path().join("notes.db"))];
    write(&services, &[0], "first").await;
    let token = agent.holder(ELECTION).await.unwrap().unwrap().token;

    let (end, mut load) = (std::time::Instant::now() + 4 * ttl, tokio::task::JoinSet::new());
    for _ in 0..200 {
        let service = services[0].clone();
        load.spawn(async move {
            while std::time::Instant::now() < end {
                // Work that keeps a thread of the runtime busy.
                std::thread::sleep(Duration::from_millis(20));
                assert_eq!(call(&service, Some("more")).await.0, StatusCode::CREATED);
                tokio::task::yield_now().await;
            }
        });
    }
    load.join_all().await;
    assert_eq!(agent.holder(ELECTION).await.unwrap().unwrap().token, token);
    agent.shutdown().await;
}
