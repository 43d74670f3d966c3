//! CLIENT LIST, KILL and UNBLOCK on the clients of all nodes.

use super::{kill, line, unblock};
use bytes::{BufMut, Bytes, BytesMut};
use larder_engine::bus::request::PeerRequest;
use larder_engine::client::PortKind;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, NodePort};
use larder_engine::services::exchange::answer_with;
use larder_protocol::{Args, ReplyBuffer};

/// On the client port, runs the same command on the other nodes and builds the reply from their results with `write`.
/// Without other nodes, the reply is written at once.
pub(super) fn ask(
    context: &ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    write: impl FnOnce(Vec<Bytes>, &mut ReplyBuffer) + Send + 'static,
) -> Flow {
    let words = args.iter().skip(1).map(Bytes::copy_from_slice);
    let others = match context.session.port {
        PortKind::Client => context.node.ask_other_nodes(&PeerRequest::Client(words.collect())),
        PortKind::Cluster | PortKind::Replica | PortKind::Sentinel => None,
    };
    match others {
        Some(others) => answer_with(others, reply, write),
        None => {
            write(Vec::new(), reply);
            Flow::Done
        }
    }
}

/// Runs CLIENT with these words on the clients of this node, and returns the reply for the peer that asked.
pub(crate) fn run_for_peer(node: &dyn NodePort, words: &[Bytes]) -> Bytes {
    let (mut buffer, mut ranges) = (b"client".to_vec(), vec![(0, 6)]);
    for word in words {
        let start = buffer.len() as u32;
        buffer.extend_from_slice(word);
        ranges.push((start, buffer.len() as u32));
    }
    let args = Args::new(&buffer, &ranges);
    let mut out = BytesMut::new();
    match args.get(1).unwrap_or_default().to_ascii_lowercase().as_slice() {
        // The sender has validated the arguments.
        b"list" => out.put_slice(line::lines(node, args, None).unwrap_or_default().as_bytes()),
        b"kill" => out.put_u64_le(kill::parse(node, args).map_or(0, |filter| kill::close(node, &filter, None).0)),
        b"unblock" => out.put_u64_le(unblock::unblock_here(node, args).unwrap_or(0)),
        _ => {}
    }
    out.freeze()
}
