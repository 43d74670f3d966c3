//! A client-side cache is told before a later message, and whenever the server stops vouching for a value.

use super::{LIMIT, TIMEOUT};
use cluster_tests::process::{Client, Cluster, Value, wait_until};

/// A client whose invalidations go to a subscriber of `news` at another node, or at the same.
fn redirected(cluster: &Cluster, reader: usize, target: usize) -> [Client; 2] {
    let [mut reader, mut target] = [reader, target].map(|at| Client::connect(cluster[at].address(), TIMEOUT).unwrap());
    let id = target.call("CLIENT ID").integer();
    target.call("SUBSCRIBE __redis__:invalidate");
    target.call("SUBSCRIBE news");
    assert_eq!(reader.say(&format!("CLIENT TRACKING ON REDIRECT {id}")), "OK");
    [reader, target]
}

fn next_channel(target: &mut Client) -> String {
    target.read().unwrap().elements()[1].text()
}

/// Reads a key until no flush follows, so that the next invalidation concerns it.
fn cache(reader: &mut Client, target: &mut Client, key: &str) {
    wait_until("the value stays cached", LIMIT, || {
        reader.call(&format!("GET {key}"));
        reader.call("PUBLISH news read");
        let flushes = std::iter::repeat_with(|| next_channel(target)).take_while(|channel| channel != "news").count();
        if flushes == 0 { Ok(()) } else { Err(flushes) }
    });
}

#[test]
fn no_message_overtakes_the_invalidation_of_an_earlier_write() {
    let cluster = Cluster::start(3, &["--keys", "spread"]);
    for (at, target_at) in [(0, 0), (1, 2)] {
        let [mut reader, mut target] = redirected(&cluster, at, target_at);
        let mut writer = cluster[target_at].connect().unwrap();
        for number in 0..100 {
            cache(&mut reader, &mut target, &format!("key{number}"));
            writer.call(&format!("SET key{number} new"));
            writer.call("PUBLISH news written");
            assert_eq!(next_channel(&mut target), "__redis__:invalidate");
            while next_channel(&mut target) != "news" {}
        }
    }
}

#[test]
fn the_target_of_a_redirection_is_flushed_when_the_reader_disconnects() {
    let cluster = Cluster::start(3, &[]);
    for at in [0, 1] {
        let [mut reader, mut target] = redirected(&cluster, at, 0);
        cache(&mut reader, &mut target, "key");
        drop(reader);
        assert!(matches!(target.read().unwrap().elements()[2], Value::Bulk(None) | Value::Array(None)));
    }
}

#[test]
fn a_value_that_a_lagging_feed_hides_is_invalidated() {
    let cluster = Cluster::start(1, &[]);
    let [mut reader, mut target] = redirected(&cluster, 0, 0);
    let now = reader.call("TIME").elements()[0].text();
    assert_eq!(reader.say("CACHE.SET user v TAGS 1 users:1"), "OK");
    cache(&mut reader, &mut target, "user");
    assert_eq!(reader.say(&format!("CACHE.FEED f AT {now}000 MAXLAG 2000")), "OK");
    assert_eq!(next_channel(&mut target), "__redis__:invalidate");
}

#[test]
fn an_invalidation_of_tags_precedes_a_later_message() {
    let cluster = Cluster::start(1, &[]);
    let [mut reader, mut target] = redirected(&cluster, 0, 0);
    let mut writer = cluster[0].connect().unwrap();
    for _ in 0..10 {
        assert_eq!(writer.say("CACHE.SET user v TAGS 1 users:1"), "OK");
        cache(&mut reader, &mut target, "user");
        assert_eq!(writer.say("CACHE.INVALIDATE TAGS 1 users:1"), "OK");
        writer.call("PUBLISH news invalidated");
        assert_eq!(next_channel(&mut target), "__redis__:invalidate");
        while next_channel(&mut target) != "news" {}
    }
}
