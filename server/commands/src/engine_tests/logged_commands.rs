//! Tests of [`larder_engine::client::logged_commands`].

use crate::stub_node::StubNode;
use larder_engine::bus::request::Reason;
use larder_engine::client::PortKind;
use larder_engine::client::logged_commands::*;
use larder_engine::exec::key_costs::request_bytes;
use larder_engine::node::NodePort;
use larder_engine::services::command_logs;
use larder_engine::spec::lookup::Lookup;
use larder_protocol::Args;

#[test]
fn the_latest_commands_stay_and_are_cut_short() {
    let node = StubNode::new();
    node.settings.set(&[("slowlog-max-len".into(), "3".into())]).unwrap();
    let session = node.connect(PortKind::Client);
    let words: Vec<Vec<u8>> = (0..40).map(|at| if at == 0 { b"MGET".to_vec() } else { vec![b'x'; at * 10] }).collect();
    let (mut buffer, mut ranges) = (Vec::new(), Vec::new());
    for word in &words {
        ranges.push((buffer.len() as u32, (buffer.len() + word.len()) as u32));
        buffer.extend_from_slice(word);
    }
    let args = Args::new(&buffer, &ranges);
    let entry = Lookup::global().find(args).unwrap();
    let logs = &node.clients().command_logs;
    let add = |args, amount| {
        command_logs::add(
            Reason::Slow,
            &*node,
            &session.client,
            command_logs::Logged { entry, args, amount, note: None },
        );
    };
    (0..5).for_each(|us| add(args, us));
    let all = merge(&[logs.to_json(Reason::Slow)], 9);
    assert_eq!(all.iter().map(|command| command.amount).collect::<Vec<_>>(), [2, 3, 4]);
    let args: Vec<&str> = all[0].args.iter().map(|arg| std::str::from_utf8(arg).unwrap()).collect();
    assert_eq!((args.len(), args[31]), (32, "... (9 more arguments)"));
    assert!(args[12].len() == 120 && args[13].ends_with("x... (2 more bytes)"), "{}", args[13]);
    let limits = [("slowlog-entry-max-argc".into(), "2".into()), ("slowlog-entry-max-string-len".into(), "3".into())];
    node.settings.set(&limits).unwrap();
    add(Args::new(&buffer, &ranges), 5);
    let last = merge(&[logs.to_json(Reason::Slow)], 1);
    assert_eq!(last[0].args, [&b"MGE... (1 more bytes)"[..], b"... (39 more arguments)"]);
    assert_eq!(merge(&[logs.to_json(Reason::LargeReply)], 9), []);
    logs.clear(Reason::Slow);
    assert_eq!(merge(&[logs.to_json(Reason::Slow)], 9), []);
}

#[test]
fn ids_count_the_commands_of_all_nodes_and_stay_the_same() {
    // The log of a node: its origin, and the time and position of each entry.
    let log = |origin: u64, entries: &[(u64, u64)]| {
        let entry = |(us, position): &(u64, u64)| {
            let rest = r#""unix_seconds":0,"args":[],"client":"","name":[]"#;
            format!(r#"{{"id":{us},"microseconds":{us},"origin":{origin},"position":{position},{rest}}}"#)
        };
        bytes::Bytes::from(format!("[{}]", entries.iter().map(entry).collect::<Vec<_>>().join(",")))
    };
    let logs = CommandLogs::default();
    let ids = |replies: &[bytes::Bytes]| -> Vec<(u64, u64)> {
        logs.numbered(Reason::Slow, replies, 3).iter().map(|entry| (entry.id, entry.amount)).collect()
    };
    let (first, second) = (log(10, &[(10, 0), (30, 1)]), log(20, &[(20, 0)]));
    assert_eq!(ids(&[first.clone(), second.clone()]), [(0, 10), (1, 20), (2, 30)]);
    assert_eq!(ids(std::slice::from_ref(&second)), [(1, 20)], "a node does not answer");
    assert_eq!(ids(&[first.clone(), log(25, &[(25, 0)])]), [(0, 10), (2, 30), (3, 25)], "a clock is behind");
    assert_eq!(ids(&[log(10, &[(90, 7)]), second]), [(1, 20), (9, 90)], "five entries were never seen");
}

#[test]
fn the_length_of_a_request_counts_its_encoding() {
    for encoded in [&b"*1\r\n$4\r\nPING\r\n"[..], b"*3\r\n$3\r\nSET\r\n$10\r\n0123456789\r\n$0\r\n\r\n"] {
        let mut batch = larder_protocol::CommandBatch::default();
        larder_protocol::RequestDecoder::default().decode(encoded, &mut batch, 1).unwrap();
        assert_eq!(request_bytes(batch.args(encoded, 0)), encoded.len());
    }
}
