//! ACL users and their permissions.

use super::harness::{Node, Wire, array, until};
use super::redis::Redis;
use larder_base::random::SplitMix;
use larder_engine::client::PortKind;
use larder_engine::spec::table;
use larder_protocol::Flags;
use std::hash::{BuildHasher, RandomState};

/// Rules, of which a user gets some at random. Some of them are wrong.
#[rustfmt::skip]
const RULES: &[&str] = &[
    "allcommands", "nocommands", "+@all", "-@all", "+get", "-get", "+set", "-set", "+config", "-config", "+config|get",
    "-config|get", "+client|list", "+select|0", "+select|1", "-select", "+eval", "+sort", "+publish", "+subscribe",
    "+psubscribe", "+nosuch", "-nosuch", "+@nosuch", "+config|nosuch", "+config|", "-select|1", "+config|get|x", "allkeys",
    "~*", "resetkeys", "~a*", "~b", "~[a-c]", "%R~a*", "%W~a*", "%RW~c", "%X~c", "%~c", "allchannels", "&*", "resetchannels",
    "&n*", "&news", "on", "off", "nopass", "resetpass", ">one", ">two", "<one", "<three", "#abc", "clearselectors", "reset",
    "(+get ~c)", "(+@write %W~b)", "()", "(+nosuch)", "zzz", "sanitize-payload", "skip-sanitize-payload",
];

/// Commands whose keys and channels are hard to extract.
#[rustfmt::skip]
const CALLS: &[&str] = &[
    "get a", "get b", "mget a b c", "mset a 1 b 2", "set a 1", "set a 1 get", "getdel a", "copy a b", "rename c a",
    "bitop or a b c", "bitfield a get u8 0", "bitfield a set u8 0 1", "sort a", "sort a store b", "zunionstore a 2 b c",
    "zunion 1 b", "zunion 9 b", "eval x 0", "eval x 1 b", "eval x 2 a b", "lmpop 1 c left", "xread streams a b 0 0",
    "xreadgroup group g c streams a >", "xread count", "georadius a 1 1 1 km store b", "object freq a", "memory usage b",
    "publish news x", "publish other x", "subscribe news", "subscribe news other", "psubscribe n*", "psubscribe news",
    "unsubscribe other", "spublish news x", "ssubscribe other", "config get a", "config set a b", "client list", "client id",
    "select 0", "select 1", "watch a b", "multi", "exec", "ping", "auth x", "hello", "keys *", "scan 0", "flushall", "flushdb",
    "dbsize", "exists a c", "touch b", "del a b", "append c x", "lpush b x", "hset c a b", "zadd a 1 x", "blpop a b 1",
    "move a 1", "swapdb 0 1", "info", "acl whoami", "acl list",
];

/// A reply, without the length of a text.
fn reply(wire: &mut Wire) -> String {
    let line = wire.line();
    let text = if line.starts_with('$') { wire.line() } else { line };
    // What follows explains the error, in words of our own.
    let text = text.split_inclusive("is not valid").next().unwrap_or_default();
    // Redis 7.0 does not name the user.
    text.replace("This user has", "User u has")
}

/// A reply of any kind; the elements of an array are separated by spaces.
fn text(wire: &mut Wire) -> String {
    let line = wire.line();
    match line.split_at(1) {
        ("*", count) => (0..count.parse().expect("a count")).map(|_: usize| text(wire)).collect::<Vec<_>>().join(" "),
        ("$", _) => wire.line(),
        _ => line,
    }
}

/// What ACL GETUSER says of the user `u`: passwords, keys, channels and selectors. How commands and flags are shown
/// depends on the version of Redis.
fn shown(wire: &mut Wire) -> Vec<String> {
    wire.send(b"acl getuser u\r\n");
    let count: usize = wire.line()[1..].parse().expect("a count");
    let pairs: Vec<_> = (0..count / 2).map(|_| format!("{}: {}", text(wire), text(wire))).collect();
    pairs.into_iter().filter(|pair| !pair.starts_with("commands") && !pair.starts_with("flags")).collect()
}

