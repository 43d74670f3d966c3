//! Data from a peer link: frames, parts of long messages, and the messages in them.
//!
//! Only nodes that know the cluster's secret can send it, but a newer or faulty node must not cause harm either.

use bytes::Bytes;
use larder_cluster::routing::forwarding;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_replication::raft::codec::Reader;
use openraft::impls::TokioRuntime;

/// The first byte determines how the stream is split.
pub(super) fn run(input: &[u8]) {
    let [cut, wire @ ..] = input else { return };
    let whole = larder_peer::frames_of(wire, wire.len().max(1));
    let halved = larder_peer::frames_of(wire, usize::from(*cut) % 64 + 1);
    assert_eq!(whole, halved);
    for body in whole.into_iter().chain([Bytes::copy_from_slice(wire)]) {
        messages(&body);
    }
}

/// Decodes the bytes as every kind of message.
fn messages(body: &Bytes) {
    let reader = || Reader(body.clone());
    let _ = reader().append_request::<TokioRuntime>();
    let _ = reader().append_response();
    let _ = reader().vote_request::<TokioRuntime>();
    let _ = reader().vote_response::<TokioRuntime>();
    let _ = reader().snapshot_meta();
    let _ = forwarding::decode_outcome(body.clone());
    if let Ok(request) = forwarding::decode_request(body.clone()) {
        let encoded = forwarding::encode_request(&request);
        let again = forwarding::decode_request(encoded.clone()).expect("what is encoded decodes");
        assert_eq!(forwarding::encode_request(&again), encoded);
        read_batch(&request.batch);
    }
    read_batch(body);
}

fn read_batch(batch: &[u8]) {
    let mut reader = BatchReader::new(batch);
    while let Ok(Some(command)) = reader.next_command() {
        assert!(command.spec.arity.allows(command.args.len()));
        assert!(command.args.iter().map(<[u8]>::len).sum::<usize>() <= batch.len());
    }
}
