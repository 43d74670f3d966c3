//! Client-side caching: the invalidations of CLIENT TRACKING.

use super::harness::{Node, Wire};
use larder_engine::services::observers::Observers;

/// A node that notes changes, as it does once a client tracks.
fn start() -> Node {
    let node = Node::alone(&[]);
    let observers = Observers { events: true, ..Observers::default() };
    node.routes.partitions().iter().for_each(|partition| partition.observe(observers.clone()));
    node
}

fn reader(node: &Node, tracking: &str) -> Wire {
    let mut wire = node.connect();
    wire.send(format!("hello 3\r\nclient tracking on {tracking}\r\nping end-of-it\r\n").as_bytes());
    while wire.line() != "end-of-it" {}
    wire
}

fn invalidation(key: &str) -> Vec<u8> {
    format!(">2\r\n$10\r\ninvalidate\r\n*1\r\n${}\r\n{key}\r\n", key.len()).into_bytes()
}

#[test]
fn any_change_invalidates_a_tracked_key() {
    let node = start();
    let (mut reader, mut writer) = (reader(&node, ""), node.connect());
    let changes: [(&str, &[u8]); 8] = [
        ("set k 1", b"+OK\r\n"),
        ("mset a 1 k 2", b"+OK\r\n"),
        ("expire k 100", b":1\r\n"),
        ("rename k l", b"+OK\r\n"),
        ("rename l k", b"+OK\r\n"),
        ("eval \"return redis.call('del', 'k')\" 0", b":1\r\n"),
        ("xadd k 1-1 f v", b"$3\r\n1-1\r\n"),
        ("xgroup create k g 0", b"+OK\r\n"),
    ];
    for (number, (change, reply)) in changes.into_iter().enumerate() {
        // By each way in which a connection reads.
        let (read, lines): (&[u8], _) = match number % 3 {
            0 => (b"exists k k k\r\n", 1),
            1 => (b"touch k\r\ntouch k\r\n", 2),
            _ => (b"multi\r\ntype k\r\nexec\r\n", 4),
        };
        reader.send(read);
        (0..lines).for_each(|_| drop(reader.line()));
        writer.ask(format!("{change}\r\n").as_bytes(), reply);
        reader.expect(&invalidation("k"));
        // Only the next one.
        writer.ask(b"set other 1\r\n", b"+OK\r\n");
    }
}

#[test]
fn the_client_chooses_what_it_keeps() {
    let node = start();
    let mut writer = node.connect();
    let mut chosen = reader(&node, "optin noloop");
    chosen.ask(b"get a\r\nclient caching yes\r\nget b\r\nget c\r\n", b"_\r\n+OK\r\n_\r\n_\r\n");
    // The client's own write sends it no invalidation.
    let commands = b"set b 1\r\nclient caching yes\r\nclient setname me\r\nget b\r\n";
    chosen.ask(commands, b"+OK\r\n+OK\r\n+OK\r\n$1\r\n1\r\n");
    writer.ask(b"mset a 1 b 1 c 1\r\n", b"+OK\r\n");
    chosen.expect(&invalidation("b"));
    for transaction in
        ["client caching yes\r\nmulti\r\nget b\r\nexec\r\n", "multi\r\nclient caching yes\r\nget b\r\nexec\r\n"]
    {
        chosen.send(format!("{transaction}ping end-of-it\r\n").as_bytes());
        while chosen.line() != "end-of-it" {}
        writer.ask(b"set b 1\r\n", b"+OK\r\n");
        chosen.expect(&invalidation("b"));
    }
    let mut most = reader(&node, "optout");
    most.ask(b"client caching no\r\nget a\r\nget b\r\n", b"+OK\r\n$1\r\n1\r\n$1\r\n1\r\n");
    writer.ask(b"mset a 2 b 2\r\n", b"+OK\r\n");
    most.expect(&invalidation("b"));
    let mut all = reader(&node, "bcast prefix user: prefix group:");
    writer.ask(b"mset user:1 x other x group:1 x\r\n", b"+OK\r\n");
    all.expect(&[invalidation("group:1"), invalidation("user:1")].concat());
}

#[test]
fn a_broadcast_has_the_keys_of_one_command_in_one_message() {
    let node = start();
    let (mut reader, mut writer) = (reader(&node, "bcast"), node.connect());
    for (command, reply) in [("mset c 1 a 1 b 1 a 2\r\n", "+OK\r\n"), ("del b c a\r\n", ":3\r\n")] {
        writer.ask(command.as_bytes(), reply.as_bytes());
        reader.expect(b">2\r\n$10\r\ninvalidate\r\n*3\r\n$1\r\na\r\n$1\r\nb\r\n$1\r\nc\r\n");
    }
}

