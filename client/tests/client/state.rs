//! Tests commands that belong to one connection: transactions, subscriptions and their like.

use std::time::{Duration, Instant};

use crate::common::{Answer, Mock, Redis, options, reply, slots};
use larder_client::{Client, ClusterClient, Connection, Error, NearCache, Options, ProtocolVersion, Value};

#[tokio::test]
async fn a_client_of_several_nodes_refuses_what_changes_a_connection() {
    let (mock, other) = (Mock::start().await, Mock::start().await);
    let map = slots(&[(0, 8191, &mock.address), (8192, 16383, &other.address)]);
    mock.answer(move |words| match words {
        ["CLUSTER", "SLOTS"] => reply(&map),
        _ => reply("+OK\r\n"),
    });
    let mut cluster = ClusterClient::connect(&[mock.address.to_string()], options()).await.unwrap();
    for command in [&["MULTI"][..], &["WATCH", "k"], &["SUBSCRIBE", "c"], &["SELECT", "1"], &["CLIENT", "REPLY", "OFF"]]
    {
        let replies = cluster.pipeline(&[command]).await;
        assert!(matches!(&replies[..], [Err(Error::Invalid(_))]), "{command:?}: {replies:?}");
    }
    // Nothing takes effect outside of the transaction that it was meant for.
    let transaction = [&["MULTI"][..], &["SET", "a", "1"], &["EXEC"]];
    assert!(cluster.pipeline(&transaction).await.iter().all(|reply| matches!(reply, Err(Error::Invalid(_)))));
    assert_eq!(mock.log(), ["CLUSTER SLOTS", "COMMAND"]);
    assert!(other.log().is_empty());
}

/// Calls one command after the other, and returns the replies as they are printed.
macro_rules! calls {
    ($client:expr, $($command:expr),+) => {{
        let mut replies = Vec::new();
        $(replies.push(match $client.query::<Value>($command).await {
            Ok(reply) => reply.clone().to::<Vec<String>>().map(|all| all.join(" ")).or_else(|_| reply.to()).unwrap_or_default(),
            Err(error) => error.to_string(),
        });)+
        replies
    }};
}

#[tokio::test]
async fn one_server_remembers_what_single_calls_change() {
    let Some(redis) = Redis::start(&[]) else { return };
    let mut client = Client::new(redis.address.clone(), options());
    let mut cluster = ClusterClient::connect(&[redis.address.to_string()], options()).await.unwrap();
    for _ in 0..2 {
        let replies = calls!(client, ("WATCH", "k"), "MULTI", ("SET", "k", 1), ("GET", "k"), "EXEC", ("SELECT", 2));
        assert_eq!(replies, ["OK", "OK", "QUEUED", "QUEUED", "OK 1", "OK"]);
        let replies = calls!(cluster, "MULTI", ("SET", "k", 7), "EXEC", ("GET", "k"), ("SELECT", 2), ("GET", "k"));
        assert_eq!(replies, ["OK", "QUEUED", "OK", "7", "OK", ""]);
        assert_eq!(calls!(cluster, ("SELECT", 0), ("DEL", "k"), ("SELECT", 0)), ["OK", "1", "OK"]);
        assert_eq!(calls!(client, ("GET", "k"), ("SELECT", 0)), ["", "OK"]);
    }
    for mut client in [client, Client::open(&format!("redis://{}", redis.address)).unwrap()] {
        assert!(matches!(client.query::<Value>("MONITOR").await, Err(Error::Invalid(_))));
        assert!(matches!(client.query::<Value>(("CLIENT", "REPLY", "OFF")).await, Err(Error::Invalid(_))));
    }
}

#[tokio::test]
async fn nothing_takes_effect_outside_of_a_transaction_that_was_lost() {
    let Some(redis) = Redis::start(&[]) else { return };
    let mut client = Client::new(redis.address.clone(), options());
    let mut other = Connection::connect(&redis.address, &options()).await.unwrap();
    for (number, last) in [(1, &["MULTI"][..]), (2, &["WATCH", "b"])] {
        assert_eq!(calls!(client, ("SELECT", 1), last), ["OK", "OK"]);
        assert_eq!(other.query::<i64>(("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")).await.unwrap(), 1);
        let lost = client.pipeline(&[["SET", "a", "lost"], ["SET", "b", "lost"]]).await;
        assert!(lost.iter().all(|reply| matches!(reply, Err(Error::Unsent(_) | Error::Uncertain(_)))), "{lost:?}");
        // Then it goes on in the same database.
        assert_eq!(calls!(client, ("EXISTS", "a", "b"), ("INCR", "c")), ["0", &number.to_string()]);
        assert_eq!(calls!(other, ("SELECT", 1), ("GET", "c")), ["OK", &number.to_string()]);
    }
}

#[tokio::test]
async fn a_whole_transaction_is_sent_again_or_not_at_all() {
    let mock = Mock::start().await;
    let mut refusals = vec!["-EXECABORT Transaction discarded because of previous errors.\r\n"];
    let mut is_refused = true;
    mock.answer(move |words| match words {
        ["MULTI"] => reply("+OK\r\n"),
        ["SET", ..] if std::mem::take(&mut is_refused) => reply("-TRYAGAIN soon\r\n"),
        ["GET", "lost"] => Answer::Close,
        ["EXEC"] => reply(refusals.pop().unwrap_or("*1\r\n+OK\r\n")),
        _ => reply("+QUEUED\r\n"),
    });
    let mut client = Client::new(mock.address.clone(), options());
    let replies = client.pipeline(&[&["MULTI"][..], &["SET", "a", "1"], &["EXEC"]]).await;
    assert_eq!(replies[2].as_ref().unwrap().as_slice().map(<[Value]>::len), Some(1));
    assert_eq!(mock.log(), ["MULTI", "SET a 1", "EXEC", "MULTI", "SET a 1", "EXEC"]);
    let replies = client.pipeline(&[&["MULTI"][..], &["GET", "lost"], &["EXEC"]]).await;
    assert!(matches!(replies[2], Err(Error::Uncertain(_))), "{replies:?}");
    assert_eq!(mock.count("GET lost"), 1);
}

