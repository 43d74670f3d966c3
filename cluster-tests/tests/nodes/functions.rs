//! Function libraries in a cluster: cluster clients that send each change to every primary, and many libraries.

use cluster_tests::process::{Client, Cluster, Value};
use std::net::SocketAddr;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

fn library(name: &str, padding: usize) -> Vec<u8> {
    let comment = "-".repeat(padding);
    format!("#!lua name={name}\nredis.register_function('{name}', function() return 7 end) --{comment}").into_bytes()
}

fn shown(reply: Value) -> String {
    if let Value::Error(text) = reply { text } else { reply.text() }
}

#[test]
fn every_primary_answers_a_cluster_client_as_the_first_one_does() {
    let cluster = Cluster::start(3, &[]);
    let port = |node: usize| SocketAddr::new(cluster[node].address().ip(), cluster[node].ports().cluster);
    let mut clients = [0, 1, 2].map(|node| Client::connect(port(node), LIMIT).unwrap());
    let mut at_all = |command: &[&[u8]]| clients.each_mut().map(|client| shown(client.command(command).unwrap()));
    let code = library("shop", 0);
    assert_eq!(at_all(&[b"FUNCTION", b"LOAD", &code]), ["shop"; 3]);
    assert_eq!(at_all(&[b"FUNCTION", b"LOAD", &code]), ["ERR Library 'shop' already exists"; 3]);
    let Value::Bulk(Some(dump)) = cluster[0].connect().unwrap().words("FUNCTION DUMP").unwrap() else {
        panic!("no dump")
    };
    assert_eq!(at_all(&[b"FUNCTION", b"DELETE", b"shop"]), ["OK"; 3]);
    assert_eq!(at_all(&[b"FUNCTION", b"DELETE", b"shop"]), ["ERR Library not found"; 3]);
    assert_eq!(at_all(&[b"FUNCTION", b"RESTORE", &dump]), ["OK"; 3]);

    // Neither other code nor the client port passes for a repetition.
    let load = |client: &mut Client, code: &[u8]| shown(client.command(&[b"FUNCTION", b"LOAD", code]).unwrap());
    assert_eq!(load(&mut clients[0], &library("other", 0)), "other");
    assert!(load(&mut clients[1], &library("other", 1)).ends_with("already exists"));
    assert!(load(&mut cluster[1].connect().unwrap(), &library("other", 0)).ends_with("already exists"));
}

#[test]
fn a_library_is_sent_and_stored_once_and_can_be_called_at_once_everywhere() {
    const COUNT: usize = 150;
    const BYTES: usize = 10_000;
    let cluster = Cluster::start(3, &[]);
    let mut clients = [0, 1, 2].map(|node| cluster[node].connect().unwrap());
    for number in 0..COUNT {
        let name = format!("f{number}");
        assert_eq!(clients[number % 3].command(&[b"FUNCTION", b"LOAD", &library(&name, BYTES)]).unwrap().text(), name);
        assert_eq!(clients[(number + 1) % 3].words(&format!("FCALL {name} 0")).unwrap().integer(), 7);
    }
    // Entries with all libraries would take COUNT / 2 times their size.
    let stored = std::fs::metadata(cluster[0].data_dir().join("directory.redb")).unwrap().len();
    assert!(stored < (20 * COUNT * BYTES) as u64, "{stored} bytes");
}
