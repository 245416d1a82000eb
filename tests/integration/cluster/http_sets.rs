//! Sets, any one of several names, the list of waiters and the check of a token, over HTTP (feature `http`).

use leasehold::{
    limits::leases::{METADATA_BYTES_MAX, SET_BYTES_MAX, SET_NAMES_MAX},
    security::{LeasePermissions, Permissions},
    settings::Timing,
    testing::set_newest_version,
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};

use super::{
    fixture::{Cluster, wait_until, with_timeout},
    http::{Listeners, TOKEN},
};

/// A cluster whose leases don't expire during a test.
async fn start(agents: usize) -> (Cluster, Listeners) {
    let mut cluster = Cluster::new_durable(agents);
    cluster.timing.ttl = std::time::Duration::from_secs(600);
    cluster.start_all().await;
    let http = Listeners::open(&cluster).await;
    (cluster, http)
}

/// The body of an acquire with these fields and a new lease id.
fn request(agent: &str, mut fields: Value) -> Value {
    fields["agent"] = agent.into();
    fields["lease_id"] = format!("{:032x}", rand::random::<u128>()).into();
    fields
}

fn id_of(request: &Value) -> Value {
    json!({ "lease_id": request["lease_id"] })
}

/// One field of each row.
fn column(rows: &Value, field: &str) -> Vec<Value> {
    rows.as_array().unwrap().iter().map(|row| row[field].clone()).collect()
}

#[track_caller]
fn assert_detail(problem: &Value, expected: &str) {
    assert!(problem["detail"].as_str().unwrap().contains(expected), "{expected:?} is missing: {problem}");
}

impl Listeners {
    async fn acquire(&self, n: usize, body: &Value, expected_status: u16) -> Value {
        let (status, answer) = self.post(n, "/v1/acquire", body).await;
        assert_eq!(status, expected_status, "{answer}");
        answer
    }

    async fn release(&self, n: usize, request: &Value) {
        assert_eq!(self.post(n, "/v1/release", &id_of(request)).await.0, 204);
    }