#[test]
fn rules_and_refusals_are_those_of_redis() {
    let Some(redis) = Redis::start() else {
        return crate::left_out::leave_out(crate::redis_version::REFERENCE);
    };
    let node = Node::alone(&[]);
    let mut wires = [redis.address, node.address(PortKind::Client)].map(Wire::connect);
    let (seed, mut different) = (RandomState::new().hash_one(0), Vec::new());
    let mut rng = SplitMix::new(seed);
    // A wrong rule makes no user, and the first ones may all be wrong.
    wires.iter_mut().for_each(|wire| wire.ask(b"acl setuser u\r\n", b"+OK\r\n"));
    for _ in 0..400 {
        let mut made = Vec::new();
        for _ in 0..1 + rng.below(8) {
            let rule = RULES[rng.below(RULES.len())];
            let [expected, got] = wires.each_mut().map(|wire| {
                wire.send(&array(&[b"acl", b"setuser", b"u", rule.as_bytes()]));
                reply(wire)
            });
            made.push(rule);
            if expected != got {
                different.push(format!("{made:?}\nexpected {expected}\ngot      {got}"));
            }
        }
        let [expected, got] = wires.each_mut().map(shown);
        if expected != got {
            different.push(format!("{made:?}\nexpected {expected:?}\ngot      {got:?}"));
        }
        for call in CALLS {
            let [expected, got] = wires.each_mut().map(|wire| {
                wire.send(format!("acl dryrun u {call}\r\n").as_bytes());
                reply(wire)
            });
            if expected != got {
                different.push(format!("{call} after {made:?}\nexpected {expected}\ngot      {got}"));
            }
        }
    }
    different.truncate(20);
    assert!(different.is_empty(), "seed {seed}\n{}", different.join("\n\n"));
}

/// The shortest call of a command: its name, and one letter for each other argument.
fn shortest(name: &str, arity: i64) -> Vec<u8> {
    let mut words: Vec<&[u8]> = name.split('|').map(str::as_bytes).collect();
    while (words.len() as i64) < arity.abs() {
        words.push(b"1");
    }
    array(&words).to_vec()
}

#[test]
fn without_permissions_every_command_is_refused() {
    let node = Node::alone(&[]);
    let (mut admin, mut wire) = (node.connect(), node.connect());
    admin.ask(
        b"set 1 secret\r\nacl setuser none on nopass\r\nacl setuser keyless on nopass +@all\r\n",
        b"+OK\r\n+OK\r\n+OK\r\n",
    );
    wire.ask(b"auth none x\r\n", b"+OK\r\n");
    let mut refused = 0;
    for (name, spec) in table::named().iter().filter(|(_, spec)| !spec.name.is_empty()) {
        let is_container = !table::subcommands(spec).collect::<Vec<_>>().is_empty();
        if spec.flags.contains(Flags::NO_AUTH)
            || is_container
            || ["exec", "client|setinfo", "client|maint_notifications"].contains(&name.as_str())
        {
            continue;
        }
        wire.send(&shortest(name, spec.arity.wire()));
        assert_eq!(wire.line(), format!("-NOPERM User none has no permissions to run the '{name}' command"));
        refused += 1;
    }
    assert!(refused > 300, "{refused}");
    wire.ask(b"auth keyless x\r\n", b"+OK\r\n");
    for line in [
        "get 1",
        "mget 1",
        "strlen 1",
        "watch 1",
        "blpop 1 0",
        "object encoding 1",
        "memory usage 1",
        "dump 1",
        "sort 1",
        "copy 1 2",
        "migrate h 1 1 0 1",
    ] {
        wire.ask(format!("{line}\r\n").as_bytes(), b"-NOPERM No permissions to access a key\r\n");
    }
    wire.ask(
        b"publish 1 x\r\nsubscribe 1\r\n",
        b"-NOPERM No permissions to access a channel\r\n-NOPERM No permissions to access a channel\r\n",
    );
    wire.ask(b"client tracking on bcast prefix 1\r\n", b"-NOPERM No permissions to access a key\r\n");
    for script in ["redis.call('get', '1')", "redis.pcall('get', '1')", "redis.call('publish', '1', 'x')"] {
        wire.send(&array(&[b"eval", format!("return {script}").as_bytes(), b"0"]));
        let line = wire.line();
        assert!(line.contains("ACL failure in script: No permissions to access a "), "{script}: {line}");
    }
    wire.send(&array(&[b"eval", b"return {redis.acl_check_cmd('get', '1'), redis.acl_check_cmd('ping')}", b"0"]));
    wire.expect(b"*2\r\n$-1\r\n:1\r\n");
    // Each command of a pipeline is checked, even if all are alike and their keys share a slot.
    admin.ask(b"acl setuser some on nopass ~{k}1 ~{k}3 +get +set\r\nset {k}2 secret\r\n", b"+OK\r\n+OK\r\n");
    wire.ask(b"auth some x\r\n", b"+OK\r\n");
    let no = "-NOPERM No permissions to access a key\r\n";
    wire.ask(b"get {k}1\r\nget {k}2\r\nget {k}3\r\n", format!("$-1\r\n{no}$-1\r\n").as_bytes());
    wire.ask(b"set {k}1 x\r\nset {k}2 x\r\nset {k}3 x\r\n", format!("+OK\r\n{no}+OK\r\n").as_bytes());
    // The log names the command that was refused, not the one before it.
    wire.ask(b"set {k}1 x\r\nget {k}2\r\n", format!("+OK\r\n{no}").as_bytes());
    admin.send(b"acl log 1\r\n");
    let logged = text(&mut admin);
    assert!(logged.starts_with("count ") && logged.contains(" cmd=get "), "{logged}");
}

