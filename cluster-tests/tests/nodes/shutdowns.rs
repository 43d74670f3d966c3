//! A shutdown that is cancelled or replaced while it waits.

use cluster_tests::process::{Cluster, NodeSite, View};
use rustix::process::Signal;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

#[test]
fn a_shutdown_in_its_delay_is_called_off_or_hurried() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("systemd");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(LIMIT)).unwrap();
    // Returns the notifications to systemd up to this text.
    let until = |text: &str| {
        let (mut told, mut buffer) = (String::new(), [0; 256]);
        while !told.contains(text) {
            let length = systemd.recv(&mut buffer).unwrap();
            told.push_str(&String::from_utf8_lossy(&buffer[..length]));
        }
        told
    };
    let launcher = vec!["env".to_owned(), format!("NOTIFY_SOCKET={}", path.display())];
    let mut cluster =
        Cluster::start_at(vec![NodeSite { launcher, ..NodeSite::default() }], &["--shutdown-delay", "60"]);
    until("STATUS=serving");
    assert_eq!(cluster[0].ask("SET key value").text(), "OK");

    cluster[0].signal(Signal::TERM);
    let mut told = until("STATUS=handing over");
    assert_eq!(cluster[0].ask("SHUTDOWN ABORT").text(), "OK");
    told += &until("STATUS=serving");
    cluster[0].signal(Signal::TERM);
    told += &until("STATUS=handing over");
    assert!(!told.contains("STOPPING"), "{told}");

    let _ = cluster[0].connect().unwrap().words("SHUTDOWN SAVE NOW");
    until("STOPPING=1");
    cluster[0].wait_exit(LIMIT);
    cluster[0].start_again();
    cluster.wait_ready();
    assert_eq!(cluster[0].ask("GET key").text(), "value");
}

#[test]
#[cfg(target_os = "linux")]
fn readiness_reaches_an_abstract_socket() {
    use std::os::linux::net::SocketAddrExt;
    let name = format!("larder-test-{}", std::process::id());
    let address = std::os::unix::net::SocketAddr::from_abstract_name(&name).unwrap();
    let (systemd, mut message) = (UnixDatagram::bind_addr(&address).unwrap(), [0; 256]);
    systemd.set_read_timeout(Some(LIMIT)).unwrap();
    let launcher = vec!["env".to_owned(), format!("NOTIFY_SOCKET=@{name}")];
    let _cluster = Cluster::start_at(vec![NodeSite { launcher, ..NodeSite::default() }], &[]);
    systemd.recv(&mut message).unwrap();
    assert!(message.starts_with(b"READY=1\n"), "{message:?}");
}

#[test]
fn a_node_that_stays_gives_its_permit_back() {
    let cluster = Cluster::start(3, &["--shutdown-delay", "60", "--shutdown-grace", "600"]);
    for node in 0..2 {
        cluster[node].signal(Signal::TERM);
        cluster[node].wait_for(View::Log, "handing leaderships over");
        assert_eq!(cluster[node].ask("SHUTDOWN ABORT").text(), "OK");
        cluster[node].wait_for(View::Log, "the shutdown was cancelled");
    }
    cluster.wait_balanced();
}

#[test]
fn a_shutdown_of_all_nodes_logs_no_warning() {
    // The default level. At `verbose`, openraft reports each request to a replica that has stopped.
    let mut cluster = Cluster::start(3, &["--loglevel", "notice"]);
    assert_eq!(cluster[0].ask("SET key value").text(), "OK");
    let before = [0, 1, 2].map(|node| cluster[node].log().len());
    (0..3).for_each(|node| cluster[node].signal(Signal::TERM));
    for (node, before) in before.into_iter().enumerate() {
        cluster[node].wait_exit(LIMIT);
        let log = cluster[node].log().split_off(before);
        // A slow machine may take long enough for that one.
        let is_warning =
            |line: &str| (line.contains("WARN") || line.contains("ERROR")) && !line.contains("still waiting");
        assert!(!log.lines().any(is_warning), "{log}");
    }
}
