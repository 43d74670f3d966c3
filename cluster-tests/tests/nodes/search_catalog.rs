//! The definitions of search indexes: rival changes, flushes, permissions, restarts and checkpoints.

use cluster_tests::process::{Client, Cluster, Value, wait_until};
use std::net::SocketAddr;
use std::time::Duration;
use std::{fs, thread};

const LIMIT: Duration = Duration::from_secs(60);
const CREATE: &str = "FT.CREATE a PREFIX 1 a: SCHEMA t TAG";

fn shown(reply: &Value) -> String {
    match reply {
        Value::Error(text) => text.clone(),
        Value::Integer(number) => number.to_string(),
        Value::Array(Some(all)) => format!("[{}]", all.iter().map(shown).collect::<Vec<_>>().join(" ")),
        other => other.text(),
    }
}

/// Sends commands that are separated by semicolons, and returns the last reply.
fn run(client: &mut Client, commands: &str) -> String {
    commands.split(';').fold(String::new(), |_, command| shown(&client.words(command).unwrap()))
}

#[track_caller]
fn expect(client: &mut Client, exchanges: &[(&str, &str)]) {
    for (commands, start) in exchanges {
        let reply = run(client, commands);
        assert!(reply.starts_with(start), "{commands}: {reply}");
    }
}

fn eventually(client: &mut Client, commands: &str, expected: &str) {
    wait_until(commands, LIMIT, || {
        let reply = run(client, commands);
        if reply == expected { Ok(()) } else { Err(reply) }
    });
}

fn at_cluster_port(cluster: &Cluster, node: usize) -> Client {
    Client::connect(SocketAddr::new(cluster[node].address().ip(), cluster[node].ports().cluster), LIMIT).unwrap()
}

#[test]
fn one_of_several_rivals_creates_an_index_and_a_cluster_client_flushes_it() {
    let cluster = Cluster::start(3, &[]);
    let mut clients = [0, 1, 2].map(|node| at_cluster_port(&cluster, node));
    // Only an election in the metadata group leaves a round undecided.
    let (mut replies, _) = wait_until("a round is decided", LIMIT, || {
        let replies = thread::scope(|scope| {
            let rivals = clients.each_mut().map(|client| scope.spawn(move || run(client, CREATE)));
            rivals.map(|rival| rival.join().unwrap())
        });
        if !replies.iter().any(|reply| reply.starts_with("UNCERTAIN")) {
            return Ok(replies);
        }
        eventually(&mut clients[0], &format!("{CREATE}; FT.DROPINDEX a"), "OK");
        Err(replies.join(", "))
    });
    replies.sort();
    assert_eq!(replies, ["Index already exists", "Index already exists", "OK"]);
    clients.iter_mut().for_each(|client| eventually(client, "FT._LIST", "[a]"));
    clients.iter_mut().for_each(|client| eventually(client, "FLUSHALL", "OK"));
    clients.iter_mut().for_each(|client| eventually(client, "FT._LIST", "[]"));
}

#[test]
fn a_flush_drops_the_definitions_of_its_databases() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster[0].connect().unwrap();
    for mode in ["SPREAD", "TOGETHER"] {
        eventually(&mut client, &format!("LARDER KEYS {mode}"), "OK");
        for (commands, left) in [
            ("FLUSHDB", ["[]", "[a]"]),
            ("FLUSHALL ASYNC", ["[]", "[]"]),
            ("FLUSHALL WRONG", ["[a]", "[a]"]),
            ("MULTI; SET k 1; FLUSHDB; EXEC", ["[]", "[a]"]),
            ("MULTI; SELECT 1; FLUSHDB; SELECT 0; EXEC", ["[a]", "[]"]),
            ("WATCH k; SET k 2; MULTI; FLUSHALL; EXEC", ["[a]", "[a]"]),
            ("EVAL redis.call('FLUSHALL') 0", ["[a]", "[a]"]),
        ] {
            run(&mut client, &format!("SELECT 1; {CREATE}; SELECT 0; {CREATE}; {commands}"));
            let lists = [0, 1].map(|database| run(&mut client, &format!("SELECT {database}; FT._LIST")));
            assert_eq!(lists, left, "{mode}: {commands}");
        }
    }
    expect(
        &mut at_cluster_port(&cluster, 0),
        &[
            ("MULTI; FT.ALIASADD x a", "ERR Command not allowed inside a transaction"),
            ("DISCARD; EVAL redis.call('FT.ALIASADD','x','a') 0", "ERR This Redis command is not allowed from script"),
            ("FT.HYBRID a", "ERR unknown command 'FT.HYBRID': this search command is not supported"),
            ("MULTI; FLUSHALL; EXEC; LARDER INDEXES", "[]"),
        ],
    );
}