#[test]
fn a_write_right_after_a_miss_invalidates() {
    let node = start();
    let (mut reader, mut writer) = (reader(&node, ""), node.connect());
    reader.ask(b"get a\r\nget b\r\n", b"_\r\n_\r\n");
    writer.ask(b"set a 1 get\r\n", b"$-1\r\n");
    reader.expect(&invalidation("a"));
    writer.ask(b"multi\r\nexists b\r\nset b 1\r\nexec\r\n", b"+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:0\r\n+OK\r\n");
    reader.expect(&invalidation("b"));
}

#[test]
fn a_reader_is_notified_when_its_redirect_target_quits() {
    let node = start();
    let (mut target, mut writer) = (node.connect(), node.connect());
    target.send(b"client id\r\n");
    let id = target.line();
    let mut reader = reader(&node, &format!("redirect {}", id.trim_start_matches(':')));
    reader.ask(b"get k\r\n", b"_\r\n");
    target.ask(b"quit\r\n", b"+OK\r\n");
    writer.ask(b"set k 1\r\n", b"+OK\r\n");
    reader.expect(format!(">2\r\n$21\r\ntracking-redir-broken\r\n{id}\r\n").as_bytes());
}

#[test]
fn options_do_not_outlast_a_change_of_mode() {
    let node = start();
    let mut wire = node.connect();
    for (commands, flags) in [
        (&["tracking on optin", "caching yes"][..], &["on", "optin", "caching-yes"][..]),
        (&["tracking off", "tracking on optin"], &["on", "optin"]),
        (&["tracking on"], &["on"]),
    ] {
        commands.iter().for_each(|command| wire.ask(format!("client {command}\r\n").as_bytes(), b"+OK\r\n"));
        let listed: String = flags.iter().map(|flag| format!("${}\r\n{flag}\r\n", flag.len())).collect();
        let rest = "$8\r\nredirect\r\n:0\r\n$8\r\nprefixes\r\n*0\r\n";
        let info = format!("*6\r\n$5\r\nflags\r\n*{}\r\n{listed}{rest}", flags.len());
        wire.ask(b"client trackinginfo\r\n", info.as_bytes());
    }
}

#[test]
fn a_flush_invalidates_everything() {
    let node = start();
    let (mut reader, mut writer) = (reader(&node, ""), node.connect());
    for command in ["flushall", "flushdb", "swapdb 0 1"] {
        writer.ask(b"set k 1\r\n", b"+OK\r\n");
        reader.ask(b"get k\r\n", b"$1\r\n1\r\n");
        writer.ask(format!("{command}\r\n").as_bytes(), b"+OK\r\n");
        reader.expect(b">2\r\n$10\r\ninvalidate\r\n_\r\n");
    }
}

#[test]
fn options_are_checked_and_shown() {
    let node = start();
    let mut wire = node.connect();
    for (line, error) in [
        ("on prefix a", "PREFIX option requires BCAST mode to be enabled"),
        ("on bcast optin", "OPTIN and OPTOUT are not compatible with BCAST"),
        ("on optin optout", "You can't specify both OPTIN mode and OPTOUT mode"),
        ("on redirect 99999", "The client ID you want redirect to does not exist"),
        ("on bcast prefix a prefix ab", "Prefix 'a' overlaps with another provided prefix 'ab'"),
        ("maybe", "syntax error"),
    ] {
        wire.send(format!("client tracking {line}\r\n").as_bytes());
        let got = wire.line();
        assert!(got.starts_with(&format!("-ERR {error}")), "{line}: {got}");
    }
    wire.ask(
        b"client getredir\r\nclient tracking on bcast prefix a noloop\r\nclient getredir\r\n",
        b":-1\r\n+OK\r\n:0\r\n",
    );
    wire.ask(
        b"client trackinginfo\r\n",
        b"*6\r\n$5\r\nflags\r\n*3\r\n$2\r\non\r\n$5\r\nbcast\r\n$6\r\nnoloop\r\n$8\r\nredirect\r\n:0\r\n$8\r\nprefixes\r\n*1\r\n$1\r\na\r\n",
    );
    wire.ask(b"reset\r\nclient getredir\r\n", b"+RESET\r\n:-1\r\n");
}

#[test]
fn a_client_that_only_waits_gets_what_is_redirected_to_it() {
    let node = start();
    let mut target = node.connect();
    target.send(b"hello 3\r\nping end-of-it\r\nclient id\r\n");
    while target.line() != "end-of-it" {}
    let id = target.line();
    let mut reader = reader(&node, &format!("redirect {}", id.trim_start_matches(':')));
    reader.ask(b"get k\r\nset k 1\r\n", b"_\r\n+OK\r\n");
    target.expect(&invalidation("k"));
}
