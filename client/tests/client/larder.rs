//! Tests [`Larder`](larder_client::Larder) with servers that redirect, hang and disappear.

use std::time::{Duration, Instant};

use crate::common::{Answer, Mock, options, reply};
use larder_client::{Batch, Command, Error, Larder, Options, Settings, Value};

/// Answers as a server on which every command succeeds.
fn ready(words: &[&str]) -> Answer {
    match words {
        ["GET", ..] => reply("$1\r\nv\r\n"),
        _ => reply("+OK\r\n"),
    }
}

async fn connect(mocks: &[&Mock]) -> Larder {
    Settings::new(mocks.iter().map(|mock| mock.address.to_string())).options(options()).connect().await.unwrap()
}

/// Two servers and a client; the first is the one that the client uses.
async fn pair(answer: fn(&[&str]) -> Answer) -> (Mock, Mock, Larder) {
    let (a, b) = (Mock::start().await, Mock::start().await);
    a.answer(answer);
    b.answer(answer);
    let larder = connect(&[&a, &b]).await;
    if a.count("PING") == 1 { (a, b, larder) } else { (b, a, larder) }
}

#[tokio::test]
async fn new_connections_identify_themselves() {
    let mock = Mock::start().await;
    mock.answer_all(|words| match words {
        ["HELLO", ..] => reply("%0\r\n"),
        ["CLIENT", "SETINFO", ..] => reply("-ERR unknown subcommand 'SETINFO'\r\n"),
        _ => reply("+OK\r\n"),
    });
    let larder = Settings::new([format!("redis://me:pw@{}/2", mock.address)]).name("shop").connect().await.unwrap();
    assert_eq!(format!("{larder:?}"), format!("Larder([\"{}\"])", mock.address));
    let log = mock.log();
    assert_eq!(mock.count("HELLO 3 AUTH me pw"), 1);
    let farewell = "CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type none";
    assert_eq!(log[1..], ["CLIENT SETNAME shop", "SELECT 2", farewell, "PING"]);
}

#[tokio::test]
async fn a_server_that_is_about_to_stop_is_left() {
    let (a, b, larder) = pair(ready).await;
    a.answer(|words| match words {
        ["SET", ..] => reply("+OK\r\n>4\r\n$6\r\nMOVING\r\n:7\r\n:1\r\n_\r\n"),
        words => ready(words),
    });
    larder.call::<()>(("SET", "k", 1)).await.unwrap();
    while b.count("INCR n") == 0 {
        larder.call::<Value>(("INCR", "n")).await.unwrap();
    }
    let sent_before = a.count("INCR n");
    larder.call::<Value>(("INCR", "n")).await.unwrap();
    assert_eq!((a.count("INCR n"), b.count("INCR n")), (sent_before, 2));
}

#[tokio::test]
async fn lost_writes_are_uncertain_and_lost_reads_go_to_the_next_server() {
    let (a, b, larder) = pair(ready).await;
    a.answer(|words| match words {
        ["FIRST"] => Answer::Silence,
        _ => Answer::Close,
    });
    // All are on their way before the connection is lost.
    let (first, write, read) =
        tokio::join!(larder.run("FIRST"), larder.run(("SET", "k", 1)), larder.call::<String>(("GET", "k")));
    assert!(matches!(first, Err(Error::Uncertain(_))), "{first:?}");
    assert!(matches!(write, Err(Error::Uncertain(_))), "{write:?}");
    assert_eq!(read.unwrap(), "v");
    assert_eq!((b.count("FIRST"), b.count("SET k 1"), b.count("GET k")), (0, 0, 1));
    larder.run(("SET", "k", 2)).await.unwrap();
    assert_eq!(b.count("SET k 2"), 1);
}

#[tokio::test]
async fn a_server_that_hangs_is_left() {
    let (a, b, larder) = pair(ready).await;
    // Also new connections get no answer.
    a.answer_all(|_| Answer::Silence);
    let start = Instant::now();
    let (write, read) = tokio::join!(larder.run(("SET", "k", 1)), larder.call::<String>(("GET", "k")));
    assert!(matches!(write, Err(Error::Uncertain(_))), "{write:?}");
    assert_eq!(read.unwrap(), "v");
    assert!(start.elapsed() < options().connect_timeout, "it has waited for the server");
    assert_eq!((a.count("SET k 1"), b.count("SET k 1")), (1, 0));
}

