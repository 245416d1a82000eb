use super::*;
use crate::local::Local;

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
    async fn next_token(&self, entry: &str) -> u64 {
        let client = Local::new().directory(self.dir.path().join(entry)).connect("test").await.unwrap();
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
async fn machine_has_one_cluster_under_all_host_names() {
    for home in [Home::on_local_disk(), Home::on_network()] {
        let chosen = home.choose("A", "host-home");
        let mut last = home.next_token(&chosen).await;
        assert_eq!(home.choose("A", "host-office"), chosen);

        for host in ["host-home", "host-office"] {
            let without_id = home.under(host).choose(None).unwrap();
            let next = home.next_token(&without_id).await;
            assert_eq!(next, after(last), "{host}");
            last = next;
        }
    }
}

#[tokio::test]
async fn several_directories_are_refused_until_only_one_is_left() {
    let home = Home::on_local_disk();
    home.next_token("host-a").await;
    let largest = home.next_token("host-b").await;

    let refusal = home.under("host-a").choose(Some("A")).unwrap_err().to_string();
    assert!(refusal.contains("host-a, host-b"), "{refusal}");

    fs::rename(home.dir.path().join("host-a"), home.dir.path().join("unused")).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| assert_eq!(home.choose("A", "host-c"), "host-b"));
        }
    });
    assert_eq!(home.next_token("host-b").await, after(largest));
}

#[test]
fn record_counts_beside_other_directories() {
    let home = Home::on_local_disk();
    for name in ["host-a", "host-b", "host-c"] {
        fs::create_dir(home.dir.path().join(name)).unwrap();
    }
    symlink("host-b", home.dir.path().join("machine-A")).unwrap();
    assert_eq!(home.choose("A", "host-a"), "host-b");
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
        home.choose("D", "host-a");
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
