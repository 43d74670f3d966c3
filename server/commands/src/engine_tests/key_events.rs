//! Tests of [`larder_engine::services::key_events`].

use super::bus_receiver::link;
use crate::stub_node::StubNode;
use futures::FutureExt;
use larder_base::ids::{ClientId, DatabaseNo, NodeNo};
use larder_config::key_events::Classes;
use larder_engine::bus::message::BusMessage;
use larder_engine::client::PortKind;
use larder_engine::exec::events::KeyEvent;
use larder_engine::node::NodePort;
use larder_engine::services::key_events::*;
use larder_engine::services::{bus_receiver, watchdog};
use larder_protocol::{ReplyBuffer, slot_of};
use std::sync::Arc;

fn event(name: &'static str, class: Classes) -> KeyEvent {
    KeyEvent { class, name, database: DatabaseNo(2), key: b"k".to_vec(), client: ClientId::NONE, fields: Vec::new() }
}

#[test]
fn a_polling_node_is_notified_of_the_next_change() {
    let node = StubNode::new();
    let peer = link(&node, NodeNo(2));
    peer.send_queue.acknowledge(1);
    notify(&*node, &[event("set", Classes::STRING)]);
    assert!(peer.send_queue.is_empty());
    watchdog::answer(Arc::clone(&node) as _, Arc::clone(&peer)).now_or_never().unwrap();
    notify(&*node, &[event("keymiss", Classes::MISSED), event("set", Classes::STRING)]);
    let request = peer.send_queue.first(0).unwrap().unnumbered();
    let Some(BusMessage::KeyEvents(events)) = BusMessage::read(&mut &request[1..]) else { panic!("{request:?}") };
    assert_eq!(decode(events).collect::<Vec<_>>(), [(2, ClientId::NONE, &b""[..], &b"k"[..])]);
}

#[test]
fn events_reach_subscribers_here_and_elsewhere() {
    let (here, there) = (StubNode::new(), StubNode::new());
    for node in [&here, &there] {
        node.settings.set(&[("notify-keyspace-events".to_owned(), "KE$".to_owned())]).unwrap();
    }
    let events = [event("set", Classes::STRING), event("del", Classes::GENERIC)];
    let messages = |node: &Arc<StubNode>, port| {
        let mut session = node.connect(port);
        node.run(&mut session, "PSUBSCRIBE __key*");
        session
    };
    let subscriber = messages(&here, PortKind::Client);
    let distant = [PortKind::Client, PortKind::Cluster].map(|port| messages(&there, port));
    let peer = link(&here, NodeNo(2));
    notify(&*here, &events);
    bus_receiver::receive(&*there, NodeNo(1), &Default::default(), &peer.send_queue.first(0).unwrap().bytes.slice(1..))
        .now_or_never()
        .unwrap();
    let taken = |session: &larder_engine::node::session::Session| {
        let mut out = ReplyBuffer::default();
        session.client.open_inbox().take(&mut out, usize::MAX);
        String::from_utf8_lossy(out.as_slice()).into_owned()
    };
    let expected = "*4\r\n$8\r\npmessage\r\n$6\r\n__key*\r\n$16\r\n__keyspace@2__:k\r\n$3\r\nset\r\n\
                    *4\r\n$8\r\npmessage\r\n$6\r\n__key*\r\n$18\r\n__keyevent@2__:set\r\n$1\r\nk\r\n";
    assert_eq!((taken(&subscriber), taken(&distant[0])), (expected.to_owned(), expected.to_owned()));
    let topology = there.topology();
    let was_master = topology.owners[topology.partition_of(slot_of(b"k")).index()].leader == Some(topology.me);
    assert_eq!(taken(&distant[1]), if was_master { expected } else { "" }, "cluster clients ask every master");
}