#[tokio::test]
async fn a_server_that_is_only_slow_is_waited_for() {
    let (a, b, larder) = pair(ready).await;
    a.answer(|words| match words {
        ["SLOW"] => Answer::Silence,
        ["GET", _] => reply("+done\r\n$1\r\nv\r\n"),
        words => ready(words),
    });
    let looks = a.count("HELLO 3");
    let slow = larder.call::<String>("SLOW");
    let fast = async {
        crate::common::until("a look at the server", async || a.count("HELLO 3") > looks).await;
        larder.call::<String>(("GET", "k")).await
    };
    let (slow, fast) = tokio::join!(slow, fast);
    assert_eq!((slow.unwrap().as_str(), fast.unwrap().as_str()), ("done", "v"));
    assert_eq!(b.log(), Vec::<String>::new());
}

#[tokio::test]
async fn nonsense_ends_the_connection_and_not_the_client() {
    let (a, b, larder) = pair(ready).await;
    a.answer(|_| reply("nonsense\r\n"));
    assert!(matches!(larder.run(("SET", "k", 1)).await, Err(Error::Uncertain(_))));
    larder.run(("SET", "k", 2)).await.unwrap();
    assert_eq!((a.count("SET k 2"), b.count("SET k 2")), (0, 1));
}

#[tokio::test]
async fn refusals_are_tried_again_elsewhere() {
    let (a, b, larder) = pair(ready).await;
    a.answer(|_| reply("-CLUSTERDOWN no majority\r\n"));
    larder.run(("SET", "k", 1)).await.unwrap();
    assert_eq!(b.count("SET k 1"), 1);
}

#[tokio::test]
async fn a_transaction_takes_effect_once_or_not() {
    let (a, b, larder) = pair(ready).await;
    a.answer(|words| match words {
        ["EXEC"] => Answer::Close,
        _ => reply("+QUEUED\r\n"),
    });
    let mut batch = Batch::new();
    batch.add(("GET", "k")).add(("INCR", "n"));
    let lost = larder.transaction::<Vec<Value>>(&batch).await;
    assert!(matches!(lost, Err(Error::Uncertain(_))), "{lost:?}");
    assert_eq!(b.count("INCR n"), 0);

    let mut is_refused = true;
    b.answer(move |words| match words {
        ["EXEC"] if std::mem::take(&mut is_refused) => reply("-CLUSTERDOWN no majority\r\n"),
        ["EXEC"] => reply("*2\r\n_\r\n:1\r\n"),
        _ => reply("+QUEUED\r\n"),
    });
    assert_eq!(larder.transaction::<(Option<String>, i64)>(&batch).await.unwrap(), (None, 1));
    assert_eq!((b.count("MULTI"), b.count("INCR n")), (2, 2));

    b.answer(|words| match words {
        ["INCR", _] => reply("-OOM command not allowed\r\n"),
        ["EXEC"] => reply("-EXECABORT Transaction discarded because of previous errors.\r\n"),
        _ => reply("+QUEUED\r\n"),
    });
    assert_eq!(larder.transaction::<Vec<Value>>(&batch).await.unwrap_err().prefix(), Some("OOM"));
}

#[tokio::test]
async fn each_command_of_a_pipeline_has_its_result() {
    let (a, b, larder) = pair(ready).await;
    let mut is_refused = true;
    a.answer(move |words| match words {
        ["SET", "refused", _] if std::mem::take(&mut is_refused) => reply("-TRYAGAIN\r\n"),
        ["SET", "lost", _] => Answer::Close,
        words => ready(words),
    });
    let mut batch = Batch::new();
    batch.add(("SET", "a", 1)).add(("SET", "refused", 1)).add(("SET", "lost", 1)).add(("GET", "k"));
    let results = larder.pipeline(&batch).await;
    assert!(results[0].as_ref().unwrap().is_ok());
    assert!(results[1].as_ref().unwrap().is_ok());
    assert!(matches!(results[2], Err(Error::Uncertain(_))));
    assert_eq!(results[3].as_ref().unwrap().as_str(), Some("v"));
    assert_eq!((a.count("SET a 1"), b.count("SET a 1"), b.count("SET refused 1"), b.count("SET lost 1")), (1, 0, 1, 0));
}

#[tokio::test]
async fn nothing_of_a_batch_is_sent_if_the_client_refuses_a_command() {
    let (a, b, larder) = pair(ready).await;
    let before = a.log();
    let named = [
        (Command::new("MULTI"), "Larder::transaction"),
        (Command::new("EXEC"), "Larder::transaction"),
        (Command::new(("CLIENT", "SETNAME", "me")), "Settings::name"),
        (Command::new(("CLIENT", "NO-TOUCH", "ON")), "Larder::connection"),
        (Command::new(("WATCH", "k")), "Connection"),
        (Command::new(()), "name"),
    ];
    for (command, hint) in named {
        let mut batch = Batch::new();
        batch.add(("SET", "a", 1)).add(&command).add(("SET", "b", 1));
        let mut errors: Vec<_> = larder.pipeline(&batch).await.into_iter().map(Result::unwrap_err).collect();
        assert_eq!(errors.len(), 3);
        errors.push(larder.transaction::<()>(&batch).await.unwrap_err());
        errors.push(larder.run(&command).await.unwrap_err());
        for error in errors {
            assert!(matches!(&error, Error::Invalid(reason) if reason.contains(hint)), "{command:?}: {error}");
        }
    }
    assert_eq!((a.log(), b.log()), (before, Vec::new()));
}

