//! Tests [`Larder`](larder_client::Larder) with a real redis-server.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use crate::common::{Redis, options};
use larder_client::{Batch, Error, Event, Larder, Options, ProtocolVersion, Script, Settings, Value};

async fn connect(redis: &Redis) -> Larder {
    Settings::new([redis.address.to_string()]).options(options()).connect().await.unwrap()
}

#[tokio::test]
async fn replies_have_the_types_that_are_asked_for() {
    let Some(redis) = Redis::start(&[]) else { return };
    for protocol in [ProtocolVersion::Resp2, ProtocolVersion::Resp3] {
        let options = Options { protocol, ..options() };
        let larder = Settings::new([redis.address.to_string()]).options(options).connect().await.unwrap();
        larder.run(("MSET", HashMap::from([("a", 1), ("b", 2)]))).await.unwrap();
        assert_eq!(larder.call::<Vec<Option<i64>>>(("MGET", ["a", "b", "c"])).await.unwrap(), [Some(1), Some(2), None]);
        assert!(!larder.call::<bool>(("SET", "a", "x", "NX")).await.unwrap());
        larder.run(("ZADD", "z", 1.5, "m", 2, "n")).await.unwrap();
        let scores: Vec<(String, f64)> = larder.call(("ZRANGE", "z", 0, -1, "WITHSCORES")).await.unwrap();
        assert_eq!(scores, [("m".to_owned(), 1.5), ("n".to_owned(), 2.0)]);
        larder.run(("HSET", "h", [("name", "Ann"), ("city", "Oslo")])).await.unwrap();
        assert_eq!(larder.call::<HashMap<String, String>>(("HGETALL", "h")).await.unwrap()["city"], "Oslo");
        assert_eq!(larder.call::<i64>(("GET", "h")).await.unwrap_err().prefix(), Some("WRONGTYPE"));
        assert!(matches!(larder.call::<i64>(("HGETALL", "h")).await, Err(Error::Invalid(_))));
        let is_resp3 = protocol == ProtocolVersion::Resp3;
        assert_eq!(larder.subscribe("news").await.is_ok(), is_resp3);
    }
}

