//! Pub/sub between clients of different nodes, also while one of the nodes does not answer.

mod commits;
mod failures;
mod gaps;
mod invalidations;

use cluster_tests::process::{Client, Cluster, Value, wait_until};
use rustix::process::Signal;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(20);
const LIMIT: Duration = Duration::from_secs(60);
/// How long PUBLISH waits for another node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const MESSAGES: usize = 300;

fn subscribe(cluster: &Cluster, node: usize) -> Client {
    let mut client = Client::connect(cluster[node].address(), TIMEOUT).unwrap();
    assert_eq!(client.words("SUBSCRIBE news").unwrap().elements()[2].integer(), 1);
    client
}

/// The text of the next message.
fn next(client: &mut Client) -> String {
    let message = client.read().unwrap();
    assert_eq!(message.elements()[0].text(), "message", "{message:?}");
    message.elements()[2].text()
}

#[test]
fn a_message_reaches_each_subscriber_on_every_node_once_and_in_order() {
    let cluster = Cluster::start(3, &[]);
    let mut subscribers: Vec<Client> = (0..3).chain(0..3).map(|node| subscribe(&cluster, node)).collect();
    std::thread::scope(|scope| {
        for node in 0..3 {
            let address = cluster[node].address();
            scope.spawn(move || {
                let mut client = Client::connect(address, TIMEOUT).unwrap();
                let mut stalled = false;
                for number in 0..MESSAGES {
                    let begun = Instant::now();
                    let received = client.words(&format!("PUBLISH news {node}.{number}")).unwrap().integer();
                    // A node that does not answer within a second is not counted. Where the machine stalls, that is any
                    // node.
                    stalled |= begun.elapsed() >= ANSWER_TIMEOUT;
                    assert!(received == 6 || stalled, "message {number} of node {node} reached {received}");
                }
            });
        }
        for client in &mut subscribers {
            let mut expected = [0; 3];
            for _ in 0..3 * MESSAGES {
                let text = next(client);
                let (node, number) = text.split_once('.').unwrap();
                let expected = &mut expected[node.parse::<usize>().unwrap()];
                assert_eq!(number.parse(), Ok(*expected), "of node {node}");
                *expected += 1;
            }
        }
    });
    let mut client = cluster[0].connect().unwrap();
    assert_eq!(client.words("PUBSUB NUMSUB news").unwrap().elements()[1].integer(), 6);
    let channels = client.words("PUBSUB CHANNELS n*").unwrap();
    assert_eq!(channels.elements().iter().map(Value::text).collect::<Vec<_>>(), ["news"]);
}

/// Nodes without subscribers are sent nothing. The first subscriber of one must not miss a message for that.
#[test]
fn a_first_subscriber_misses_nothing() {
    let cluster = Cluster::start(3, &[]);
    let mut publishers: Vec<Client> = (0..3).map(|node| cluster[node].connect().unwrap()).collect();
    for round in 0..30 {
        for publisher in &mut publishers {
            assert_eq!(publisher.words("PUBLISH news nobody").unwrap().integer(), 0);
        }
        let mut subscriber = subscribe(&cluster, round % 3);
        for (node, publisher) in publishers.iter_mut().enumerate() {
            // Messages that one client sends at once stay in order.
            for number in 0..5 {
                publisher.queue(&[b"PUBLISH", b"news", format!("{node}.{number}").as_bytes()]);
            }
            publisher.queue(&[b"PING"]);
            publisher.flush().unwrap();
            let received: Vec<Value> = (0..6).map(|_| publisher.read().unwrap()).collect();
            assert!(received[..5].iter().all(|reply| reply.integer() == 1), "round {round}: {received:?}");
            assert_eq!(received[5].text(), "PONG");
            (0..5).for_each(|number| assert_eq!(next(&mut subscriber), format!("{node}.{number}")));
        }
        drop(subscriber);
        for publisher in &mut publishers {
            wait_until("the subscriber is gone", LIMIT, || {
                match publisher.words("PUBSUB NUMSUB news").unwrap().elements()[1].integer() {
                    0 => Ok(()),
                    left => Err(left.to_string()),
                }
            });
        }
    }
}

