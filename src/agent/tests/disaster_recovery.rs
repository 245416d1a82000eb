use std::{
    fs, io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use crate::{
    Agent, Client,
    agent::disaster_recovery::{Holders, Recovery, StepHook, Survey, recover, recover_with_hook, survey},
    config::Timing,
    error::RecoverError,
    runtime::{
        self,
        clock::{Clock as _, SystemClock},
    },
    storage::{DataDir, DiskJournal, Journal as _, StorageError, tests::copy_dir},
    transport::InProcessNetwork,
    types::{AgentName, ClusterId, NodeId, Token, limits::RECOVERY_INDEX_GAP},
};

/// The data directory of a stopped agent. One client holds a lease with this ttl, and another one waits for it.
async fn stopped_agent(ttl: Duration) -> (tempfile::TempDir, Survey) {
    let folder = tempfile::tempdir().unwrap();
    let network = InProcessNetwork::new(1);
    let agent = Agent::builder("a")
        .listen("a:7101")
        .founders(["a:7101"])
        .network(&network)
        .timing(Timing::fast_lan())
        .data_dir(folder.path());
    let agent = agent.start().await.unwrap();
    let connect = |name: &str| Client::builder(name).agents(["a:7101"]).network(&network).connect();
    let (holder, waiter) = (connect("holder").await.unwrap(), connect("waiter").await.unwrap());
    for _ in 0..3 {
        agent.acquire("y").await.unwrap().release().await.unwrap();
    }
    let held = holder.lease("x").ttl(ttl).acquire().await.unwrap();
    let mut waiting = Box::pin(waiter.lease("x").ttl(ttl).acquire());
    while agent.holder_local("x").unwrap().is_none_or(|held| held.waiters == 0) {
        assert!(runtime::timeout(Duration::from_millis(5), &mut waiting).await.is_err());
    }
    let refused = survey(folder.path()).await.unwrap_err();
    assert!(matches!(refused, RecoverError::Storage(StorageError::Locked { .. })), "{refused}");
    agent.shutdown().await;
    let found = survey(folder.path()).await.unwrap();
    assert_eq!((found.leases, found.waiters, found.last_token), (1, 1, held.token()));
    (folder, found)
}

fn recovery_of(found: &Survey) -> Recovery {
    Recovery::new(found.cluster, Holders::Gone)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_keeps_the_content_and_starts_the_next_generation() {
    let (folder, before) = stopped_agent(Duration::from_secs(60)).await;
    assert_eq!((before.cluster.generation(), before.agent.as_str()), (0, "a"));
    assert_eq!(before.longest_ttl, Duration::from_secs(60));
    assert!(before.committed_index <= before.last_index && before.term > 0, "{before:?}");
    let mut before = before;
    for generation in 1..=2 {
        let made = recover(folder.path(), recovery_of(&before)).await.unwrap();
        assert_eq!(made.cluster.generation(), generation);
        assert!(made.cluster.has_same_origin(before.cluster));
        assert_eq!(made.address, "a:7101");
        assert!(made.tokens_above > before.last_token);
        let old = survey(&made.old_content).await.unwrap();
        assert_eq!(old, before, "the old content is kept unchanged");
        let after = survey(folder.path()).await.unwrap();
        let expected = Survey {
            cluster: made.cluster,
            term: before.term + 1,
            last_term: before.term + 1,
            last_index: before.last_index + RECOVERY_INDEX_GAP,
            committed_index: before.last_index + RECOVERY_INDEX_GAP,
            last_token: made.tokens_above,
            ..before.clone()
        };
        assert_eq!(after, expected);
        before = after;
    }
    // The directory belongs to another cluster.
    let refused = recover(folder.path(), Recovery::new(ClusterId::from_bits(5), Holders::Gone)).await;
    assert!(matches!(&refused, Err(RecoverError::OtherCluster { .. })), "{refused:?}");
}

/// Copies the directory before each step, as if the process had been killed there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directory_has_its_old_or_new_content_when_recovery_is_killed() {
    let (folder, before) = stopped_agent(Duration::from_secs(60)).await;
    let copies = tempfile::tempdir().unwrap();
    let seen = Arc::new(Mutex::new(Vec::new()));
    let (from, to, steps) = (folder.path().to_owned(), copies.path().to_owned(), seen.clone());
    let before_step: StepHook = Box::new(move |name| {
        let mut steps = steps.lock().unwrap_or_else(PoisonError::into_inner);
        copy_dir(&from, &to.join(steps.len().to_string()));
        steps.push(name.to_owned());
        Ok(())
    });
    let made = recover_with_hook(folder.path().to_owned(), recovery_of(&before), before_step).await.unwrap();
    let after = survey(folder.path()).await.unwrap();
    let steps = seen.lock().unwrap().clone();
    // The step before it, a rename, commits the new content.
    let committed = steps.iter().position(|name| name == "sync the directory").unwrap();
    assert!(steps.len() >= committed + 7, "{steps:?}");
    for (index, name) in steps.iter().enumerate() {
        let path = copies.path().join(index.to_string());
        let expected = if index < committed { &before } else { &after };
        for _ in 0..2 {
            assert_eq!(&survey(&path).await.unwrap(), expected, "killed before step {index}, {name}");
        }
        let left: Vec<_> = fs::read_dir(&path).unwrap().map(|item| item.unwrap().file_name()).collect();
        assert!(left.iter().all(|name| !name.to_string_lossy().starts_with("replacement")), "{left:?}");
        // The recovery can be repeated.
        let again = recover(&path, recovery_of(expected)).await.unwrap();
        assert_eq!(again.cluster.generation(), expected.cluster.generation() + 1);
    }
    assert_eq!(after.cluster, made.cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_can_be_repeated_when_any_step_fails() {
    let (folder, before) = stopped_agent(Duration::from_secs(60)).await;
    for fails_at in 0.. {
        let mut steps = 0;
        let before_step: StepHook = Box::new(move |_| {
            steps += 1;
            if steps > fails_at { Err(io::Error::other("no space left")) } else { Ok(()) }
        });
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("d");
        copy_dir(folder.path(), &path);
        match recover_with_hook(path.clone(), recovery_of(&before), before_step).await {
            Ok(made) => {
                assert_eq!((made.cluster.generation(), fails_at > 10), (1, true));
                break;
            }
            Err(error) => assert!(error.to_string().contains("no space left"), "{error}"),
        }
        let found = survey(&path).await.unwrap();
        assert!(found.cluster.generation() <= 1 && found.leases == 1, "{found:?}");
        recover(&path, recovery_of(&found)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directory_without_a_member_is_refused_and_unchanged() {
    let empty = tempfile::tempdir().unwrap();
    let refused = survey(empty.path()).await.unwrap_err();
    assert!(matches!(refused, RecoverError::Storage(StorageError::Missing { .. })), "{refused}");
    assert!(refused.to_string().contains("not the data directory of a member"), "{refused}");
    let nowhere = survey(empty.path().join("nowhere")).await.unwrap_err();
    assert!(nowhere.to_string().contains("nowhere"), "{nowhere}");
    assert_eq!(fs::read_dir(empty.path()).unwrap().count(), 0);

    fs::write(empty.path().join("thesis.tex"), "years of work").unwrap();
    let refused = survey(empty.path()).await.unwrap_err();
    assert!(matches!(refused, RecoverError::Storage(StorageError::NotADataDir { .. })), "{refused}");
    assert!(refused.to_string().contains("thesis.tex"), "{refused}");
    assert_eq!(fs::read_dir(empty.path()).unwrap().count(), 1);

    // An agent that never belonged to a cluster.
    let early = tempfile::tempdir().unwrap();
    let directory = Arc::new(DataDir::open(early.path()).unwrap());
    directory.load_or_create_identity(NodeId::from_bits(7), &AgentName::new("a").unwrap()).unwrap();
    drop(DiskJournal::open(&directory).unwrap().0.close().await);
    drop(directory);
    let refused = survey(early.path()).await.unwrap_err();
    assert!(matches!(refused, RecoverError::NeverBootstrapped { .. }), "{refused}");

    let (folder, found) = stopped_agent(Duration::from_secs(60)).await;
    let identity = folder.path().join("identity");
    let good = fs::read(&identity).unwrap();
    let mut bad = good.clone();
    bad[20] ^= 1;
    fs::write(&identity, bad).unwrap();
    let refused = recover(folder.path(), recovery_of(&found)).await.unwrap_err();
    assert!(refused.to_string().contains("identity\" is damaged"), "{refused}");
    fs::write(&identity, good).unwrap();
    fs::rename(folder.path().join("log"), folder.path().join("log.away")).unwrap();
    let refused = recover(folder.path(), recovery_of(&found)).await.unwrap_err();
    assert!(matches!(refused, RecoverError::Storage(StorageError::Missing { .. })), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_that_could_go_back_are_refused() {
    let (folder, found) = stopped_agent(Duration::from_secs(60)).await;
    let below = recovery_of(&found).tokens_above(Token::new(found.last_token.get() - 1));
    let refused = recover(folder.path(), below).await.unwrap_err();
    assert!(matches!(refused, RecoverError::TokensBelow { .. }), "{refused}");
    // The clock of the old cluster was far in the future.
    let future = Token::new(u64::MAX / 2);
    let made = recover(folder.path(), recovery_of(&found).tokens_above(future)).await.unwrap();
    assert_eq!(made.tokens_above, future);
    let found = survey(folder.path()).await.unwrap();
    let refused = recover(folder.path(), recovery_of(&found)).await.unwrap_err();
    assert!(matches!(refused, RecoverError::ClockBehind { .. }), "{refused}");
    assert!(refused.to_string().contains("set the clock of this machine"), "{refused}");
    assert_eq!(survey(folder.path()).await.unwrap(), found);
    recover(folder.path(), recovery_of(&found).tokens_above(future)).await.unwrap();
    let found = survey(folder.path()).await.unwrap();
    let refused = recover(folder.path(), recovery_of(&found).tokens_above(future).advertise("nowhere")).await;
    assert!(matches!(&refused, Err(RecoverError::Address { .. })), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_waits_for_old_leases_and_refuses_a_shorter_wait() {
    let ttl = Duration::from_secs(1);
    let (folder, found) = stopped_agent(ttl).await;
    let short = Holders::WaitOut(ttl - Duration::from_millis(1));
    let refused = recover(folder.path(), Recovery::new(found.cluster, short)).await.unwrap_err();
    assert!(matches!(refused, RecoverError::WaitTooShort { .. }), "{refused}");
    // Cancelled during the wait, it changes nothing.
    let waiting = recover(folder.path(), Recovery::new(found.cluster, Holders::WaitOut(ttl)));
    assert!(runtime::timeout(ttl / 4, waiting).await.is_err());
    assert_eq!(survey(folder.path()).await.unwrap(), found);
    let start = SystemClock.now();
    let made = recover(folder.path(), Recovery::new(found.cluster, Holders::WaitOut(ttl))).await.unwrap();
    assert!(SystemClock.now().since(start) >= ttl);
    assert_eq!(made.cluster.generation(), 1);
}
