//! Tests TLS, and the errors that clients report when one side does not trust the other.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::common::{Redis, free_port, options};
use larder_client::{Error, Options, Settings, Tls};

/// Makes an authority `NAME.pem` and a certificate `NAME-server.pem` for 127.0.0.1. False if openssl is not installed.
fn certify(directory: &Path, name: &str) -> bool {
    let script = format!(
        "set -e; new='openssl req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2'
        $new -x509 -subj /CN={name} -keyout {name}.key -out {name}.pem
        $new -subj /CN=server -keyout {name}-server.key -out {name}.csr
        printf 'subjectAltName=IP:127.0.0.1' > {name}.ext
        openssl x509 -req -in {name}.csr -CA {name}.pem -CAkey {name}.key -CAcreateserial -days 2 -extfile {name}.ext -out {name}-server.pem"
    );
    let made = Command::new("sh").args(["-c", &script]).current_dir(directory).output().unwrap();
    if !made.status.success() {
        assert!(std::env::var("LARDER_COMPAT").as_deref() != Ok("required"), "openssl fails: {made:?}");
        eprintln!("skipped: {}", String::from_utf8_lossy(&made.stderr));
    }
    made.status.success()
}

#[tokio::test]
async fn untrusted_certificates_fail_at_once() {
    let directory = std::env::temp_dir().join(format!("larder-client-tls-{}", std::process::id()));
    std::fs::create_dir_all(&directory).unwrap();
    if !certify(&directory, "ours") || !certify(&directory, "others") {
        return;
    }
    let file = |name: &str| directory.join(name).to_str().unwrap().to_owned();
    let secure = free_port();
    let settings = ["--tls-port", &secure.to_string(), "--tls-ca-cert-file", &file("ours.pem"), "--tls-cert-file"];
    let own = [&file("ours-server.pem"), "--tls-key-file", &file("ours-server.key")];
    let Some(_redis) = Redis::start(&[&settings[..], &own].concat()) else { return };
    let secure = format!("127.0.0.1:{secure}");
    let options = Options { deadline: Duration::from_secs(3600), ..options() };
    let authority = |name: &str| Some(directory.join(name));
    let tls = |authority: Option<std::path::PathBuf>, own: Option<(&Path, &Path)>| Tls::new(authority.as_deref(), own);
    let (certificate, key) = (directory.join("ours-server.pem"), directory.join("ours-server.key"));
    let trusted = tls(authority("ours.pem"), Some((&certificate, &key))).unwrap();

    let settings = |address: &str| Settings::new([address]).options(options.clone());
    settings(&secure).tls(trusted).connect().await.unwrap().run("PING").await.unwrap();
    for (case, refused) in [
        ("another authority", settings(&secure).tls(tls(authority("others.pem"), None).unwrap()).connect().await),
        ("no certificate to show", settings(&secure).tls(tls(authority("ours.pem"), None).unwrap()).connect().await),
    ] {
        assert!(matches!(refused, Err(Error::Connect { .. })), "{case}: {refused:?}");
    }
    std::fs::remove_dir_all(&directory).unwrap();
}
