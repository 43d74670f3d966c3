//! Tests [`NearCache`](larder_client::NearCache).

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};

use crate::common::{Answer, Mock, Redis, options, reply, until};
use larder_client::{Client, Error, NearCache};

#[tokio::test]
async fn a_value_is_asked_for_once_until_it_changes() {
    let Some(redis) = Redis::start(&[]) else { return };
    let mut writer = Client::new(redis.address.clone(), options());
    writer.call(&[b"SET", b"k", b"1"]).await.unwrap();
    writer.call(&[b"LPUSH", b"list", b"1"]).await.unwrap();
    let (cache, connection) = NearCache::new(redis.address.clone(), options(), 1 << 20);
    let connection = tokio::spawn(connection);
    for _ in 0..5 {
        assert_eq!(cache.get(b"k").await.unwrap().unwrap(), "1");
        assert_eq!(cache.get(b"absent").await.unwrap(), None);
    }
    assert_eq!((cache.figures().hits, cache.figures().misses, cache.figures().keys), (8, 2, 2));
    assert_eq!(cache.get(b"list").await.unwrap_err().prefix(), Some("WRONGTYPE"));
    for value in [&b"2"[..], b"3"] {
        writer.call(&[b"SET", b"k", value]).await.unwrap();
        writer.call(&[b"SET", b"absent", value]).await.unwrap();
        for key in [&b"k"[..], b"absent"] {
            until("the new value", async || cache.get(key).await.unwrap().is_some_and(|now| now == value)).await;
        }
    }
    writer.call(&[b"FLUSHALL"]).await.unwrap();
    until("nothing", async || cache.get(b"k").await.unwrap().is_none()).await;
    drop(cache);
    connection.await.unwrap();
}