#[tokio::test]
async fn many_tasks_get_their_own_replies() {
    let Some(redis) = Redis::start(&[]) else { return };
    let larder = connect(&redis).await;
    let tasks: Vec<_> = (0..100)
        .map(|task| {
            let larder = larder.clone();
            tokio::spawn(async move {
                for turn in 0..100 {
                    let text = format!("{task} {turn}");
                    if turn % 10 == 3 {
                        // A cancelled call does not shift the replies to other calls.
                        let abandoned = larder.run(("ECHO", "nobody waits"));
                        let _ = tokio::time::timeout(Duration::ZERO, abandoned).await;
                    }
                    assert_eq!(larder.call::<String>(("ECHO", &text)).await.unwrap(), text);
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
}

#[tokio::test]
async fn transactions_return_their_replies() {
    let Some(redis) = Redis::start(&[]) else { return };
    let larder = connect(&redis).await;
    let mut batch = Batch::new();
    batch.add(("SET", "k", "text")).add(("INCR", "n")).add(("INCR", "k"));
    let replies: Vec<Result<Value, Error>> = larder.transaction(&batch).await.unwrap();
    assert_eq!(replies[1].as_ref().unwrap().as_i64(), Some(1));
    assert!(replies[2].is_err());
    assert!(larder.transaction::<((), i64, i64)>(&batch).await.is_err());
    let refused = larder.transaction::<Vec<Value>>(Batch::new().add(("INCR", "n")).add("UNHEARDOF")).await;
    assert_eq!(refused.unwrap_err().prefix(), Some("ERR"));
    assert_eq!(larder.call::<i64>(("GET", "n")).await.unwrap(), 2);
    larder.transaction::<()>(&Batch::new()).await.unwrap();
    let mut batch = Batch::new();
    batch.add(("BLPOP", "nothing", 0)).add(("INCR", "n"));
    assert_eq!(larder.transaction::<(Option<Value>, i64)>(&batch).await.unwrap(), (None, 3));
}

#[tokio::test]
async fn watched_keys_are_changed_by_one_at_a_time() {
    let Some(redis) = Redis::start(&[]) else { return };
    let larder = connect(&redis).await;
    larder.run(("SET", "stock", 40)).await.unwrap();
    let take = async |larder: &Larder| {
        let mut connection = larder.connection().await?;
        loop {
            connection.query::<()>(("WATCH", "stock")).await?;
            let stock: Option<i64> = connection.query(("GET", "stock")).await?;
            let Some(stock @ 1..) = stock else { return Ok::<_, Error>(None) };
            connection.query::<()>("MULTI").await?;
            connection.query::<()>(("SET", "stock", stock - 1)).await?;
            if connection.query::<Option<Vec<Value>>>("EXEC").await?.is_some() {
                return Ok(Some(stock - 1));
            }
        }
    };
    let take_all = async || {
        let mut taken = 0;
        while take(&larder).await.unwrap().is_some() {
            taken += 1;
        }
        taken
    };
    let (a, b, c) = tokio::join!(take_all(), take_all(), take_all());
    assert_eq!(a + b + c, 40);
}

#[tokio::test]
async fn entries_of_streams_have_a_type() {
    type Streams = Option<Vec<(String, Vec<(String, HashMap<String, String>)>)>>;
    let Some(redis) = Redis::start(&[]) else { return };
    for protocol in [ProtocolVersion::Resp2, ProtocolVersion::Resp3] {
        let options = Options { protocol, ..options() };
        let larder = Settings::new([redis.address.to_string()]).options(options).connect().await.unwrap();
        larder.run("FLUSHALL").await.unwrap();
        larder.run(("XGROUP", "CREATE", "s", "g", "$", "MKSTREAM")).await.unwrap();
        for id in ["1-1", "1-2"] {
            larder.run(("XADD", "s", id, "name", "Ann", "city", "Oslo")).await.unwrap();
        }
        let read = ("XREADGROUP", "GROUP", "g", "me", "STREAMS", "s", ">");
        let streams = larder.call::<Streams>(read).await.unwrap().unwrap();
        let [(stream, entries)] = &streams[..] else { panic!("{streams:?}") };
        assert_eq!((stream.as_str(), entries.len(), entries[1].0.as_str()), ("s", 2, "1-2"));
        assert_eq!((entries[1].1["name"].as_str(), entries[1].1["city"].as_str()), ("Ann", "Oslo"));
        assert_eq!(larder.call::<Streams>(read).await.unwrap(), None);
    }
}

#[tokio::test]
async fn forgotten_scripts_are_sent_again() {
    let Some(redis) = Redis::start(&[]) else { return };
    let larder = connect(&redis).await;
    let script = Script::new("return {#KEYS, KEYS[1], ARGV[1], ARGV[2]}");
    for _ in 0..2 {
        let reply: (i64, String, i64, i64) = larder.eval(&script, "k", (1, 2)).await.unwrap();
        assert_eq!(reply, (1, "k".to_owned(), 1, 2));
        larder.run(("SCRIPT", "FLUSH")).await.unwrap();
    }
    assert_eq!(larder.eval::<i64>(&Script::from("return 7".to_owned()), (), ()).await.unwrap(), 7);
}

#[tokio::test]
async fn a_scan_finds_all_keys() {
    let Some(redis) = Redis::start(&[]) else { return };
    let larder = connect(&redis).await;
    let mut batch = Batch::new();
    for key in 0..3000 {
        batch.add(("SET", format!("key:{key}"), key));
    }
    batch.add(("SET", "other", 1));
    larder.pipeline_as::<()>(&batch).await.unwrap();
    let (mut keys, mut scan) = (BTreeSet::new(), larder.scan::<String>("key:*"));
    while let Some(key) = scan.next().await.unwrap() {
        keys.insert(key);
    }
    assert_eq!(keys.len(), 3000);
    assert_eq!(scan.next().await.unwrap(), None);
}

#[tokio::test]
async fn blocking_commands_do_not_delay_other_calls() {
    let Some(redis) = Redis::start(&[]) else { return };
    let larder = connect(&redis).await;
    let waiting = tokio::spawn({
        let larder = larder.clone();
        async move { larder.call::<(String, String)>(("BLPOP", "queue", 0)).await }
    });
    crate::common::until("the wait", async || {
        larder.call::<String>(("INFO", "clients")).await.unwrap().contains("blocked_clients:1")
    })
    .await;
    larder.run(("RPUSH", "queue", "job")).await.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap(), ("queue".to_owned(), "job".to_owned()));
    assert_eq!(larder.call::<Option<(String, String)>>(("BLPOP", "queue", 0.01)).await.unwrap(), None);
}

#[tokio::test]
async fn pooled_connections_work_across_runtimes() {
    let Some(redis) = Redis::start(&[]) else { return };
    let larder = connect(&redis).await;
    larder.run(("RPUSH", "queue", 1, 2, 3)).await.unwrap();
    // Each of these runtimes is no longer driven after its call, and none of them is dropped before the end.
    let mut resting = Vec::new();
    let mut subscriptions = Vec::new();
    for expected in 1..=3 {
        let larder = larder.clone();
        let call = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let popped = runtime.block_on(larder.call::<(String, i64)>(("BLPOP", "queue", 0)));
            let messages = runtime.block_on(larder.subscribe("news"));
            (popped, messages, runtime)
        });
        crate::common::until("the end of the calls", async || call.is_finished()).await;
        let (popped, messages, runtime) = call.join().unwrap();
        assert_eq!(popped.unwrap(), ("queue".to_owned(), expected));
        subscriptions.push(messages.unwrap());
        resting.push(runtime);
    }
    larder.run(("PUBLISH", "news", "1")).await.unwrap();
    for messages in &mut subscriptions {
        assert!(matches!(messages.next().await, Some(Event::Message(_))));
    }
    // Runtimes wait for their threads when they are dropped, which tasks may not.
    resting.into_iter().for_each(tokio::runtime::Runtime::shutdown_background);
}

#[tokio::test]
async fn subscriptions_come_back_and_say_so() {
    let Some(redis) = Redis::start(&[]) else { return };
    let larder = connect(&redis).await;
    let mut news = larder.subscribe(["news", "sport"]).await.unwrap();
    let mut all = larder.subscribe_patterns("n*").await.unwrap();
    assert_eq!(larder.call::<i64>(("PUBLISH", "news", "1")).await.unwrap(), 2);
    let Some(Event::Message(message)) = news.next().await else { panic!("no message") };
    assert_eq!((&message.channel[..], &message.payload[..], message.pattern), (&b"news"[..], &b"1"[..], None));
    let Some(Event::Message(message)) = all.next().await else { panic!("no message") };
    assert_eq!(message.pattern.unwrap(), "n*");

    larder.run(("CLIENT", "KILL", "TYPE", "pubsub")).await.unwrap();
    assert_eq!((news.next().await, all.next().await), (Some(Event::Gap), Some(Event::Gap)));
    larder.run(("PUBLISH", "sport", "2")).await.unwrap();
    assert!(matches!(news.next().await, Some(Event::Message(message)) if message.payload == "2"));

    drop(news);
    crate::common::until("the end of the subscription", async || {
        larder.call::<(String, i64)>(("PUBSUB", "NUMSUB", "news")).await.unwrap().1 == 0
    })
    .await;
    larder.run(("ACL", "SETUSER", "default", "resetchannels")).await.unwrap();
    assert_eq!(larder.subscribe("news").await.unwrap_err().prefix(), Some("NOPERM"));
}

#[tokio::test]
async fn a_near_cache_receives_invalidations() {
    let Some(redis) = Redis::start(&[]) else { return };
    let larder = connect(&redis).await;
    let near = larder.near_cache(1 << 20);
    for value in ["1", "2"] {
        larder.run(("SET", "k", value)).await.unwrap();
        crate::common::until("the value", async || near.get(b"k").await.unwrap().is_some_and(|now| now == value)).await;
    }
    near.get(b"k").await.unwrap();
    assert!(near.figures().hits > 0);
}

#[tokio::test]
async fn commands_larger_than_all_buffers_are_sent() {
    let Some(redis) = Redis::start(&[]) else { return };
    let larder = connect(&redis).await;
    let value = vec![b'x'; 40 << 20];
    // Together they exceed what may be on its way, so one waits for the other.
    let (first, second) = tokio::join!(larder.run(("SET", "a", &value)), larder.run(("SET", "b", &value)));
    first.and(second).unwrap();
    assert_eq!(larder.call::<Vec<u8>>(("GET", "b")).await.unwrap(), value);
}

#[tokio::test]
async fn a_long_pipeline_takes_as_long_as_many_short_ones() {
    let Some(redis) = Redis::start(&[]) else { return };
    let larder = connect(&redis).await;
    let batch = |length: usize| {
        let mut batch = Batch::new();
        for value in 0..length {
            batch.add(("SET", "k", value));
        }
        batch
    };
    let (long, short) = (batch(100_000), batch(1000));
    let start = Instant::now();
    for _ in 0..100 {
        larder.pipeline_as::<()>(&short).await.unwrap();
    }
    let time_short = start.elapsed();
    let start = Instant::now();
    larder.pipeline_as::<()>(&long).await.unwrap();
    let time_long = start.elapsed();
    // With work for all commands at each reply it would be 100 times as much.
    assert!(time_long < 8 * time_short + Duration::from_secs(1), "{time_long:?} instead of {time_short:?}");
}