#[test]
fn a_node_that_does_not_answer_holds_up_no_message_for_others() {
    let cluster = Cluster::start(3, &[]);
    let [mut there, mut away] = [1, 2].map(|node| subscribe(&cluster, node));
    let mut client = cluster[0].connect().unwrap();
    assert_eq!(client.words("PUBLISH news both").unwrap().integer(), 2);
    cluster[2].signal(Signal::STOP);
    let begun = Instant::now();
    for number in 0..MESSAGES {
        assert_eq!(client.words(&format!("PUBLISH news {number}")).unwrap().integer(), 1);
    }
    // Only the first one waited for the node, for a second.
    let took = begun.elapsed();
    assert!(took < Duration::from_secs(10), "{took:?}");
    cluster[2].signal(Signal::CONT);
    assert_eq!(next(&mut there), "both");
    (0..MESSAGES).for_each(|number| assert_eq!(next(&mut there), number.to_string()));
    wait_until("the node counts again", LIMIT, || match client.words("PUBLISH news again").unwrap().integer() {
        2 => Ok(()),
        others => Err(others),
    });
    assert_eq!(next(&mut away), "both");
    while next(&mut away) != "again" {}
}

/// Long messages travel in parts, between which other requests of the link have their turn.
#[test]
fn a_short_message_does_not_overtake_a_long_one() {
    let cluster = Cluster::start(3, &[]);
    let (mut subscriber, mut client) = (subscribe(&cluster, 1), cluster[0].connect().unwrap());
    let texts = ["x".repeat(2 << 20), "1".into(), "y".repeat(200 << 10), "2".into()];
    // A script's PUBLISH takes the same path, but the script does not wait for it.
    let mut script =
        vec![&b"EVAL"[..], b"for _, text in ipairs(ARGV) do redis.call('PUBLISH', 'news', text) end", b"0"];
    script.extend(texts.iter().map(String::as_bytes));
    texts.iter().for_each(|text| client.queue(&[b"PUBLISH", b"news", text.as_bytes()]));
    client.queue(&script);
    client.flush().unwrap();
    for text in texts.iter().chain(&texts) {
        assert_eq!(next(&mut subscriber).len(), text.len());
    }
}

#[test]
fn a_message_does_not_overtake_that_of_a_script_before_it() {
    let cluster = Cluster::start(3, &[]);
    let mut subscribers = [0, 1, 2].map(|node| subscribe(&cluster, node));
    // Two of the nodes have another one run the script.
    for node in 0..3 {
        let mut client = cluster[node].connect().unwrap();
        for _ in 0..MESSAGES {
            client.command(&[b"EVAL", b"return redis.call('PUBLISH', 'news', 'first')", b"1", b"k"]).unwrap().integer();
            client.words("PUBLISH news second").unwrap().integer();
            for subscriber in &mut subscribers {
                assert_eq!([next(subscriber), next(subscriber)], ["first", "second"], "published at node {node}");
            }
        }
    }
}

#[test]
fn scripts_count_the_subscribers_of_all_nodes() {
    const COUNT: &[u8] = b"return {redis.call('PUBLISH', 'news', 'hello'), redis.call('PUBSUB', 'NUMSUB', 'news')[2]}";
    let cluster = Cluster::start(3, &[]);
    let mut client = cluster[0].connect().unwrap();
    let mut count = || -> Vec<i64> {
        client.command(&[b"EVAL", COUNT, b"0"]).unwrap().elements().iter().map(Value::integer).collect()
    };
    let mut subscribers = [0, 1, 2].map(|node| subscribe(&cluster, node));
    for left in (0..3).rev() {
        assert_eq!(count(), [left as i64 + 1; 2]);
        subscribers[..=left].iter_mut().for_each(|subscriber| assert_eq!(next(subscriber), "hello"));
        assert_eq!(subscribers[left].words("UNSUBSCRIBE").unwrap().elements()[2].integer(), 0);
    }
    assert_eq!(count(), [0, 0]);
}

