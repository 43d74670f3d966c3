//! Sources with modules: their documents arrive, and everything else is named.

use super::files::import_bytes;
use super::*;

/// Saved by Redis 8.8 with its JSON module.
const DOCUMENT: &[u8] = include_bytes!("saved/document.rdb");
/// Saved by Redis 8.8 with the modules of Redis Stack 7.4, before and after the things in [`LEFT_OUT`] were created.
const IDLE_MODULES: &[u8] = include_bytes!("saved/idle-modules.rdb");
pub const INDEXES: &[u8] = include_bytes!("saved/indexes.rdb");
const LEFT_OUT: &str = "left out: libraries of RedisGears (lib), search dictionaries (brands, slang), \
                        search indexes (answers, places, vectors)";
const TEXT: &str = concat!(
    r#"{"name":"tea","price":19.99,"stock":-3,"sold":true,"note":null,"sizes":[1,2,3],"days":[1000,2000],"#,
    r#""weights":[0.5,1.25],"rates":[0.1,0.2],"tags":["hot",{"é":1}]}"#
);

pub fn records(file: &[u8]) -> &[u8] {
    &file[9..file.len() - 9]
}

#[test]
fn what_a_file_has_is_imported_or_named() {
    let cluster = Cluster::start(1, &[]);
    let (node, mut here) = (cluster[0].address(), cluster[0].connect().unwrap());
    let aof = [INDEXES, &encoded(&["SET a 1"])].concat();
    let rare_command = encoded(&[&["TS.ADD series 1 1"; 20][..], &["CF.ADD late", "SET plain 1"]].concat());
    let arrays = b"\x1c\x05array\x01\0\0\x03\x01x".repeat(20);
    let version_5 = b"\x07\x03new\x81\x45\xe2\x52\x38\xdf\x91\x2c\x05\0";
    let rare_type = rdb(&[&arrays[..], version_5, records(IDLE_MODULES)].concat());
    for (file, code, said) in [
        (IDLE_MODULES, 0, "keys imported: 1;"),
        (INDEXES, 1, LEFT_OUT),
        (&aof, 1, LEFT_OUT),
        (&rare_command, 1, "CF.ADD late: the cluster has no such command"),
        (&rare_type, 1, "new: version 5 of its type, ReJSON-RL, is unknown here"),
        (DOCUMENT, 0, "keys imported: 2;"),
    ] {
        here.words("FLUSHALL").unwrap();
        assert_ends(import_bytes(file, node), code, said);
        assert_eq!(here.words("GET plain").unwrap().text(), "1");
    }
    assert_eq!(here.words("JSON.GET doc").unwrap().text(), TEXT);
}

#[test]
fn a_follower_is_in_step_only_while_nothing_is_left_out() {
    let cluster = Cluster::start(1, &[]);
    let (node, mut here) = (cluster[0].address(), cluster[0].connect().unwrap());
    let array = b"\x1c\x05array\x01\0\0\x03\x01x";
    for (more, state) in [(records(IDLE_MODULES), "in step"), (records(INDEXES), LEFT_OUT), (array, "incomplete")] {
        let source = source_with(&[records(DOCUMENT), more].concat(), &[]);
        let _following = ImportProcess::start_as(state, source, node, &["--replace"]);
        assert_eq!(here.words("JSON.GET doc").unwrap().text(), TEXT);
    }
    let source = source_with(records(INDEXES), &[]);
    here.words(&format!("REPLICAOF {} {}", source.ip(), source.port())).unwrap();
    let (status, _) = wait_until("the indexes are named", TIMEOUT, || {
        let (_, status) = larder(node, &["status"]);
        if status.contains("vectors") { Ok(status) } else { Err(status) }
    });
    assert!(!status.contains("in step"), "{status}");
}

/// Renamed commands stand in for the search module: TIME lists two names, and APPEND is replicated.
#[test]
fn indexes_that_cannot_be_read_are_named() {
    let flags = ["--rename-command", "TIME", "FT._LIST", "--rename-command", "APPEND", "FT.CREATE"];
    let Ok(redis) = RedisServer::start_with(false, &flags.map(String::from)) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (node, url) = (cluster[0].address(), format!("redis://{}", redis.address()));
    assert_ends(import(&url, node, &[]), 1, "left out: search index ");
    let mut there = redis.connect().unwrap();
    there.words("CONFIG SET repl-diskless-sync-delay 0").unwrap();
    let mut following = ImportProcess::start(redis.address(), node, &[]);
    there.words("FT.CREATE late SCHEMA").unwrap();
    following.wait_for("caught up but incomplete");
    assert_ends(following.switch_over(), 1, "FT.CREATE late");
    there.words("ACL SETUSER default -time").unwrap();
    assert_ends(import(&url, node, &[]), 1, "left out: search indexes that the source does not list (NOPERM");
}

#[test]
fn an_export_fails_for_documents_that_are_too_deep_for_redis() {
    let cluster = Cluster::start(1, &[]);
    let (node, mut here) = (cluster[0].address(), cluster[0].connect().unwrap());
    let nested = |depth| format!(r#"{}"[["{}"#, "[".repeat(depth), "]".repeat(depth));
    here.words("SELECT 2").unwrap();
    here.words(&format!("JSON.MSET deepest $ {} shallower $ {}", nested(128), nested(127))).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let (code, said) = larder(node, &["export", &directory.path().join("refused").display().to_string()]);
    assert!(code == Some(1) && said.contains("levels: deepest in database 2. "), "{said}");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    for (write, read) in [(&["backup"][..], "restore"), (&["export", "--valkey"], "import")] {
        let file = directory.path().join(write.concat()).display().to_string();
        assert_ends(larder(node, &[write, &[&file]].concat()), 0, "");
        here.words("FLUSHALL").unwrap();
        assert_ends(larder(node, &[read, &file]), 0, "");
        assert_eq!(here.words("JSON.GET deepest").unwrap().text(), nested(128));
    }
}
