//! The dashboard at the HTTP port, as a browser shows it.

use super::keys::until_counted;
use cluster_tests::process::{Cluster, leave_out};
use std::process::Command;

/// What chromium has made of a page after a few seconds of the page's own time. `None` if there is no browser here.
fn look_at(address: &str) -> Option<String> {
    let profile = tempfile::tempdir().unwrap();
    let output = Command::new("timeout")
        .args(["60", "chromium", "--headless", "--disable-gpu", "--disable-quic", "--no-first-run"])
        .args(["--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-sandbox"])
        .arg(format!("--user-data-dir={}", profile.path().display()))
        .args(["--virtual-time-budget=3000", "--dump-dom", address])
        .output()
        .unwrap();
    if output.status.code() == Some(127) {
        leave_out("there is no chromium");
        return None;
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {errors}", output.status);
    Some(String::from_utf8(output.stdout).unwrap())
}

/// The page's text without its script and style.
fn body(document: &str) -> &str {
    let (_, body) = document.split_once("<body").expect("a body");
    body.split_once("<script>").map_or(body, |(before, _)| before)
}

#[test]
fn a_browser_shows_the_cluster_and_nothing_that_users_store() {
    let cluster = Cluster::start(3, &["--zone=<img src=x onerror=document.title=1>"]);
    let mut client = cluster[0].connect().unwrap();
    for command in ["CLIENT SETNAME somebody", "SET precious jewel", "GET precious", "SELECT 3", "SET other 1"] {
        client.words(command).unwrap();
    }
    until_counted(&mut client, 2);
    let address = format!("http://{}:{}/", cluster[0].address().ip(), cluster[0].ports().http);
    let Some(document) = look_at(&address) else { return };
    let shown = body(&document);
    let (_, ring) = shown.split_once("<svg id=\"ring\"").unwrap();
    let (ring, _) = ring.split_once("</svg>").unwrap();
    assert!(ring.matches("<g ").count() == 3 && ring.contains("<path class=\"leads\""), "{ring}");
    let (_, slots) = shown.split_once("<table id=\"slots\"").unwrap();
    assert!(slots.contains(&format!(">{}</th>", larder_protocol::slot_of(b"precious"))), "{slots}");
    for node in 0..3 {
        assert!(shown.contains(&format!("<b>{}</b>", cluster[node].address())), "node {node}: {shown}");
    }
    assert!(document.contains("<body class=\"live\"") && shown.contains("3 nodes, 12 partitions: all accept writes"));
    assert!(shown.contains("&lt;img src=x onerror=document.title=1&gt;") && !shown.contains("<img"), "{shown}");
    for secret in ["somebody", "precious", "jewel"] {
        assert!(!shown.contains(secret), "{secret}: {shown}");
    }
}

#[test]
fn a_browser_shows_the_keys_that_matter_where_it_may() {
    let cluster = Cluster::start(3, &["--http-keys=yes"]);
    let mut client = cluster[1].connect().unwrap();
    let key = b"<img src=x onerror=document.title=1>:\x1b[31m\"'&";
    for _ in 0..100 {
        client.command(&[b"INCR", key]).unwrap();
    }
    until_counted(&mut client, 1);
    client.command(&[b"CONFIG", b"SET", b"slowlog-log-slower-than", b"0"]).unwrap();
    client.command(&[b"CONFIG", b"SET", b"slowlog-log-slower-than", b"-1"]).unwrap();
    let address = format!("http://{}:{}/", cluster[0].address().ip(), cluster[0].ports().http);
    let Some(document) = look_at(&address) else { return };
    let shown = body(&document);
    let (_, named) = shown.split_once("<div id=\"named\">").expect("it is not hidden");
    // Among the most used, the biggest, and the prefixes.
    assert_eq!(named.matches("&lt;img src=x onerror=document.title=1&gt;").count(), 3, "{named}");
    assert_eq!(named.matches(":\\x1b[31m\"'&amp;").count(), 2, "{named}");
    assert!(named.contains(">CONFIG SET<") && !named.contains("slower-than 0"), "slow commands: {named}");
    assert!(
        !shown.contains("<img")
            && document.contains("<section id=\"unnamed\" aria-labelledby=\"unnamed-title\" hidden")
    );
}

#[test]
fn a_browser_is_asked_for_the_token() {
    let cluster = Cluster::start(1, &["--http-token=open sesame"]);
    let address = format!("http://{}:{}/status", cluster[0].address().ip(), cluster[0].ports().http);
    let Some(document) = look_at(&address) else { return };
    let shown = body(&document);
    assert!(shown.contains("<form id=\"token\" class=\"plain\">") && shown.contains("<main hidden=\"\">"), "{shown}");
    assert!(!shown.contains(&cluster[0].address().to_string()), "{shown}");
}
