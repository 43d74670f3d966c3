//! CLIENT LIST, KILL and UNBLOCK on the clients of all nodes.
//!
//! ```text
//! request: 34, for each word after CLIENT: length: u32, word
//! reply:   LIST: its lines; KILL and UNBLOCK: number of clients: u64
//! ```

use super::{kill, line, unblock};
use bytes::{BufMut, Bytes, BytesMut};
use larder_engine::bus::exchange::{answer_with, names, put_name};
use larder_engine::client::session::PortKind;
use larder_engine::node::{ConnectionContext, Flow, NodePort};
use larder_protocol::{Args, ReplyBuffer};

const CLIENT: u8 = 34;

/// On the client port, runs the same command on the other nodes and builds the reply from their results with `write`.
/// Without other nodes, the reply is written at once.
pub(super) fn ask(
    context: &ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    write: impl FnOnce(Vec<Bytes>, &mut ReplyBuffer) + Send + 'static,
) -> Flow {
    let mut request = BytesMut::from(&[CLIENT][..]);
    args.iter().skip(1).for_each(|word| put_name(&mut request, word));
    let others = match context.session.port {
        PortKind::Client => context.node.ask_other_nodes(request.freeze()),
        PortKind::Cluster => None,
    };
    match others {
        Some(others) => answer_with(others, reply, write),
        None => {
            write(Vec::new(), reply);
            Flow::Done
        }
    }
}

/// Handles a peer request for CLIENT; `None` if its opcode belongs to another module.
pub(crate) fn answer(node: &dyn NodePort, request: &Bytes) -> Option<Bytes> {
    if request.first() != Some(&CLIENT) {
        return None;
    }
    let (mut buffer, mut ranges) = (b"client".to_vec(), vec![(0, 6)]);
    for word in names(request.slice(1..)) {
        let start = buffer.len() as u32;
        buffer.extend_from_slice(&word);
        ranges.push((start, buffer.len() as u32));
    }
    let args = Args::new(&buffer, &ranges);
    let mut out = BytesMut::new();
    match args.get(1)?.to_ascii_lowercase().as_slice() {
        // The sender has validated the arguments.
        b"list" => out.put_slice(line::lines(node, args, None).unwrap_or_default().as_bytes()),
        b"kill" => out.put_u64_le(kill::parse(node, args).map_or(0, |filter| kill::close(node, &filter, None).0)),
        b"unblock" => out.put_u64_le(unblock::unblock_here(node, args).unwrap_or(0)),
        _ => return None,
    }
    Some(out.freeze())
}