#[test]
fn a_restarted_node_learns_remote_subscriptions() {
    let mut cluster = Cluster::start(3, &[]);
    let (mut stays, _goes) = (subscribe(&cluster, 0), subscribe(&cluster, 1));
    cluster[1].kill();
    cluster[1].start_again();
    cluster.wait_ready();
    for node in 0..3 {
        assert_eq!(cluster[node].connect().unwrap().words("PUBLISH news again").unwrap().integer(), 1, "node {node}");
        assert_eq!(next(&mut stays), "again");
    }
}

#[test]
fn monitor_shows_the_commands_of_all_nodes() {
    let cluster = Cluster::start(3, &[]);
    let mut monitor = Client::connect(cluster[0].address(), TIMEOUT).unwrap();
    assert_eq!(monitor.words("MONITOR").unwrap().text(), "OK");
    for node in 0..3 {
        let mut client = cluster[node].connect().unwrap();
        client.words("AUTH secret").unwrap();
        client.command(&[b"EVAL", b"return redis.call('INCR', ARGV[1])", b"0", node.to_string().as_bytes()]).unwrap();
        let lines = [(); 3].map(|()| monitor.read().unwrap().text());
        assert!(lines[0].ends_with(r#""AUTH" "(redacted)""#), "{lines:?}");
        assert!(
            lines[1].contains(r#"] "EVAL" "#) && lines[2].ends_with(&format!(r#"lua] "INCR" "{node}""#)),
            "{lines:?}"
        );
    }
}

/// As with the two connections of a program behind a load balancer.
#[test]
fn invalidations_are_redirected_to_a_client_of_another_node() {
    let cluster = Cluster::start(3, &[]);
    let [mut reader, mut target, mut writer] =
        [0, 1, 2].map(|node| Client::connect(cluster[node].address(), TIMEOUT).unwrap());
    let id = target.words("CLIENT ID").unwrap().integer();
    target.words("SUBSCRIBE __redis__:invalidate").unwrap();
    let refused = reader.words(&format!("CLIENT TRACKING ON OPTIN REDIRECT {}", id + 1000)).unwrap();
    assert!(matches!(&refused, Value::Error(error) if error.contains("does not exist")), "{refused:?}");
    assert!(matches!(reader.words("CLIENT CACHING YES").unwrap(), Value::Error(_)), "it does not track");
    assert_eq!(reader.words(&format!("CLIENT TRACKING ON REDIRECT {id}")).unwrap().text(), "OK");
    assert_eq!(reader.words("CLIENT GETREDIR").unwrap().integer(), id);
    let mut invalid = || match &target.read().unwrap().elements()[2] {
        Value::Array(Some(keys)) => Some(keys[0].text()),
        _ => None,
    };
    // If a leadership moves just then, it receives a full invalidation instead.
    wait_until("the key is named", LIMIT, || {
        reader.words("GET price").unwrap();
        writer.words("INCR price").unwrap();
        invalid().filter(|key| key == "price").map(drop).ok_or("everything")
    });
    // The reader's node may be cut off and go on serving, for all that the target's node knows.
    cluster[0].signal(Signal::STOP);
    (0..3).for_each(|_| while invalid().is_some() {});
    cluster[0].signal(Signal::CONT);
    drop(target);
    wait_until("the reader knows that the target is gone", LIMIT, || {
        reader.words("GET price").unwrap();
        writer.words("INCR price").unwrap();
        let info = reader.words("CLIENT TRACKINGINFO").unwrap();
        info.elements()[1]
            .elements()
            .iter()
            .find(|flag| flag.text() == "broken_redirect")
            .map(drop)
            .ok_or(format!("{info:?}"))
    });
}
