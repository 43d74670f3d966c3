//! The servers that the tools and REPLICAOF trust.

use super::*;
use cluster_tests::process::{RedisServer, free_ports, leave_out};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};

/// Runs `larder LINE`, and returns its error message if it fails.
fn run(line: &str) -> Result<(), String> {
    let output = run_larder(&Vec::from_iter(line.split(' '))).unwrap();
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

/// Has a Redis serve TLS with the certificate `NAME.pem`, and returns the port.
fn serve_tls(redis: &RedisServer, name: &str) -> u16 {
    let (port, files) = (free_ports(1)[0], format!("tls-cert-file {name}.pem tls-key-file {name}.key"));
    let command = format!("CONFIG SET {files} tls-ca-cert-file {name}.pem tls-auth-clients no tls-port {port}");
    assert_eq!(redis.connect().unwrap().say(&command), "OK");
    port
}

#[test]
fn a_host_that_is_named_must_be_in_the_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new(directory.path());
    authority.sign_for("node", &["localhost"]);
    let flags = [authority.flags("node"), vec!["--tls-auth-clients=no".to_owned()]].concat();
    let cluster = Cluster::start(1, &words(&flags));
    let (port, ca) = (cluster[0].ports().client, authority.path("ca.pem"));
    let top = |flags: &str| run(&format!("top --cacert {ca} -p {port}{flags}"));
    assert_eq!([top(""), top(" -h localhost"), top(" -h 127.0.0.1 --tls-verify-host no")], [Ok(()), Ok(()), Ok(())]);
    let refused = top(" -h 127.0.0.1").unwrap_err();
    assert!(
        refused.contains("does not name the host 127.0.0.1") && refused.contains("--tls-verify-host no"),
        "{refused}"
    );

    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let source = serve_tls(&redis, &authority.path("node"));
    assert_eq!(redis.connect().unwrap().say("SET key 1"), "OK");
    assert!(
        run(&format!("import rediss://127.0.0.1:{source} --cacert {ca} -p {port}"))
            .unwrap_err()
            .contains("does not name")
    );
    let follow = format!("REPLICAOF 127.0.0.1 {source}");
    assert_eq!([cluster[0].say("CONFIG SET tls-replication yes"), cluster[0].say(&follow)], ["OK"; 2]);
    cluster[0].wait_for(View::Log, "does not name the host 127.0.0.1");
    assert_eq!(cluster[0].say("EXISTS key"), "0");
    for command in ["REPLICAOF NO ONE", "CONFIG SET tls-verify-host no", &follow] {
        assert_eq!(cluster[0].say(command), "OK");
    }
    cluster[0].wait_reply("GET key", "1");
}

/// The primaries announce IP addresses, and share a certificate that is its own CA, with the host as its common name.
#[test]
fn a_cluster_with_a_self_signed_certificate_is_checked_against_the_name_and_file_given() {
    let Ok(primaries) = RedisServer::cluster_with(2, &[]) else { return leave_out("redis-server") };
    let directory = tempfile::tempdir().unwrap();
    let [own, other] = ["own", "other"].map(|name| {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "localhost");
        let path = directory.path().join(name).to_str().unwrap().to_owned();
        std::fs::write(format!("{path}.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        std::fs::write(format!("{path}.key"), key.serialize_pem()).unwrap();
        path
    });
    let ports = Vec::from_iter(primaries.iter().map(|primary| serve_tls(primary, &own)));
    for primary in &primaries {
        let mut client = primary.connect().unwrap();
        assert_eq!(["a", "b"].iter().filter(|key| client.say(&format!("SET {key} 1")) == "OK").count(), 1);
        wait_until("the primaries know their TLS ports", LIMIT, || {
            let shards = client.say("CLUSTER SHARDS");
            ports.iter().all(|port| shards.contains(&port.to_string())).then_some(()).ok_or(shards)
        });
    }
    let cluster = Cluster::start(1, &[]);
    let import = |host: &str, trusted: &str| {
        run(&format!("import rediss://{host}:{} --cacert {trusted}.pem -u {}", ports[0], cluster[0].address()))
    };
    assert!(import("localhost", &other).unwrap_err().contains("trusted CA"));
    assert!(import("127.0.0.1", &own).unwrap_err().contains("does not name the host"));
    assert_eq!((import("localhost", &own), cluster[0].say("DBSIZE")), (Ok(()), "2".to_owned()));
}
