//! What a lock holds up. The tests play the coordinator of a transaction that has prepared a write to the key `a`.

use super::harness::{Node, Wire, until};
use bytes::BytesMut;
use larder_base::clock;
use larder_base::ids::{NodeNo, PartitionId};
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_engine::CommandSpec;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::exec::evict::EVICT;
use larder_engine::internal::expire::REMOVE_EXPIRED;
use larder_engine::internal::transaction::program::Step;
use larder_engine::internal::transaction::{ABORT, APPLY, COMMIT, Intent, PREPARE};
use larder_engine::spec::table;
use larder_keyspace::transactions::{LockMode, TransactionId};
use larder_protocol::{Args, slot_of};
use larder_replication::partition::SubBatchOutcome;

const ID: TransactionId = TransactionId { node: NodeNo(2), incarnation: 1, number: 1 };

/// Sends a command to the partition of `a`, as another node does, and returns the reply.
#[track_caller]
fn forward(node: &Node, spec: &CommandSpec, words: &[&[u8]]) -> String {
    let mut batch = BytesMut::new();
    encoded_batch::encode_words(&mut batch, spec, CommandOptions::default(), words.iter().copied());
    let request = Forward::new(node.routes.partition_of_slot(slot_of(b"a")).id(), ForwardKind::Run, batch.freeze(), 1);
    match node.block_on(node.dispatcher.serve_forward(request, ID.node)) {
        SubBatchOutcome::Applied(replies) => String::from_utf8_lossy(&replies.bytes).into_owned(),
        other => panic!("{other:?}"),
    }
}

/// Locks `a` for an INCR.
fn prepare(node: &Node) {
    let mut program = BytesMut::new();
    let step = Step {
        spec: table::by_name("incr"),
        options: CommandOptions::default(),
        seed: 0,
        now: None,
        wants_reply: false,
    };
    step.encode(&mut program, Args::new(b"incra", &[(0, 4), (4, 5)]));
    let intent = Intent { commit_partition: PartitionId(0), waits: false, mode: LockMode::Keys, writes: true };
    assert!(forward(node, &PREPARE, &[&ID.to_bytes(), &intent.to_bytes(), &program]).ends_with("*0\r\n"));
}

fn apply(node: &Node) {
    assert_eq!(forward(node, &APPLY, &[&ID.to_bytes(), b""]), "+OK\r\n");
}

/// Sends a command, and waits until the node has begun with it.
fn begin(node: &Node, wire: &mut Wire, command: &str) {
    let (id, mut other) = (wire.say("client id"), node.connect());
    wire.send(format!("{command}\r\n").as_bytes());
    let name = format!(" cmd={} ", command.rsplit('\n').next().and_then(|last| last.split(' ').next()).unwrap());
    until(command, || other.say(&format!("client list id {id}")).contains(&name));
}

#[test]
fn reads_of_a_locked_key_wait_for_its_transaction() {
    for (read, reply) in [
        ("get a", "1"),
        ("mget b a", "[nil 1]"),
        ("exists a b", "1"),
        ("incr a", "2"),
        ("rename a b", "OK"),
        ("eval \"return redis.call('GET', 'a')\" 1 {a}other", "1"),
        ("eval \"return redis.call('GET', 'a')\" 1 b", "1"),
        ("dbsize", "1"),
        ("keys *", "[a]"),
        ("scan 0", "[0 [a]]"),
    ] {
        let node = Node::spread(&[]);
        let mut wire = node.connect();
        prepare(&node);
        begin(&node, &mut wire, read);
        apply(&node);
        assert_eq!(wire.reply(), reply, "{read}");
    }
}

#[test]
fn a_lock_holds_up_no_other_key_and_no_timer_releases_it() {
    let node = Node::spread(&[]);
    let mut other = node.connect();
    prepare(&node);
    let mut blocked = node.connect();
    begin(&node, &mut blocked, "blpop a d 0");
    let mut held = ["get a", "mset a 5 b 5", "mget a b", "flushdb"].map(|command| {
        let mut wire = node.connect();
        begin(&node, &mut wire, command);
        wire
    });
    assert!(node.routes.partitions().iter().all(|it| !it.lock().keyspace.transactions().is_exclusive()));
    assert_eq!([other.say("set {a}other 1"), other.say("get {a}other")], ["OK", "1"]);
    assert_eq!(other.exec(&["incr {a}other", "incr c"]), "[2 1]");
    for reply in held.each_mut().map(Wire::reply) {
        assert!(reply.starts_with("-TRYAGAIN"), "{reply}");
    }
    assert_eq!(forward(&node, &ABORT, &[&ID.to_bytes()]), "+OK\r\n");
    // Without its lock, the transaction has no effect.
    assert_eq!(forward(&node, &APPLY, &[&ID.to_bytes(), b""]), "+released\r\n");
    assert_eq!(other.say("mget a b"), "[nil nil]");
    assert_eq!([other.say("rpush d x"), blocked.reply()], ["1", "[d x]"]);
}

