//! Keys, authorities and certificates from openssl work, or the error names the real cause.

use tempfile::TempDir;

use crate::harness::{
    NO_EARLIER_CLUSTER, Output, Process, command, free_addresses, leasehold, report_skipped, wait_for,
};

const EC_KEY: &str = "openssl ecparam -name prime256v1 -genkey";
const AUTHORITY: &str = "openssl req -x509 -config ca.cnf -key ca.key -out ca.crt -days 900 -subj";
const MEMBER: &str = "subjectAltName=URI:leasehold://member/a,DNS:leasehold.internal";

struct Folder(TempDir);

impl Folder {
    /// `None` without openssl 3.
    fn new() -> Option<Self> {
        if !command("openssl").arg("version").output().is_ok_and(|it| it.stdout.starts_with(b"OpenSSL 3")) {
            report_skipped("files from openssl", "needs OpenSSL 3");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let settings = "[req]\ndistinguished_name=name\nx509_extensions=ca\n[name]\n\
                        [ca]\nbasicConstraints=critical,CA:TRUE\nsubjectKeyIdentifier=hash\n";
        std::fs::write(dir.path().join("ca.cnf"), settings).unwrap();
        Some(Self(dir))
    }

    #[track_caller]
    fn shell(&self, script: &str) {
        Process::spawn(command("sh").args(["-ec", script]).current_dir(self.0.path())).wait().assert(0, &[]);
    }

    fn issue(&self) -> Output {
        let args = ["certs", "issue", "a", "--dir", ".", "--replace"];
        Process::spawn(leasehold(&args).current_dir(self.0.path())).wait()
    }

    /// Signs a certificate for a.key with these extensions, and further options.
    fn sign(&self, extensions: &str, options: &str) {
        self.shell(&format!(
            "printf '{extensions}\\n' > extensions; openssl req -new -config ca.cnf -key a.key -subj /CN=a |
             openssl x509 -req -CA ca.crt -CAkey ca.key -days 90 -extfile extensions {options} -out a.crt"
        ));
    }

    /// Starts an agent with the files, and asks it. Returns the first failure.
    fn connect(&self) -> Output {
        let [own] = free_addresses();
        let spawn = |args: &[&str]| {
            let tls = ["--tls-ca", "ca.crt", "--tls-cert", "a.crt", "--tls-key", "a.key"];
            Process::spawn(leasehold(args).args(tls).current_dir(self.0.path()))
        };
        let data = tempfile::tempdir().unwrap();
        let args = ["agent", "--name", "a", "--listen", &own, "--founder", &own, "--data-dir"];
        let mut agent = spawn(&[&args[..], &[data.path().to_str().unwrap()], &NO_EARLIER_CLUSTER].concat());
        wait_for("the agent", || (agent.stdout().starts_with("ready ") || !agent.is_running()).then_some(()));
        if agent.is_running() { spawn(&["holder", "x", "--connect", &own]).wait() } else { agent.wait() }
    }
}

#[test]
fn certs_issue_signs_with_every_usual_authority() {
    let Some(folder) = Folder::new() else { return };
    for (key, subject) in [
        (EC_KEY, "/CN=Example"),
        ("openssl ecparam -name secp384r1 -genkey -noout", "/DC=com/DC=example/OU=a/OU=b/CN=Example"),
        ("openssl genrsa -traditional 2048", "/C=DE/O=Example/emailAddress=ca@example.com"),
        ("openssl genrsa 2048", "/O=Example+CN=Example"),
        ("openssl genpkey -algorithm ed25519", "/CN=Example"),
    ] {
        folder.shell(&format!("{key} > ca.key; {AUTHORITY} {subject}"));
        folder.issue().assert(0, &[]);
        folder.shell("openssl verify -CAfile ca.crt -purpose sslserver a.crt");
        folder.connect().assert(0, &[]);
    }
    for change in [
        // Version 1 of X.509, without extensions.
        "openssl req -new -config ca.cnf -key ca.key -subj /CN=Old | openssl x509 -req -signkey ca.key -out ca.crt",
        "openssl x509 -in ca.crt -text > new; mv new ca.crt",
        // A file with two authorities, while one replaces the other.
        &format!("mv ca.crt old; {EC_KEY} > ca.key; {AUTHORITY} /CN=New; cat ca.crt >> old; mv old ca.crt"),
        &format!(
            "{AUTHORITY} /CN=Binary; openssl x509 -in ca.crt -outform DER > new; mv new ca.crt
             openssl pkey -in ca.key -outform DER > new; mv new ca.key"
        ),
    ] {
        folder.shell(change);
        folder.issue().assert(0, &[]);
        folder.connect().assert(0, &[]);
    }
}

#[test]
fn certs_issue_names_what_is_wrong_with_an_authority() {
    let Some(folder) = Folder::new() else { return };
    for (change, cause) in [
        (&*format!("{EC_KEY} > ca.key"), "don't belong together"),
        ("openssl pkey -in ca.key -aes256 -passout pass:secret > new; mv new ca.key", "passphrase"),
        ("openssl ecparam -name secp256k1 -genkey > ca.key", "type is not supported"),
        ("cp ca.key ca.crt", "only other content"),
    ] {
        folder.shell(&format!("{EC_KEY} > ca.key; {AUTHORITY} /CN=Example; {change}"));
        folder.issue().assert(1, &[cause]);
    }
}

#[test]
fn agent_accepts_every_usual_key() {
    let Some(folder) = Folder::new() else { return };
    folder.shell(&format!("{EC_KEY} > ca.key; {AUTHORITY} /CN=Example"));
    for key in [EC_KEY, "openssl genrsa -traditional 2048", "openssl genpkey -algorithm ed25519"] {
        folder.shell(&format!("{key} > a.key"));
        folder.sign(MEMBER, "");
        folder.connect().assert(0, &[]);
        folder.sign(MEMBER, "-outform DER");
        folder.shell("openssl pkey -in a.key -outform DER > new; mv new a.key");
        folder.connect().assert(0, &[]);
    }
}

#[test]
fn agent_names_what_is_wrong_with_a_certificate() {
    let Some(folder) = Folder::new() else { return };
    folder.shell(&format!("{EC_KEY} > ca.key; {AUTHORITY} /CN=Example; {EC_KEY} > a.key"));
    for (extension, options, cause) in [
        ("extendedKeyUsage=serverAuth", "", "lacks the extended key usage clientAuth"),
        ("extendedKeyUsage=clientAuth", "", "lacks the extended key usage serverAuth"),
        ("basicConstraints=CA:TRUE", "", "needs CA:FALSE"),
        ("1.2.3.4=critical,ASN1:NULL", "", "critical extension"),
        ("", "-sha1", "SHA-1"),
        ("", "-trustout", "trust settings"),
    ] {
        folder.sign(&format!("{MEMBER}\\n{extension}"), options);
        folder.connect().assert(2, &["a.crt", cause]);
    }
}

#[test]
fn agent_names_what_is_wrong_with_a_key() {
    let Some(folder) = Folder::new() else { return };
    folder.shell(&format!("{EC_KEY} > ca.key; {AUTHORITY} /CN=Example; {EC_KEY} > a.key; cp a.key good"));
    folder.sign(MEMBER, "");
    for (key, cause) in [
        ("openssl pkey -in good -aes256 -passout pass:secret", "passphrase"),
        ("openssl ec -in good -aes256 -passout pass:secret", "passphrase"),
        ("openssl ecparam -name secp521r1 -genkey", "type is not supported"),
        ("openssl genrsa 1024", "2048 to 4096 bits"),
        ("openssl pkey -in good -pubout", "PUBLIC KEY"),
        ("openssl pkcs12 -export -in a.crt -inkey good -passout pass:", "PKCS #12"),
        ("openssl pkey -in good | head -n 3", "END line is missing"),
    ] {
        folder.shell(&format!("{key} > a.key"));
        folder.connect().assert(2, &["a.key", cause]);
    }
}