#[tokio::test]
async fn stateful_commands_are_refused() {
    let (_a, _b, larder) = pair(ready).await;
    for command in ["MULTI", "SUBSCRIBE", "WATCH", "WAIT", ""] {
        let command = (!command.is_empty()).then_some(command);
        assert!(matches!(larder.run(command).await, Err(Error::Invalid(_))), "{command:?}");
    }
    let blocking = larder.pipeline(Batch::new().add(("BLPOP", "k", 0))).await;
    assert!(matches!(blocking[0], Err(Error::Invalid(_))));
}

#[tokio::test]
async fn one_string_can_name_all_servers() {
    let (a, b) = (Mock::start().await, Mock::start().await);
    a.answer(ready);
    b.answer(ready);
    for scheme in ["", "redis://"] {
        let larder = Larder::connect([format!("{scheme}{},,{scheme}{},", a.address, b.address)]).await.unwrap();
        // Whichever server the client started with, it fails over to the other one.
        for (gone, left) in [(&a, &b), (&b, &a)] {
            gone.answer_all(|_| Answer::Close);
            left.answer(ready);
            assert_eq!(larder.call::<String>(("GET", "k")).await.unwrap(), "v");
        }
        a.answer(ready);
    }
}

#[tokio::test]
async fn lasting_errors_end_the_attempt_to_connect() {
    let (a, b) = (Mock::start().await, Mock::start().await);
    for mock in [&a, &b] {
        mock.answer_all(|_| reply("-WRONGPASS invalid username-password pair or user is disabled.\r\n"));
    }
    let options = Options { deadline: Duration::from_secs(3600), ..options() };
    let addresses = [a.address.to_string(), b.address.to_string()];
    let refused = Settings::new(&addresses).options(options).connect().await;
    assert_eq!(refused.unwrap_err().prefix(), Some("WRONGPASS"));
    for addresses in [&[][..], &["nowhere"], &["redis://a/x"]] {
        assert!(matches!(Larder::connect(addresses).await, Err(Error::Invalid(_))), "{addresses:?}");
    }
}

#[tokio::test]
async fn unreachable_servers_are_tried_until_the_deadline() {
    let (a, b) = (Mock::start().await, Mock::start().await);
    a.answer(ready);
    b.answer(ready);
    let options = Options { deadline: Duration::from_millis(100), ..options() };
    let addresses = [a.address.to_string(), b.address.to_string()];
    let larder = Settings::new(addresses).options(options).connect().await.unwrap();
    a.answer_all(|_| Answer::Close);
    b.answer_all(|_| Answer::Close);
    // The first one may have been on its way when the connection was lost.
    let _ = larder.run(("SET", "k", 1)).await;
    assert!(matches!(larder.run(("SET", "k", 2)).await, Err(Error::Deadline(_))));
    a.answer(ready);
    b.answer(ready);
    larder.run(("SET", "k", 3)).await.unwrap();
    assert_eq!(a.count("SET k 2") + b.count("SET k 2"), 0);
}

#[tokio::test]
async fn the_connection_ends_with_the_last_clone() {
    let Some(redis) = crate::common::Redis::start(&[]) else { return };
    let larder = Larder::connect([redis.address.to_string()]).await.unwrap();
    let clone = larder.clone();
    drop(larder);
    clone.run("PING").await.unwrap();
    drop(clone);
    let observer = Larder::connect([redis.address.to_string()]).await.unwrap();
    crate::common::until("the end of the connection", async || {
        observer.call::<String>(("CLIENT", "LIST")).await.unwrap().lines().count() == 1
    })
    .await;
}

#[test]
fn a_client_outlives_its_runtime_without_hanging() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (first, second) = (runtime(), runtime());
    let (_mock, larder) = first.block_on(async {
        let mock = Mock::start().await;
        mock.answer(ready);
        let larder = connect(&[&mock]).await;
        (mock, larder)
    });
    drop(first);
    assert!(matches!(second.block_on(larder.run("PING")), Err(Error::Unsent(_))));
    assert!(matches!(second.block_on(larder.run(("BLPOP", "k", 0))), Err(Error::Unsent(_))));
    assert!(matches!(second.block_on(larder.subscribe("news")), Err(Error::Unsent(_))));
}