#[tokio::test]
async fn concurrent_misses_cause_one_request() {
    let mock = Mock::start().await;
    let asked = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&asked);
    mock.answer(move |words| match words {
        ["GET", _] => {
            counter.fetch_add(1, Ordering::Relaxed);
            reply("$1\r\nv\r\n")
        }
        _ => reply("+OK\r\n"),
    });
    let (cache, connection) = NearCache::new(mock.address.clone(), options(), 1 << 20);
    tokio::spawn(connection);
    let readers: Vec<_> = (0..100)
        .map(|_| {
            let cache = cache.clone();
            tokio::spawn(async move { cache.get(b"k").await.unwrap().unwrap() })
        })
        .collect();
    for reader in readers {
        assert_eq!(reader.await.unwrap(), "v");
    }
    assert_eq!(asked.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn least_recently_used_keys_are_evicted() {
    let mock = Mock::start().await;
    mock.answer(|words| match words {
        ["GET", _] => reply(format!("$1000\r\n{}\r\n", "v".repeat(1000))),
        _ => reply("+OK\r\n"),
    });
    let (cache, connection) = NearCache::new(mock.address.clone(), options(), 3 * 1200);
    tokio::spawn(connection);
    for key in [b"a", b"b", b"c", b"a", b"d", b"a", b"c", b"b"] {
        cache.get(key).await.unwrap();
    }
    let figures = cache.figures();
    assert_eq!((figures.hits, figures.misses, figures.keys), (3, 5, 3));
    assert!(figures.bytes <= 3600);
}

#[tokio::test]
async fn the_next_server_is_asked_if_one_hangs() {
    let (a, b) = (Mock::start().await, Mock::start().await);
    for mock in [&a, &b] {
        mock.answer(|words| match words {
            ["GET", _] => reply("$1\r\nv\r\n"),
            _ => reply("+OK\r\n"),
        });
    }
    let addresses = [&a, &b].map(|mock| format!("redis://{}/3", mock.address));
    let (cache, connection) = NearCache::open(&addresses, options(), 1 << 20).unwrap();
    drop(addresses);
    tokio::spawn(connection);
    assert_eq!(cache.get(b"k").await.unwrap().unwrap(), "v");
    let (first, second) = if a.count("GET k") == 1 { (a, b) } else { (b, a) };
    first.answer_all(|_| Answer::Silence);
    assert_eq!(cache.get(b"l").await.unwrap().unwrap(), "v");
    assert_eq!(second.count("GET l"), 1);
    assert!(second.count("SELECT 3") > 0);
    assert!(NearCache::open(&["nowhere"], options(), 1).is_err());
}

#[tokio::test]
async fn an_invalidation_applies_while_a_miss_waits() {
    let mock = Mock::start().await;
    mock.answer(|words| match words {
        ["GET", "slow"] => reply(">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n"),
        ["GET", _] => reply("$1\r\nv\r\n"),
        _ => reply("+OK\r\n"),
    });
    let (cache, connection) = NearCache::new(mock.address.clone(), options(), 1 << 20);
    tokio::spawn(connection);
    for key in [b"k", b"l"] {
        assert_eq!(cache.get(key).await.unwrap().unwrap(), "v");
    }
    tokio::select! {
        answer = cache.get(b"slow") => panic!("the miss has ended first, with {answer:?}"),
        _ = until("only the other key is kept", async || cache.figures().keys == 1) => {}
    }
}

#[tokio::test]
async fn nothing_is_kept_when_the_connection_is_lost() {
    let mock = Mock::start().await;
    let value = Arc::new(Mutex::new("1"));
    let now = Arc::clone(&value);
    let mut has_closed = false;
    mock.answer(move |words| match words {
        ["GET", "end"] if !std::mem::replace(&mut has_closed, true) => Answer::Close,
        ["GET", _] => reply(format!("$1\r\n{}\r\n", now.lock().unwrap())),
        _ => reply("+OK\r\n"),
    });
    let (cache, connection) = NearCache::new(mock.address.clone(), options(), 1 << 20);
    let connection = tokio::spawn(connection);
    assert_eq!(cache.get(b"k").await.unwrap().unwrap(), "1");
    *value.lock().unwrap() = "2";
    assert_eq!(cache.get(b"k").await.unwrap().unwrap(), "1", "nobody has said that it changed");
    assert_eq!(cache.get(b"end").await.unwrap().unwrap(), "2", "it is asked for again");
    assert_eq!(cache.get(b"k").await.unwrap().unwrap(), "2");
    connection.abort();
    assert!(connection.await.is_err());
    assert!(matches!(cache.get(b"other").await, Err(Error::Unsent(_))));
}

#[tokio::test]
async fn forgotten_keys_are_fetched_again() {
    let Some(redis) = Redis::start(&[]) else { return };
    let mut writer = Client::new(redis.address.clone(), options());
    let (cache, connection) = NearCache::new(redis.address.clone(), options(), 1 << 20);
    tokio::spawn(connection);
    assert_eq!(cache.get_as::<Option<i64>>("k").await.unwrap(), None);
    for value in 0..200 {
        writer.query::<()>(("SET", "k", value)).await.unwrap();
        cache.forget("k");
        assert_eq!(cache.get_as::<i64>("k").await.unwrap(), value);
    }
    writer.query::<()>(("SET", "k", "text")).await.unwrap();
    cache.forget("k");
    assert!(matches!(cache.get_as::<i64>("k").await, Err(Error::Invalid(_))));
}

#[tokio::test]
async fn an_answer_from_before_a_write_is_not_kept() {
    let mock = Mock::start().await;
    let (cache, connection) = NearCache::new(mock.address.clone(), options(), 1 << 20);
    let (later, readers) = std::sync::mpsc::channel();
    let (program, mut value) = (cache.clone(), 1);
    mock.answer(move |words| match words {
        ["GET", _] => {
            let answer = reply(format!("$1\r\n{value}\r\n"));
            if value == 1 {
                // While this answer is on its way, the program writes, and reads again.
                value = 2;
                program.forget("k");
                let cache = program.clone();
                let mut reader = Box::pin(async move { cache.get_as::<i64>("k").await });
                assert!(reader.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
                later.send(reader).unwrap();
            }
            answer
        }
        _ => reply("+OK\r\n"),
    });
    tokio::spawn(connection);
    assert_eq!(cache.get_as::<i64>("k").await.unwrap(), 1, "this has begun before the write");
    assert_eq!(readers.recv().unwrap().await.unwrap(), 2);
    assert_eq!(cache.get_as::<i64>("k").await.unwrap(), 2);
    assert_eq!(mock.count("GET k"), 2);
}
