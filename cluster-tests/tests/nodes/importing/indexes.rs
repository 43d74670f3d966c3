//! The definitions of search indexes in imports, comparisons and mirrors.

use super::modules::{INDEXES, records};
use super::*;
use crate::mirror::Mirror;
use std::net::{Shutdown, TcpStream};

const SCHEMA: &str = "ON HASH PREFIX 1 a: SCHEMA t TAG";

/// The replies of the search module as JSON, in the form that Redis documents.
fn module_reply(command: &str) -> String {
    let info = |option: &str| {
        format!(
            r#"["index_options", [], "index_definition", ["key_type", "HASH", "prefixes", ["a:"], {option}
            "default_score", "1"], "attributes", [["identifier", "t", "attribute", "t", "type", "TAG",
            "SEPARATOR", ","]], "num_docs", "1"]"#
        )
    };
    match command {
        "FT._LIST" => r#"["answers", "adults"]"#.into(),
        "FT.INFO answers" => info(""),
        "FT.INFO adults" => info(r#""filter", "@age>17","#),
        "FT.ALIASLIST answers" => r#"["current"]"#.into(),
        _ => "[]".into(),
    }
}

fn read_command(input: &mut impl BufRead) -> Option<Vec<Vec<u8>>> {
    let length = |input: &mut dyn BufRead| input.lines().next()?.ok()?.get(1..)?.parse::<usize>().ok();
    let words = (0..length(input)?).map(|_| {
        let mut word = vec![0; length(input)?];
        input.read_exact(&mut word).and_then(|()| input.read_exact(&mut [0; 2])).ok().map(|()| word)
    });
    words.collect()
}

/// A proxy that gives `redis` a search module. Connections that begin with REPLCONF go to `primary`.
fn with_search(redis: SocketAddr, primary: SocketAddr) -> SocketAddr {
    let serve = move |mut client: TcpStream| {
        let mut input = BufReader::new(client.try_clone().ok()?);
        let mut commands = std::iter::from_fn(|| read_command(&mut input)).peekable();
        let mut server = TcpStream::connect(if commands.peek()?[0] == b"REPLCONF" { primary } else { redis }).ok()?;
        let mut replies = server.try_clone().ok()?;
        server.set_nodelay(true).and(client.set_nodelay(true)).ok()?;
        std::thread::spawn(move || std::io::copy(&mut replies, &mut client));
        for mut words in commands {
            if words[0].starts_with(b"FT.") {
                let reply = module_reply(&String::from_utf8_lossy(&words.join(&b' ')));
                words = ["EVAL", "return cjson.decode(ARGV[1])", "0", &reply].map(Vec::from).into();
            }
            let mut bytes = Vec::new();
            encode(&Vec::from_iter(words.iter().map(Vec::as_slice)), &mut bytes);
            server.write_all(&bytes).ok()?;
        }
        server.shutdown(Shutdown::Both).ok()
    };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        listener.incoming().map_while(Result::ok).for_each(|client| drop(std::thread::spawn(move || serve(client))));
    });
    address
}

#[track_caller]
fn run(client: &mut Client, commands: &str) {
    for command in commands.replace('#', SCHEMA).split("; ") {
        let reply = client.words(command).unwrap();
        assert!(!matches!(reply, Value::Error(_)), "{command}: {reply:?}");
    }
}

/// `expected` has `DATABASE/NAME=ALIAS` for each index.
fn wait_for_indexes(client: &mut Client, expected: &[&str]) {
    wait_until(&format!("the indexes are {expected:?}"), TIMEOUT, || {
        let found = Vec::from_iter(client.words("LARDER INDEXES").unwrap().elements().iter().map(|entry| {
            let [database, name, _, aliases] = entry.elements() else { panic!("{entry:?}") };
            let names = Vec::from_iter([name].into_iter().chain(aliases.elements()).map(Value::text));
            format!("{}/{}", database.integer(), names.join("="))
        }));
        if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

#[test]
fn indexes_of_a_running_server_are_recreated_or_named() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (node, mut here) = (cluster[0].address(), cluster[0].connect().unwrap());
    let writes = "FT._CREATEIFNX answers #; MULTI; SELECT 2; FT.CREATE late #; SELECT 0; SET plain 2; EXEC; \
                  FT._DROPINDEXIFX gone; FT._ALIASADDIFNX newer answers; INCR plain"
        .replace('#', SCHEMA);
    let source = with_search(redis.address(), source_with(records(INDEXES), &Vec::from_iter(writes.split("; "))));
    let (url, refused) = (format!("redis://{source}"), "search index adults (FILTER is not supported)");
    run(&mut redis.connect().unwrap(), "HSET a:1 t x");

    run(&mut here, "FT.CREATE answers SCHEMA other TEXT");
    assert_ends(import(&url, node, &["--follow"]), 1, "has search indexes");
    assert_ends(import(&url, node, &[]), 1, "search index answers (the target has another index");
    let (_, said) = larder(node, &["compare", &url, "--max-lag", "0"]);
    assert!(said.contains("indexes with different content: 1\n  answers") && said.contains(refused), "{said}");
    assert_ends(import(&url, node, &["--replace"]), 1, &format!("left out: {refused}\n"));
    assert_eq!(number(&mut here, "FT.SEARCH current @t:{x}"), 1);

    run(&mut here, "FLUSHALL");
    let following = ImportProcess::start_as(refused, source, node, &[]);
    wait_for_indexes(&mut here, &["0/answers=current=newer", "2/late"]);
    wait_for_text(&mut here, "GET plain", "3");
    drop(following);
}

#[test]
fn a_mirror_copies_and_drops_the_indexes_of_its_scope() {
    let (source, target) = (Cluster::start(1, &[]), Cluster::start(1, &[]));
    let (node, mut here, mut there) = (source[0].address(), source[0].connect().unwrap(), target[0].connect().unwrap());
    run(&mut here, "HSET a:1 t x; FT.CREATE one #; FT.ALIASADD now one; FT.CREATE beside PREFIX 1 b: SCHEMA t TAG");
    run(&mut there, "FT.CREATE stale #; FT.CREATE theirs SCHEMA t TAG");
    assert_ends(Mirror::begin(node, target[0].address(), &["--prefix", "a"]).wait_exit(), 1, "search index stale");
    let mirror = Mirror::start(node, target[0].address(), &["--prefix", "a", "--replace"]);
    wait_for_indexes(&mut there, &["0/one=now", "0/theirs"]);
    run(&mut here, "FT.DROPINDEX one; FT.CREATE two #; FT.ALIASADD now two; SELECT 3; FT.CREATE one #");
    assert_ends(mirror.finish(), 0, r#""equal":true"#);
    wait_for_indexes(&mut there, &["0/theirs", "0/two=now", "3/one"]);
    assert_eq!(number(&mut there, "FT.SEARCH now @t:{x}"), 1);

    let file = tempfile::NamedTempFile::new().unwrap();
    let warning = "leave out the search indexes (beside, two, one in database 3)";
    assert_ends(larder(node, &["export", file.path().to_str().unwrap()]), 1, warning);
    assert_eq!(std::fs::read(file.path()).unwrap(), b"");
    assert_ends(larder(node, &["export", file.path().to_str().unwrap(), "--skip-indexes"]), 0, "keys written");
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let exported = larder(node, &["export", &format!("redis://{}", redis.address())]);
    assert_ends(exported, 1, "search index two (the target has no search module)");
    assert_eq!(number(&mut redis.connect().unwrap(), "EXISTS a:1"), 1);
}
