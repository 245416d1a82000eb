use super::*;
use crate::{Client, local::Local};

struct Home {
    dir: tempfile::TempDir,
    is_on_local_disk: bool,
}

impl Home {
    fn on_local_disk() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), is_on_local_disk: true }
    }

    fn on_network() -> Self {
        Self { is_on_local_disk: false, ..Self::on_local_disk() }
    }

    fn under<'a>(&'a self, host: &'a str) -> HostDirectories<'a> {
        HostDirectories { parent: self.dir.path(), host, is_on_local_disk: self.is_on_local_disk }
    }

    fn choose(&self, machine: &str, host: &str) -> String {
        self.under(host).choose(Some(machine)).unwrap()
    }

    /// With the entry of a host name, this is what an older release does.
    async fn connect(&self, entry: &str) -> Client {
        Local::new().directory(self.dir.path().join(entry)).connect("test").await.unwrap()
    }

    async fn next_token(&self, entry: &str) -> u64 {
        let client = self.connect(entry).await;
        let token = client.acquire("a").await.unwrap().token();
        client.close().await;
        token.get()
    }
}

/// The token of the next grant.
fn after(token: u64) -> u64 {
    crate::Token::new(token).next().unwrap().get()
}

#[tokio::test]
async fn old_and_new_releases_have_one_cluster_under_all_host_names() {
    for home in [Home::on_local_disk(), Home::on_network()] {
        let chosen = home.choose("A", "host-home");
        let first = home.next_token(&chosen).await;
        assert_eq!(home.choose("A", "host-office"), chosen);
        assert_eq!(home.next_token("host-office").await, after(first));
        assert_eq!(home.choose("A", "host-home"), chosen);
        assert_eq!(home.next_token("host-home").await, after(after(first)));
    }
}

#[tokio::test]
async fn directory_with_the_largest_tokens_is_continued() {
    let home = Home::on_local_disk();
    home.next_token("host-a").await;
    home.next_token("host-c").await;
    let largest = home.next_token("host-b").await;
    fs::create_dir(home.dir.path().join("host-empty")).unwrap();

    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| assert_eq!(home.choose("A", "host-a"), "host-b"));
        }
    });
    assert_eq!(home.next_token("host-a").await, after(largest));
    assert_eq!(home.under("host-a").names("before-host-a").unwrap().len(), 1);
    assert!(is_folder(&home.dir.path().join("host-c")));

    // The old tokens don't come back after a deletion.
    fs::remove_dir_all(home.dir.path().join("host-b")).unwrap();
    assert!(home.next_token(&home.choose("A", "host-c")).await > after(largest));
}

#[tokio::test]
async fn directory_in_use_wins_over_larger_tokens_only_until_it_is_idle() {
    let home = Home::on_local_disk();
    let running = home.connect("host-a").await;
    home.next_token("host-b").await;
    assert_eq!(home.choose("A", "host-c"), "host-a");
    assert_eq!(home.under("host-c").link_target("host-c").unwrap(), "host-a");
    assert_eq!(home.choose("A", "host-b"), "host-a");
    running.close().await;
    assert_eq!(home.choose("A", "host-c"), "host-b");

    // An older release starts it again.
    let running = home.connect("host-a").await;
    assert_eq!(home.choose("A", "host-a"), "host-a");
    running.close().await;
    assert_eq!(home.choose("A", "host-c"), "host-b");
}

#[tokio::test]
async fn cluster_that_began_during_a_rollback_is_continued() {
    let home = Home::on_local_disk();
    home.next_token(&home.choose("A", "host-home")).await;
    let larger = home.next_token("host-hotel").await;
    assert_eq!(home.choose("A", "host-hotel"), "host-hotel");
    assert_eq!(home.next_token("host-home").await, after(larger));
}

#[test]
fn machines_that_swap_their_host_names_keep_their_directories() {
    for home in [Home::on_local_disk(), Home::on_network()] {
        fs::create_dir(home.dir.path().join("host-a")).unwrap();
        assert_eq!(home.choose("A", "host-a"), "host-a");
        let of_b = home.choose("B", "host-b");
        assert_ne!(of_b, "host-a");

        assert_eq!(home.choose("A", "host-b"), "host-a");
        assert_eq!(home.choose("B", "host-a"), of_b);
        assert_ne!(home.choose("C", "host-a"), "host-a");
        assert!(is_folder(&home.dir.path().join("host-a")));

        fs::remove_dir(home.dir.path().join("host-a")).unwrap();
        home.choose("B", "host-a");
        assert!(!home.dir.path().join("host-a").is_symlink());
    }
}

#[tokio::test]
async fn shared_home_leaves_the_directory_of_an_older_release_to_its_machine() {
    let home = Home::on_network();
    let token = home.next_token("host-other").await;
    let own = home.choose("A", "host-a");
    assert_ne!(own, "host-other");
    assert_eq!(home.choose("A", "host-other"), own);
    assert_eq!(home.next_token("host-other").await, after(token));
}

#[test]
fn process_without_the_id_follows_the_record_only_on_a_local_disk() {
    let local = Home::on_local_disk();
    assert_eq!(local.under("host-a").choose(None).unwrap(), "host-a");
    let chosen = local.choose("A", "host-a");
    assert_eq!(local.under("host-b").choose(None).unwrap(), chosen);

    let shared = Home::on_network();
    shared.choose("A", "host-a");
    assert_eq!(shared.under("host-b").choose(None).unwrap(), "host-b");
}