#[tokio::test]
async fn a_lost_write_is_reported_without_waiting_for_the_server() {
    let mock = Mock::start().await;
    let mut is_gone = false;
    mock.answer_all(move |words| match words {
        ["INCR", _] => {
            is_gone = true;
            Answer::Close
        }
        _ if is_gone => Answer::Silence,
        _ => reply("%0\r\n"),
    });
    let start = Instant::now();
    let lost = Client::new(mock.address.clone(), options()).call(&[b"INCR", b"k"]).await;
    assert!(matches!(lost, Err(Error::Uncertain(_))), "{lost:?}");
    assert!(start.elapsed() < options().connect_timeout, "it has waited for the server");
}

#[tokio::test]
async fn a_subscriber_sends_other_commands_too() {
    let Some(redis) = Redis::start(&[]) else { return };
    let mut subscriber = Connection::connect(&redis.address, &options()).await.unwrap();
    let confirmed = subscriber.call(&[b"SUBSCRIBE", b"a", b"b"]).await.unwrap();
    assert_eq!(confirmed.as_slice().unwrap()[2].as_i64(), Some(2));
    assert!(subscriber.call(&[b"SET", b"k", b"v"]).await.unwrap().is_ok());
    assert_eq!(subscriber.call(&[b"PUBLISH", b"b", b"hello"]).await.unwrap().as_i64(), Some(1));
    let mut kinds = Vec::new();
    for _ in 0..3 {
        let push = subscriber.receive_push().await.unwrap();
        kinds.push(push.as_slice().unwrap()[0].as_str().unwrap().to_owned());
    }
    assert_eq!(kinds, ["subscribe", "subscribe", "message"]);

    // Without `call`, the confirmations arrive only as push messages.
    subscriber.send(&[b"PSUBSCRIBE", b"x*"]).unwrap();
    subscriber.send(&[b"GET", b"k"]).unwrap();
    assert_eq!(subscriber.receive().await.unwrap().as_str(), Some("v"));
    assert_eq!(subscriber.receive_push().await.unwrap().as_slice().unwrap()[1].as_str(), Some("x*"));

    let last = subscriber.call(&[b"UNSUBSCRIBE"]).await.unwrap();
    assert_eq!(last.as_slice().unwrap()[0].as_str(), Some("unsubscribe"));
    assert_eq!(subscriber.call(&[b"GET", b"k"]).await.unwrap().as_str(), Some("v"));

    let options = Options { protocol: ProtocolVersion::Resp2, ..options() };
    let mut old = Connection::connect(&redis.address, &options).await.unwrap();
    assert!(matches!(old.call(&[b"SUBSCRIBE", b"a"]).await, Err(Error::Invalid(_))));
    assert!(old.call(&[b"PING"]).await.is_ok());
}

#[tokio::test]
async fn refused_subscriptions_do_not_shift_the_replies() {
    let mock = Mock::start().await;
    mock.answer(|words| match words {
        ["SUBSCRIBE", _] => reply("-NOPERM No permissions to access a channel\r\n"),
        _ => reply("+PONG\r\n"),
    });
    let mut connection = Connection::connect(&mock.address, &options()).await.unwrap();
    assert_eq!(connection.call(&[b"SUBSCRIBE", b"c"]).await.unwrap_err().prefix(), Some("NOPERM"));
    assert_eq!(connection.take_push(), None);
    connection.send(&[b"SUBSCRIBE", b"c"]).unwrap();
    assert_eq!(connection.call(&[b"PING"]).await.unwrap().as_str(), Some("PONG"));
    assert_eq!(connection.receive_push().await.unwrap_err().prefix(), Some("NOPERM"));
}

/// Permanent errors are not retried.
#[tokio::test]
async fn lasting_errors_are_reported_at_once() {
    let mock = Mock::start().await;
    let options = Options { deadline: Duration::from_secs(3600), ..options() };
    // A web server, and a fatal alert of TLS.
    for answer in [&b"HTTP/1.1 400 Bad Request\r\n\r\n"[..], b"\x15\x03\x03\x00\x02\x02\x46"] {
        mock.answer_all(move |_| reply(answer));
        let error = Client::new(mock.address.clone(), options.clone()).call(&[b"PING"]).await.unwrap_err();
        assert!(matches!(error, Error::Connect { .. }) && error.to_string().contains("TLS, or HTTP"), "{error}");
    }

    mock.answer_all(|_| reply("-WRONGPASS invalid username-password pair or user is disabled.\r\n"));
    let (cache, connection) = NearCache::new(mock.address.clone(), options, 1 << 20);
    tokio::spawn(connection);
    assert_eq!(cache.get(b"k").await.unwrap_err().prefix(), Some("WRONGPASS"));
}

#[tokio::test]
async fn reads_fail_if_the_cache_was_never_connected() {
    let mock = Mock::start().await;
    let (cache, connection) = NearCache::new(mock.address.clone(), options(), 1 << 20);
    let waiting = cache.get(b"k");
    tokio::pin!(waiting);
    tokio::select! {
        biased;
        answer = &mut waiting => panic!("nobody can have answered: {answer:?}"),
        () = tokio::task::yield_now() => {}
    }
    drop(connection);
    assert!(matches!(waiting.await, Err(Error::Unsent(_))));
    assert!(matches!(cache.get(b"k").await, Err(Error::Unsent(_))));
}