#[test]
fn client_handshakes_need_no_permissions() {
    let node = Node::alone(&[]);
    let (mut admin, mut wire) = (node.connect(), node.connect());
    admin.ask(b"acl setuser none on nopass\r\n", b"+OK\r\n");
    wire.ask(b"auth none x\r\nclient setinfo lib-name mine\r\n", b"+OK\r\n+OK\r\n");
    wire.ask(b"client maint_notifications on\r\n", b"-ERR notifications need RESP3: send HELLO 3 first\r\n");
    admin.ask(b"acl log\r\n", b"*0\r\n");
}

#[test]
fn a_change_holds_for_connections_that_are_open() {
    let node = Node::alone(&[]);
    let mut admin = node.connect();
    admin.ask(b"acl setuser u on >pw allkeys allchannels +@all\r\n", b"+OK\r\n");
    let connect = || {
        let mut wire = node.connect();
        wire.ask(b"auth u pw\r\n", b"+OK\r\n");
        wire
    };
    let [mut wire, mut waiting, mut subscriber, mut queueing] = std::array::from_fn(|_| connect());
    subscriber.ask(b"subscribe news\r\n", b"*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n");
    queueing.ask(b"multi\r\nget a\r\n", b"+OK\r\n+QUEUED\r\n");
    waiting.send(b"blpop list 0\r\n");
    until("a client waits", || {
        admin.send(b"client list\r\n");
        let [_, list] = [admin.line(), admin.line()];
        list.lines().any(|line| line.contains("cmd=blpop") && line.contains("user=u") && line.contains("flags=b"))
    });
    admin.ask(b"acl setuser u resetkeys ~b* resetchannels\r\n", b"+OK\r\n");
    wire.ask(b"get a\r\nget b\r\n", b"-NOPERM No permissions to access a key\r\n$-1\r\n");
    waiting.expect(b"-NOPERM the permissions of this user have changed while the command was waiting\r\n");
    assert!(subscriber.rest().is_empty());
    queueing
        .ask(b"exec\r\n", b"-EXECABORT Transaction discarded because of: NOPERM No permissions to access a key\r\n");
    admin.ask(b"acl deluser u nosuch\r\n", b":1\r\n");
    assert!(wire.rest().is_empty() && waiting.rest().is_empty());
    node.connect().ask(b"auth u pw\r\n", b"-WRONGPASS invalid username-password pair or user is disabled.\r\n");
}

#[test]
fn a_refused_transaction_is_one_denial() {
    for following in ["", "ping\r\n"] {
        let node = Node::alone(&[]);
        let (mut admin, mut wire) = (node.connect(), node.connect());
        admin.ask(b"acl setuser u on nopass allkeys +@all -hset\r\n", b"+OK\r\n");
        wire.ask(b"auth u x\r\nmulti\r\nset a 1\r\n", b"+OK\r\n+OK\r\n+QUEUED\r\n");
        admin.ask(b"acl setuser u -set\r\n", b"+OK\r\n");
        wire.send(format!("exec\r\n{following}").as_bytes());
        assert!(wire.line().starts_with("-EXECABORT"));
        admin.ask(b"acl log\r\n", b"*1\r\n*20\r\n$5\r\ncount\r\n:1\r\n");
    }
}