#[test]
fn a_user_needs_the_keys_and_the_database_of_an_index() {
    let cluster = Cluster::start(1, &[]);
    expect(
        &mut cluster[0].connect().unwrap(),
        &[
            ("FT.CREATE b PREFIX 1 b: SCHEMA t TAG; FT.ALIASADD theirs b", "OK"),
            (&format!("SELECT 1; {CREATE}; SELECT 0"), "OK"),
            ("ACL SETUSER u on nopass db=0 %R~a:* +@search +larder|indexes (~* +strlen +select +acl|log)", "OK"),
            ("AUTH u any", "OK"),
            ("FT.CREATE all SCHEMA t TAG", "NOPERM"),
            ("ACL LOG 1", "[[count 1 reason key context toplevel object all username u"),
            ("FT.CREATE both PREFIX 2 a: b: SCHEMA t TAG", "NOPERM"),
            (CREATE, "OK"),
            ("FT.ALIASADD mine a", "OK"),
            ("FT.ALIASUPDATE mine b", "NOPERM"),
            ("FT.ALIASUPDATE theirs a", "NOPERM"),
            ("FT.ALIASDEL theirs", "NOPERM"),
            ("FT.SEARCH theirs *", "NOPERM"),
            ("FT.DROPINDEX b", "NOPERM"),
            ("FT.DROPINDEX a DD", "NOPERM"),
            ("FT._LIST", "[a]"),
            ("LARDER INDEXES", "[[0 a [PREFIX 1 a: SCHEMA t TAG] [mine]]]"),
            ("FT.DROPINDEX mine", "OK"),
            ("FT.ALIASDEL mine", "Alias does not exist"),
            ("SELECT 1; FT._LIST", "NOPERM No permissions to access database"),
        ],
    );
}

#[test]
fn definitions_survive_a_crash_and_are_in_a_checkpoint_that_founds_a_cluster() {
    const DEFINED: &str = "[[3 a [PREFIX 1 a: SCHEMA t TAG] [x]]]";
    let mut cluster = Cluster::start(1, &[]);
    expect(&mut cluster[0].connect().unwrap(), &[(&format!("SELECT 3; {CREATE}; FT.ALIASADD x a"), "OK")]);
    cluster[0].kill();
    cluster[0].start_again();
    cluster[0].wait_ready(LIMIT);
    expect(&mut cluster[0].connect().unwrap(), &[("LARDER INDEXES", DEFINED), ("SELECT 3; HSET a:1 t v; SAVE", "OK")]);

    cluster[0].kill();
    let file = cluster[0].data_dir().join("items.saved");
    let checkpoint = fs::read(&file).unwrap();
    cluster[0].lose_data();
    fs::create_dir_all(cluster[0].data_dir()).unwrap();
    fs::write(&file, checkpoint).unwrap();
    cluster[0].start_again();
    cluster[0].wait_ready(LIMIT);
    let exchanges = [("LARDER INDEXES", DEFINED), ("SELECT 3; FT.SEARCH x @t:{v} NOCONTENT", "[1 a:1]")];
    expect(&mut cluster[0].connect().unwrap(), &exchanges);
}
