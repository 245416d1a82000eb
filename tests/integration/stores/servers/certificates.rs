//! Certificates from openssl, for the servers that tests start.

use std::{path::Path, process::Command};

pub(super) const EC_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1";
pub(super) const HOST: &str = "-addext subjectAltName=IP:127.0.0.1";
pub(super) const SIGNED: &str = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE";

/// Creates `<name>.crt` and `<name>.key`.
pub(super) fn certify(folder: &Path, name: &str, arguments: &str) {
    let arguments =
        format!("req -x509 -nodes -subj /CN={name} -out {name}.crt -keyout {name}.key {arguments}");
    let output =
        Command::new("openssl").args(arguments.split_whitespace()).current_dir(folder).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