#[test]
fn permissions_may_depend_on_the_database() {
    let node = Node::alone(&[]);
    let mut wire = node.connect();
    wire.ask(b"acl setuser u on nopass allkeys +@all db=0,2\r\nauth u x\r\n", b"+OK\r\n+OK\r\n");
    let refused = "-NOPERM No permissions to access database";
    for (line, reply) in [
        ("set a 1", "+OK"),
        ("select 1", refused),
        ("copy a b db 1", refused),
        ("move a 1", refused),
        ("swapdb 0 1", refused),
        ("swapdb 0 2", "+OK"),
        ("flushall", refused),
        ("flushdb", "+OK"),
        ("copy a b db 2", ":0"),
        ("eval \"return redis.call('select', 1)\" 0", "-ERR ACL failure in script: No permissions to access database"),
    ] {
        wire.send(format!("{line}\r\n").as_bytes());
        let got = wire.line();
        assert!(got.starts_with(reply), "{line}: {got}");
    }
    wire.ask(
        b"auth default x\r\nacl setuser u -@all +select +get +multi +exec db=0\r\nselect 1\r\nauth u x\r\n",
        b"+OK\r\n+OK\r\n+OK\r\n+OK\r\n",
    );
    wire.ask(b"get a\r\n", format!("{refused}\r\n").as_bytes());
}

#[test]
fn the_password_of_the_settings_is_that_of_the_default_user() {
    let node = Node::alone(&[("requirepass", "old")]);
    let mut wire = node.connect();
    wire.ask(b"get a\r\nauth old\r\n", b"-NOAUTH Authentication required.\r\n+OK\r\n");
    wire.ask(b"acl setuser default >new\r\nauth new\r\nauth old\r\n", b"+OK\r\n+OK\r\n+OK\r\n");
    wire.ask(b"config set requirepass third\r\n", b"+OK\r\n");
    node.connect().ask(
        b"auth new\r\nauth third\r\n",
        b"-WRONGPASS invalid username-password pair or user is disabled.\r\n+OK\r\n",
    );
    wire.ask(b"config set requirepass \"\"\r\n", b"+OK\r\n");
    node.connect().ask(b"get a\r\n", b"$-1\r\n");
    wire.ask(b"acl setuser default off\r\n", b"+OK\r\n");
    node.connect().ask(b"get a\r\n", b"-NOAUTH Authentication required.\r\n");
}

#[test]
fn an_acl_file_gives_back_the_users() {
    let file = std::env::temp_dir().join(format!("larder-users-{}.acl", std::process::id()));
    let node = Node::alone(&[("aclfile", file.to_str().expect("text"))]);
    let mut wire = node.connect();
    let rules: &[&[u8]] = &[
        b"acl", b"setuser", b"u", b"on", b">pw", b"~a*", b"%R~b", b"&n", b"+@read", b"-get", b"(+set", b"~c)", b"db=1",
    ];
    wire.ask(&array(rules), b"+OK\r\n");
    wire.ask(b"acl save\r\n", b"+OK\r\n");
    let saved = std::fs::read_to_string(&file).expect("the file");
    let line = saved.lines().find(|line| line.starts_with("user u ")).expect("the user");
    assert!(line.contains("resetchannels &n db=1 -@all +@read -get (~c resetchannels -@all +set)"), "{line}");
    wire.ask(
        b"acl deluser u\r\nacl setuser w on\r\nacl load\r\nacl users\r\n",
        b":1\r\n+OK\r\n+OK\r\n*2\r\n$7\r\ndefault\r\n$1\r\nu\r\n",
    );
    wire.ask(b"acl save\r\n", b"+OK\r\n");
    assert_eq!(std::fs::read_to_string(&file).expect("the file"), saved);
    std::fs::write(&file, "user u on\n\n# a comment\nuser v +nosuch\n").expect("a file");
    wire.ask(
        b"acl load\r\n",
        b"-ERR line 4: +nosuch: Unknown command or category name in ACL; nothing was changed\r\n",
    );
    wire.ask(b"acl users\r\n", b"*2\r\n$7\r\ndefault\r\n$1\r\nu\r\n");
    drop(std::fs::remove_file(&file));
}
