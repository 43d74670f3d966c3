//! Tests of [`larder_engine::tracking`].

use crate::stub_node::StubNode;
use larder_engine::client::PortKind;
use larder_engine::node::NodePort;
use larder_engine::node::session::Session;
use larder_engine::tracking::*;
use larder_protocol::{ProtocolVersion, ReplyBuffer};

fn received(session: &Session) -> String {
    let mut out = ReplyBuffer::new(ProtocolVersion::Resp3);
    session.client.open_inbox().take(&mut out, usize::MAX);
    String::from_utf8_lossy(out.as_slice()).replace("\r\n", "|").replace(">2|$10|invalidate|", "!")
}

fn options(mode: Mode) -> Options {
    Options { mode, redirect: None, no_loop: false }
}

#[test]
fn readers_are_invalidated_once_and_prefixes_always() {
    let node = StubNode::new();
    let [mut reader, mut other] = [(); 2].map(|()| node.connect(PortKind::Client));
    for session in [&mut reader, &mut other] {
        node.run(session, "HELLO 3");
    }
    let (clients, tracking) = (node.clients(), &node.clients().tracking);
    tracking.set(clients, &reader.client, options(Mode::Read));
    tracking.set(clients, &other.client, options(Mode::Prefixes(vec![b"k".to_vec()])));
    tracking.set(clients, &other.client, options(Mode::Prefixes(vec![b"x".to_vec()])));
    tracking.remember(clients, reader.client.id, [&b"k1"[..], b"y"].into_iter(), 0);
    for key in [&b"k1"[..], b"k1", b"x", b"z"] {
        tracking.changed(clients, &[(key, 0)]);
    }
    assert_eq!(received(&reader), "!*1|$2|k1|");
    assert_eq!(received(&other), "!*1|$2|k1|!*1|$2|k1|!*1|$1|x|");
    assert_eq!(tracking.stats(), [2, 1, 1, 2]);
    tracking.forget_all(clients);
    assert_eq!((received(&reader), received(&other), tracking.bytes()), ("!_|".into(), "!_|".into(), 0));
    tracking.unset(&reader.client);
    tracking.unset(&other.client);
    assert!(!tracking.any());
}

#[test]
fn beyond_the_limit_the_oldest_keys_are_given_up() {
    let node = StubNode::new();
    let mut reader = node.connect(PortKind::Client);
    node.run(&mut reader, "HELLO 3");
    let (clients, tracking) = (node.clients(), &node.clients().tracking);
    tracking.set(clients, &reader.client, options(Mode::Read));
    for key in [b"a", b"b", b"a", b"c"] {
        tracking.remember(clients, reader.client.id, [&key[..]].into_iter(), 2);
    }
    assert_eq!((received(&reader), tracking.stats()[1]), ("!*1|$1|a|".into(), 2));
}

#[test]
fn redirect_and_noloop_choose_the_receiver() {
    let node = StubNode::new();
    let [reader, mut target] = [(); 2].map(|()| node.connect(PortKind::Client));
    node.run(&mut target, "SUBSCRIBE __redis__:invalidate");
    let (clients, tracking) = (node.clients(), &node.clients().tracking);
    let redirected = Options { redirect: Some(target.client.id), no_loop: true, ..options(Mode::Read) };
    tracking.set(clients, &reader.client, redirected);
    for by in [reader.client.id, 0] {
        tracking.remember(clients, reader.client.id, [&b"k"[..]].into_iter(), 0);
        tracking.changed(clients, &[(b"k", by)]);
    }
    assert_eq!(received(&target), "*3|$7|message|$20|__redis__:invalidate|*1|$1|k|");
    clients.unregister(target.client.id);
    tracking.forget_all(clients);
    assert!(tracking.options(&reader.client).unwrap().1, "the other one is gone");
}