    async fn query(&self, n: usize, path: &str) -> Value {
        let (status, answer) = self.send_json(n, &format!("GET {path}"), TOKEN, "").await;
        assert_eq!(status, 200, "{path}: {answer}");
        answer
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn set_over_http_is_one_lease_at_every_agent() {
    let (mut cluster, http) = start(3).await;
    let set = request("ada", json!({ "name": "b", "names": ["a", "src/inside"], "subtrees": ["src/"] }));
    let lease = http.acquire(0, &set, 200).await;
    assert_eq!(
        (&lease["name"], &lease["set"]),
        (&json!("a"), &json!({ "size": 3, "subtree": null, "any": false }))
    );
    assert_eq!(http.acquire(1, &set, 200).await["token"], lease["token"], "a copy has the same effect");
    let (status, renewed) = http.post(2, "/v1/renew", &id_of(&set)).await;
    assert_eq!((status, &renewed["token"], &renewed["set"]), (200, &lease["token"], &lease["set"]));

    // With the same id, the caller would believe that it holds other names.
    for fields in
        [json!({ "names": ["a", "b", "c"] }), json!({ "name": "a" }), json!({ "any_of": ["a", "b"] })]
    {
        let mut other = request("ada", fields);
        other["lease_id"] = set["lease_id"].clone();
        assert_detail(&http.acquire(1, &other, 422).await, "lease id");
    }
    for (fields, in_the_way) in [
        (json!({ "name": "src/main.rs" }), "src/main.rs"),
        (json!({ "names": ["0", "b"] }), "b"),
        (json!({ "names": ["0"], "subtrees": ["a"], "mode": "shared" }), "a"),
    ] {
        let problem = http.acquire(2, &request("bob", fields), 409).await;
        assert_eq!(
            (&problem["holder"]["name"], &problem["holder"]["token"]),
            (&json!(in_the_way), &lease["token"])
        );
    }
    assert_eq!(http.query(0, "/v1/holder?name=0").await["held"], false, "a refused set holds nothing");

    http.release(2, &set).await;
    assert_detail(&http.acquire(0, &set, 410).await, "released");
    let readers = json!({ "names": ["a", "b"], "subtrees": ["src"], "mode": "shared" });
    for agent in ["bob", "carol"] {
        http.acquire(1, &request(agent, readers.clone()), 200).await;
    }
    drop(http);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_set_keeps_its_place_and_is_passed_only_by_the_program_that_it_waits_for() {
    let (mut cluster, http) = start(3).await;
    let first = request("ada", json!({ "name": "a" }));
    http.acquire(0, &first, 200).await;
    let mut set = request("bob", json!({ "names": ["a", "b", "c"], "wait_ms": 1 }));
    for n in [1, 2] {
        assert_eq!(http.acquire(n, &set, 423).await["position"], 1);
    }
    assert_eq!(http.post(0, "/v1/renew", &id_of(&set)).await.0, 423);

    // Another caller of the holder's agent is another program.
    let problem = http.acquire(0, &request("carol", json!({ "name": "b" })), 409).await;
    assert_eq!(
        (&problem["holder"]["waiter_ahead"], &problem["holder"]["agent"]),
        (&json!("bob"), &json!("ada"))
    );
    assert_detail(&problem, "bob");
    // The holder is the same program at another agent, and so is a process that names it.
    let second = request("ada", json!({ "name": "b" }));
    let child = request("child", json!({ "name": "c", "program": "ada" }));
    http.acquire(1, &second, 200).await;
    http.acquire(2, &child, 200).await;

    let later = request("dan", json!({ "name": "c", "wait_ms": 1 }));
    assert_eq!(http.acquire(0, &later, 423).await["position"], 2);
    set["wait_ms"] = 30_000.into();
    let (lease, ()) = tokio::join!(http.acquire(0, &set, 200), async {
        for held in [&child, &second, &first] {
            http.release(1, held).await;
        }
    });
    assert_eq!(http.query(2, "/v1/holder?name=c").await["token"], lease["token"]);
    drop(http);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn any_of_over_http_gets_one_name_and_keeps_it_in_every_answer() {
    let (mut cluster, http) = start(3).await;
    let any = |agent, wait_ms| request(agent, json!({ "any_of": ["gpu/1", "gpu/0"], "wait_ms": wait_ms }));
    let (ada, bob, mut carol, dan) = (any("ada", 0), any("bob", 0), any("carol", 1), any("dan", 1));
    assert_eq!(http.acquire(0, &ada, 200).await["name"], "gpu/1", "the order of the list counts");
    assert_eq!(http.acquire(1, &bob, 200).await["name"], "gpu/0");
    http.acquire(2, &any("eve", 0), 409).await;
    http.acquire(2, &carol, 423).await;
    http.acquire(0, &dan, 423).await;
    http.release(1, &dan).await;
    let waiters = http.query(0, "/v1/waiters").await;
    assert_eq!(column(&waiters["waiters"], "agent"), ["carol", "carol"]);
    assert_eq!(waiters["waiters"][0]["set"], json!({ "size": 2, "subtree": null, "any": true }));

    carol["wait_ms"] = 30_000.into();
    let (lease, ()) = tokio::join!(http.acquire(0, &carol, 200), http.release(2, &bob));
    assert_eq!(lease["name"], "gpu/0");
    // A copy doesn't take a second name, although a better one is free.
    http.release(0, &ada).await;
    for (path, body) in [("/v1/acquire", &carol), ("/v1/renew", &id_of(&carol))] {
        let (status, again) = http.post(1, path, body).await;
        assert_eq!(
            (status, &again["name"], &again["token"]),
            (200, &lease["name"], &lease["token"]),
            "{again}"
        );
    }
    assert_eq!(column(&http.query(2, "/v1/leases").await["leases"], "name"), ["gpu/0"]);
    drop(http);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn set_over_http_expires_as_a_whole_and_a_lock_delay_keeps_sets_out() {
    let (mut cluster, http) = start(1).await;
    let ttl_ms = u64::try_from(cluster.timing.ttl_min().as_millis()).unwrap().max(1_000);
    for fields in [
        json!({ "any_of": ["x", "y"], "lock_delay_ms": 600_000, "ttl_ms": ttl_ms }),
        json!({ "names": ["a"], "subtrees": ["src"], "ttl_ms": ttl_ms }),
    ] {
        // On a busy machine, the lease can expire before the answer.
        let (status, answer) = http.post(0, "/v1/acquire", &request("ada", fields)).await;
        assert!([200, 410].contains(&status), "{answer}");
    }
    wait_until("the leases to expire", || cluster.agents[0].status().leases == 0).await;
    http.acquire(0, &request("bob", json!({ "names": ["a", "src/main.rs"] })), 200).await;
    let problem = http.acquire(0, &request("bob", json!({ "names": ["w", "x"] })), 409).await;
    assert_detail(&problem, "\"x\" expired, and its lock delay");
    drop(http);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn largest_set_fits_into_a_body_and_mistakes_are_explained() {
    let (mut cluster, http) = start(3).await;
    // Some encoders write `<` with six bytes.
    let width = SET_BYTES_MAX / SET_NAMES_MAX;
    let names: Vec<String> = (0..SET_NAMES_MAX).map(|number| format!("{number:<<width$}")).collect();
    let largest = request("ada", json!({ "names": names, "metadata": "<".repeat(METADATA_BYTES_MAX) }));
    let body = format!("{largest:#}").replace('<', "\\u003c");
    for n in 0..3 {
        let (status, lease) = http.send_json(n, "POST /v1/acquire", TOKEN, &body).await;
        assert_eq!((status, &lease["set"]["size"]), (200, &json!(SET_NAMES_MAX)), "{lease}");
    }

    let too_many: Vec<String> = (0..=SET_NAMES_MAX).map(|number| number.to_string()).collect();
    let too_large: Vec<String> = (0..200).map(|number| format!("{number:0500}")).collect();
    for (fields, expected) in [
        (json!({}), "needs `name`"),
        (json!({ "names": [] }), "at least one"),
        (json!({ "any_of": [] }), "at least one"),
        (json!({ "names": ["a", ""] }), "empty"),
        (json!({ "names": "a" }), "sequence"),
        (json!({ "names": too_many }), "1024"),
        (json!({ "any_of": too_large }), "65536"),
        (json!({ "subtrees": ["src/**"] }), "pattern"),
        (json!({ "any_of": ["a", "b"], "subtrees": ["src"] }), "combined"),
        (json!({ "any_of": ["a", "b"], "name": "c" }), "combined"),
        (json!({ "names": ["a", "b"], "mode": "permits", "permits": 2 }), "a permit"),
        (json!({ "subtrees": ["a"], "lock_delay_ms": 1 }), "lock delay"),
        (json!({ "names": ["a", "b"], "cron": "@daily" }), "schedule"),
        (json!({ "any_of": ["a", "b"], "cron": "@daily" }), "schedule"),
        (json!({ "name": "a", "cron": "@daily", "mode": "shared" }), "mode shared"),
        (json!({ "name": "a", "cron": "0 25 * * *" }), "`cron`"),
        (json!({ "name": "a", "cron": "@daily", "timezone": "Berlin" }), "`timezone`"),
        (json!({ "name": "a", "timezone": "UTC" }), "needs `cron`"),
        (json!({ "name": "a", "once_per_ms": 60_000 }), r#""cron": "0 2 * * *""#),
        (json!({ "name": "a", "program": "" }), "`program`"),
    ] {
        assert_detail(&http.acquire(0, &request("bob", fields), 400).await, expected);
    }
    for (fields, field) in [
        (json!({ "name": "a", "mode": "permits", "permits": 0 }), "`permits`"),
        (json!({ "name": "a", "mode": "shared", "lock_delay_ms": 1 }), "`lock_delay_ms`"),
    ] {
        assert_detail(&http.acquire(0, &request("bob", fields), 422).await, field);
    }
    // One plain name is an ordinary request, and any one of several can be a permit.
    for fields in [
        json!({ "names": ["job", "job"], "cron": crate::schedule::daily_from_now() }),
        json!({ "any_of": ["a", "b"], "mode": "permits", "permits": 2 }),
    ] {
        assert_eq!(http.acquire(0, &request("bob", fields), 200).await["set"], Value::Null);
    }
    let permit = |total: u32| request("bob", json!({ "name": "pool", "mode": "permits", "permits": total }));
    http.acquire(0, &permit(2), 200).await;
    assert_detail(&http.acquire(0, &permit(3), 409).await, "a total of 2, and this request of 3");
    drop(http);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_show_sets_and_their_waiters() {
    let (mut cluster, http) = start(1).await;
    let since = http.query(0, "/v1/status").await["applied"].clone();
    let held = request("ada", json!({ "names": ["a"], "subtrees": ["src"] }));
    let token = http.acquire(0, &held, 200).await["token"].clone();
    let waiting = request("bob", json!({ "names": ["a", "free"], "wait_ms": 1, "metadata": "why" }));
    http.acquire(0, &waiting, 423).await;
    http.acquire(0, &request("carol", json!({ "name": "a", "wait_ms": 1 })), 423).await;
    let subtree = json!({ "size": 2, "subtree": "src", "any": false });

    let holder = http.query(0, "/v1/holder?name=src/main.rs").await;
    assert_eq!(
        (&holder["name"], &holder["token"], &holder["set"]),
        (&json!("src/main.rs"), &token, &subtree)
    );
    let free = http.query(0, "/v1/holder?name=free").await;
    assert_eq!((&free["held"], &free["queue"][0]["set"]["size"]), (&json!(false), &json!(2)), "{free}");
    for (prefix, names) in [("", &["a", "src"][..]), ("src/m", &["src/m"])] {
        let leases = &http.query(0, &format!("/v1/leases?prefix={prefix}")).await["leases"];
        assert_eq!(column(leases, "name"), names);
        assert!(column(leases, "token").iter().all(|each| *each == token), "{leases}");
        assert!(column(leases, "expires_in_ms").iter().all(Value::is_u64), "{leases}");
    }
    let history = http.query(0, "/v1/history?name=src/main.rs").await;
    assert_eq!((&history["events"][0]["token"], &history["events"][0]["set"]), (&token, &subtree));

    let (mut waiters, mut after) = (Vec::new(), String::new());
    loop {
        let page = http.query(0, &format!("/v1/waiters?limit=1{after}")).await;
        waiters.extend(page["waiters"].as_array().unwrap().clone());
        let Some(next) = page["next"].as_str() else { break };
        after = format!("&after={next}");
    }
    let waiters = Value::from(waiters);
    assert_eq!(column(&waiters, "name"), ["a", "a", "free"]);
    assert_eq!(column(&waiters, "metadata"), ["why", "", "why"]);
    assert_eq!(waiters[0]["queued_at"], waiters[2]["queued_at"]);

    let mut stream = TcpStream::connect(http.address(0)).await.unwrap();
    let watch = format!("GET /v1/watch?name=src/main.rs&since={since} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    stream.write_all(watch.as_bytes()).await.unwrap();
    let mut lines = BufReader::new(stream).lines();
    let change: Value = loop {
        let line = with_timeout("a change", lines.next_line()).await.unwrap().unwrap();
        if let Some(data) = line.strip_prefix("data: ") {
            break serde_json::from_str(data).unwrap();
        }
    };
    assert_eq!(
        (&change["name"], &change["token"], &change["set"]),
        (&json!("src/main.rs"), &token, &subtree)
    );
    drop((lines, http));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_metadata_of_waiters_limits_an_answer_but_hides_no_waiter() {
    const WAITERS: usize = 100;
    let (mut cluster, http) = start(1).await;
    http.acquire(0, &request("ada", json!({ "name": "a" })), 200).await;
    let waiter = json!({ "name": "a", "wait_ms": 1, "metadata": "m".repeat(METADATA_BYTES_MAX) });
    for _ in 0..WAITERS {
        http.acquire(0, &request("bob", waiter.clone()), 423).await;
    }
    let metadata = column(&http.query(0, "/v1/holder?name=a").await["queue"], "metadata");
    assert_eq!((&metadata[0], &metadata[WAITERS - 1]), (&waiter["metadata"], &Value::Null));
    let first = http.query(0, "/v1/waiters").await;
    let second = http.query(0, &format!("/v1/waiters?after={}", first["next"].as_str().unwrap())).await;
    let metadata = [first, second].map(|page| column(&page["waiters"], "metadata")).concat();
    assert_eq!(metadata, vec![waiter["metadata"].clone(); WAITERS]);
    drop(http);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_current_for_the_names_of_its_lease_until_it_is_revoked_or_released() {
    let (mut cluster, http) = start(3).await;
    let is_current = async |n, name: &str, lease: &Value| {
        let path = format!("/v1/is-current?name={name}&token={}", lease["token"].as_str().unwrap());
        http.query(n, &path).await["current"].as_bool().unwrap()
    };
    let plain = request("ada", json!({ "name": "orders" }));
    let one = http.acquire(0, &plain, 200).await;
    let set = http.acquire(0, &request("ada", json!({ "names": ["a"], "subtrees": ["src"] })), 200).await;
    for (name, lease, expected) in [
        ("orders", &one, true),
        ("a", &set, true),
        ("src/main.rs", &set, true),
        ("src2", &set, false),
        ("orders", &set, false),
    ] {
        assert_eq!(is_current(1, name, lease).await, expected, "{name}");
    }
    http.release(0, &plain).await;
    assert!(!is_current(2, "orders", &one).await);
    cluster.agents[0].revoke("a", "a test").await.unwrap();
    assert!(!is_current(2, "src/main.rs", &set).await);
    for query in ["name=a", "name=a&token=", "name=a&token=-1", "name=a&token=18446744073709551616"] {
        let (status, problem) = http.get(0, &format!("/v1/is-current?{query}")).await;
        assert!(status == 400 && problem.contains("token"), "{query}: {problem}");
    }
    drop(http);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn permissions_must_cover_every_name_and_subtree() {
    const LIMITED: &str = "a-token-for-some-names";
    let (mut cluster, http) = start(1).await;
    let acquire = ["orders/*", "src"].map(|pattern| pattern.parse().unwrap()).into();
    let leases = LeasePermissions { acquire, ..LeasePermissions::default() };
    cluster.agents[0].set_permissions(Permissions::default().token("deploy", LIMITED, leases)).unwrap();
    for (fields, expected) in [
        (json!({ "names": ["orders/1", "other"] }), 403),
        (json!({ "any_of": ["orders/1", "other"] }), 403),
        (json!({ "names": ["orders/1"], "subtrees": ["src"] }), 403),
        (json!({ "subtrees": ["orders"] }), 403),
        (json!({ "names": ["orders/1", "src"], "subtrees": ["orders/eu"] }), 200),
        (json!({ "any_of": ["orders/1", "orders/2"] }), 200),
    ] {
        let body = request("ada", fields).to_string();
        let (status, answer) = http.send_json(0, "POST /v1/acquire", LIMITED, &body).await;
        assert_eq!(status, expected, "{body}: {answer}");
    }
    for (head, expected) in [
        ("GET /v1/waiters", 403),
        ("GET /v1/waiters?prefix=orders/", 200),
        ("GET /v1/is-current?name=other&token=1", 403),
        ("GET /v1/is-current?name=orders/1&token=1", 200),
    ] {
        assert_eq!(http.send_json(0, head, LIMITED, "").await.0, expected, "{head}");
    }
    drop(http);
    cluster.stop_all().await;
}

#[test]
fn cluster_with_an_older_format_refuses_sets_and_says_why() {
    set_newest_version(1);
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(2).enable_all().on_thread_start(|| set_newest_version(1));
    runtime.build().unwrap().block_on(async {
        // Only the threads of this runtime have the older version.
        let mut cluster = Cluster::new_in_process(3);
        cluster.timing = Timing::default();
        let starts = (0..3).map(|n| cluster.builder(n).share_runtime(true).start());
        cluster.agents = futures_util::future::try_join_all(starts).await.unwrap();
        let http = Listeners::open(&cluster).await;
        for (n, field) in ["names", "subtrees", "any_of"].into_iter().enumerate() {
            let problem = http.acquire(n, &request("ada", json!({ field: ["a", "b"] })), 422).await;
            assert_detail(&problem, "format version 4");
            assert_eq!(problem["effect"], "none");
        }
        // Nothing was granted, and one name needs no set.
        http.acquire(0, &request("bob", json!({ "names": ["a"] })), 200).await;
        drop(http);
        cluster.stop_all().await;
    });
}