#[test]
fn a_watch_begins_after_a_lock_and_is_checked_after_it() {
    let node = Node::spread(&[]);
    let (mut earlier, mut later) = (node.connect(), node.connect());
    assert_eq!(earlier.say("watch a"), "OK");
    prepare(&node);
    begin(&node, &mut earlier, "multi\r\nset {a}other 1\r\nexec");
    begin(&node, &mut later, "watch a");
    apply(&node);
    assert_eq!([(); 3].map(|()| earlier.reply()), ["OK", "QUEUED", "nil"]);
    assert_eq!(later.reply(), "OK");
    assert_eq!(later.exec(&["get a", "get {a}other"]), "[1 nil]");
}

#[test]
fn a_locked_key_is_not_evicted() {
    let node = Node::spread(&[]);
    let mut wire = node.connect();
    assert_eq!(wire.say("mset a 1 {a}other 1"), "OK");
    prepare(&node);
    assert_eq!(forward(&node, &EVICT, &[b"a", b"{a}other"]), ":1\r\n");
    apply(&node);
    assert_eq!(wire.say("mget a {a}other"), "[2 nil]");
}

#[test]
fn a_locked_key_expires_after_its_transaction() {
    let node = Node::spread(&[]);
    let mut wire = node.connect();
    let deadline = clock::unix_ms() + 1000;
    for key in ["a", "{a}other"] {
        assert_eq!(wire.say(&format!("set {key} 1 pxat {deadline}")), "OK");
    }
    prepare(&node);
    until("the other key has expired", || wire.say("exists {a}other") == "0");
    forward(&node, &REMOVE_EXPIRED, &[b"a", b"{a}other"]);
    assert_eq!(node.routes.partition_of_slot(slot_of(b"a")).lock().keyspace.total_len(), 1);
    apply(&node);
    // Had it been removed before, INCR would have made a key without a TTL.
    assert_eq!(wire.say("get a"), "nil");
}

#[test]
fn a_barrier_holds_up_only_distributed_transactions() {
    let node = Node::spread(&[]);
    let (mut held, mut other) = (node.connect(), node.connect());
    let intent = Intent { commit_partition: PartitionId(0), waits: false, mode: LockMode::Barrier, writes: false };
    assert!(forward(&node, &PREPARE, &[&ID.to_bytes(), &intent.to_bytes(), b""]).ends_with("*0\r\n"));
    begin(&node, &mut held, "multi\r\nincr a\r\nincr b\r\nexec");
    assert_eq!(["incr a", "get a", "dbsize"].map(|command| other.say(command)), ["1", "1", "1"]);
    apply(&node);
    assert_eq!([(); 4].map(|()| held.reply()), ["OK", "QUEUED", "QUEUED", "[2 1]"]);
}

#[test]
fn a_transaction_that_has_waited_judges_all_keys_at_one_time() {
    let script = "eval \"return {redis.call('EXISTS', 'b'), redis.call('EXISTS', 'a')}\" 2 a b";
    for command in [script, "multi\r\nexists b\r\nexists a\r\ndel c\r\nexec"] {
        let node = Node::spread(&[]);
        let (mut wire, mut other, deadline) = (node.connect(), node.connect(), clock::unix_ms() + 400);
        for key in ["a", "b", "d"] {
            assert_eq!(other.say(&format!("set {key} 1 pxat {deadline}")), "OK");
        }
        prepare(&node);
        begin(&node, &mut wire, command);
        until("the keys have expired", || other.say("exists d") == "0");
        forward(&node, &ABORT, &[&ID.to_bytes()]);
        let reply = command.lines().map(|_| wire.reply()).collect::<Vec<_>>().pop().unwrap();
        assert!(reply.starts_with("[0 0"), "{command}: {reply}");
    }
}

#[test]
fn a_commit_fails_once_a_key_that_was_seen_has_expired() {
    let node = Node::spread(&[]);
    let intent = Intent { commit_partition: PartitionId(0), waits: false, mode: LockMode::Keys, writes: true };
    let commit =
        |deadline: u64| forward(&node, &COMMIT, &[&ID.to_bytes(), &intent.to_bytes(), &[0], &deadline.to_le_bytes()]);
    assert_eq!([commit(clock::unix_ms() - 1000), commit(u64::MAX)], ["", "+OK\r\n"]);
}

#[test]
fn a_coordinator_learns_that_a_new_generation_grants_no_locks_yet() {
    let node = Node::spread(&[]);
    let serves = || {
        let probe = Forward::new(PartitionId(0), ForwardKind::HasLease, bytes::Bytes::new(), 0);
        matches!(node.block_on(node.dispatcher.serve_forward(probe, ID.node)), SubBatchOutcome::Applied(_))
    };
    assert!(serves());
    node.routes.partitions()[0].set_rebuilding(true);
    assert!(!serves());
}
