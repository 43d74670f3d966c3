//! Tests that this version reads what released versions wrote, byte for byte.
//!
//! `tests/released/VERSION` has, for each version: `frames.bin`, frames as they went over a cluster's peer links, one
//! or two of each kind and size; `directory.redb` and `identity` of a member that was stopped. From 0.2.0 on it has a
//! checkpoint and a write-ahead log as well, and from 0.3.0 on a backup. `cluster-tests/tests/nodes/released.rs`
//! opens these.

use crate::disks;
use crate::member::clock_skew;
use crate::membership::identity::DataDir;
use crate::membership::join::until_state;
use crate::replicas::orders::{Order, OrderReply};
use crate::routing::forwarding;
use crate::rpc::addresses::MemberAddress;
use crate::rpc::control::{ControlReply, ControlRequest};
use crate::rpc::service;
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{DatabaseNo, Incarnation, NodeNo};
use larder_base::topology::HostPort;
use larder_engine::bus::message::BusMessage;
use larder_engine::bus::request::PeerRequest;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_metadata::{MetadataCommand, MetadataGroup, MetadataTiming, PeerRpc, Refused};
use larder_peer::released::{Frame, frames, requests};
use larder_replication::partition::SubBatchOutcome;
use larder_replication::partition::entry::{Entry, Payload};
use larder_replication::raft::codec::{Reader, WriteMessage};
use larder_replication::raft::{AlignedTickRuntime, PeerUnreachable};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

fn of_service(service: u8) -> impl Iterator<Item = Frame> {
    frames().into_iter().filter(move |frame| frame.service == service)
}

/// The requests to replicas, except for those of kind 12, which no node sends at a level that is still live.
fn group_requests(frames: Vec<Frame>) -> impl Iterator<Item = Frame> {
    const KIND_AT: usize = 22;
    frames.into_iter().filter(|frame| frame.service == service::GROUP && frame.is_request && frame.body[KIND_AT] != 12)
}

/// Counts the commands in the entries. Panics if one of them is unknown.
fn commands(entries: &[Entry]) -> usize {
    let mut commands = 0;
    for entry in entries {
        let Payload::Normal(mutations) = &entry.payload else { continue };
        for batch in &mutations.batches {
            let mut reader = BatchReader::new(batch);
            while reader.next_command().unwrap().is_some() {
                commands += 1;
            }
        }
    }
    commands
}

#[test]
fn messages_of_groups() {
    let mut seen = BTreeMap::<u8, usize>::new();
    let mut found = 0;
    for frame in group_requests(frames()) {
        let mut reader = Reader(frame.body);
        let (.., kind) = larder_replication::raft::read_address(&mut reader).unwrap();
        *seen.entry(kind).or_default() += 1;
        let body = reader.0.clone();
        let mut again = BytesMut::new();
        match kind {
            1 => {
                let request = reader.append_request::<AlignedTickRuntime>().unwrap();
                found += commands(&request.entries);
                again.put_append_request(&request);
            }
            2 | 3 => again.put_vote_request(&reader.vote_request::<AlignedTickRuntime>().unwrap()),
            // The other kinds are read by the replicas that receive them; for parts of snapshots, see the next test.
            _ => continue,
        }
        // From 0.5.0 on, a log index and a memory report follow the entries.
        let trailer = if kind == 1 { reader.0.len() } else { 0 };
        assert!(trailer == 0 || trailer > size_of::<u64>() && reader.0[size_of::<u64>()] <= 1, "{trailer}");
        assert_eq!(again, body[..body.len() - trailer], "what is read is written alike: kind {kind}");
    }
    assert_eq!(
        seen.keys().copied().collect::<Vec<_>>(),
        [1, 2, 3, 4, 5, 6, 7, 8, 11, 13, 14],
        "the kinds that were recorded"
    );
    assert!(found > 10, "{found}");
}

#[test]
fn snapshot_parts() {
    let mut items = 0;
    for frame in group_requests(frames()) {
        let mut reader = Reader(frame.body);
        let (.., kind) = larder_replication::raft::read_address(&mut reader).unwrap();
        if kind == 6 {
            let (_transfer, _number, part) = (reader.u64().unwrap(), reader.u32().unwrap(), reader.bytes().unwrap());
            let mut arriving = larder_keyspace::SnapshotLoader::new(larder_keyspace::HashSeed([1; 16]));
            arriving.load(&part, 1000).unwrap();
            let mut keyspace = arriving.finish().unwrap();
            keyspace.check_invariants();
            items += keyspace.total_len();
        }
    }
    assert!(items > 15, "{items}");
}

/// From 0.3.0 on, the frames have a whole snapshot of each partition of a cluster.
#[test]
fn snapshots_load_whole() {
    assert_eq!(load_snapshots("0.3.0"), (22, vec!["saved:flagged", "saved:page"]));
    assert_eq!(load_snapshots("0.4.0"), (22, vec!["saved:blessed", "saved:flagged", "saved:page"]));
    assert_eq!(load_snapshots("0.5.0"), (20, vec!["saved:blessed", "saved:flagged", "saved:page"]));
}

/// Returns the number of items, and the known keys that have an annotation or a blessing.
fn load_snapshots(version: &str) -> (usize, Vec<&'static str>) {
    let mut arriving = BTreeMap::new();
    for frame in group_requests(requests(version, service::GROUP)) {
        let mut reader = Reader(frame.body);
        if let (partition, .., 6) = larder_replication::raft::read_address(&mut reader).unwrap() {
            let (_transfer, _number, part) = (reader.u64().unwrap(), reader.u32().unwrap(), reader.bytes().unwrap());
            let new = || larder_keyspace::SnapshotLoader::new(larder_keyspace::HashSeed([1; 16]));
            arriving.entry(partition).or_insert_with(new).load(&part, 1000).unwrap();
        }
    }
    let (mut items, mut annotated) = (0, Vec::new());
    for loader in arriving.into_values() {
        let mut keyspace = loader.finish().unwrap();
        keyspace.check_invariants();
        items += keyspace.total_len();
        keyspace.select(DatabaseNo(0));
        let keys = ["saved:blessed", "saved:flagged", "saved:page"].into_iter();
        annotated.extend(
            keys.filter(|key| keyspace.is_blessed(key.as_bytes()) || !keyspace.annotation(key.as_bytes()).is_empty()),
        );
    }
    annotated.sort_unstable();
    (items, annotated)
}

#[test]
fn bus_requests() {
    let mut kinds = BTreeSet::new();
    for frame in ["0.3.0", "0.4.0", "0.5.0"].into_iter().flat_map(|version| requests(version, service::MESSAGES)) {
        let request = PeerRequest::decode(frame.body.clone()).unwrap();
        assert_eq!(request.encode(), frame.body);
        if let PeerRequest::Batch(batch) = request {
            let (mut rest, mut again) = (&batch[..], BytesMut::new());
            std::iter::from_fn(|| BusMessage::read(&mut rest)).for_each(|message| message.write(&mut again));
            assert_eq!(again, batch);
        }
        kinds.insert(frame.body[0]);
    }
    assert!(kinds.len() > 5, "{kinds:?}");
}

/// A request id stays in the encoded batch when it is read, so the request is written as one without.
fn drop_request_id(request: &mut [u8]) {
    if let 7..=9 = request[2] {
        request[2] = [0, 3, 4][usize::from(request[2] - 7)];
    }
}

#[test]
fn forwarded_commands_and_their_outcomes() {
    let (mut asked, mut answered) = (0, 0);
    for frame in frames() {
        match (frame.service, frame.is_request) {
            (service::FORWARD | service::WAIT, true) => {
                let request = forwarding::decode_request(frame.body.clone()).unwrap();
                let mut expected = frame.body.to_vec();
                drop_request_id(&mut expected);
                assert_eq!(forwarding::encode_request(&request), expected);
                asked += 1;
            }
            (service::FORWARD | service::WAIT, false) => {
                let outcome = forwarding::decode_outcome(frame.body.clone());
                assert!(!matches!(outcome, SubBatchOutcome::Uncertain));
                assert_eq!(forwarding::encode_outcome(&outcome), frame.body);
                answered += 1;
            }
            _ => {}
        }
    }
    assert!(asked > 20 && answered > 5, "{asked}, {answered}");
}

/// Messages that a released version reads must get no new fields: it would drop a field that it does not know.
#[test]
fn orders_and_questions() {
    fn same<T: serde::de::DeserializeOwned + serde::Serialize>(body: &[u8]) {
        let read: T = serde_json::from_slice(body).unwrap();
        assert_eq!(String::from_utf8(serde_json::to_vec(&read).unwrap()), String::from_utf8(body.to_vec()));
    }
    // A node that is still starting answers with nothing.
    for frame in frames().into_iter().filter(|frame| !frame.body.is_empty()) {
        match (frame.service, frame.is_request) {
            (service::ORDER, true) => same::<Order>(&frame.body),
            (service::ORDER, false) => same::<OrderReply>(&frame.body),
            (service::CONTROL, true) => same::<ControlRequest>(&frame.body),
            (service::CONTROL, false) => same::<ControlReply>(&frame.body),
            (service::CHECKPOINT, true) => same::<disks::Request>(&frame.body),
            (service::CHECKPOINT, false) if frame.body.starts_with(b"{\"") => {
                same::<disks::CheckpointReport>(&frame.body)
            }
            (service::CLOCK, false) => {
                assert_eq!(clock_skew::ClockReading::decode(frame.body.clone()).unwrap().encode(), frame.body)
            }
            _ => {}
        }
    }
    assert!(of_service(service::ORDER).count() > 4 && of_service(service::CLOCK).count() > 2);
}

/// Earlier versions know them by their first names.
#[test]
fn messages_that_were_renamed() {
    fn name(message: impl serde::Serialize) -> String {
        match serde_json::to_value(message).unwrap() {
            serde_json::Value::Object(fields) => fields.into_iter().next().unwrap().0,
            name => name.as_str().unwrap().to_owned(),
        }
    }
    let place =
        MemberAddress { no: NodeNo(1), incarnation: Incarnation(1), peer: HostPort { host: "a".into(), port: 1 } };
    let names = [
        name(ControlRequest::Returned(place)),
        name(ControlRequest::IsStopping),
        name(ControlRequest::HasNoCluster),
        name(Refused::KeysSpread),
    ];
    assert_eq!(names, ["Back", "DoYouStop", "HaveYouNone", "KeysApart"]);
}

struct Nobody;

impl PeerRpc for Nobody {
    fn call(&self, to: NodeNo, _: Bytes, _: Duration) -> BoxFuture<'static, Result<Bytes, PeerUnreachable>> {
        Box::pin(async move { Err(PeerUnreachable(format!("node {to} does not run"))) })
    }
}

#[tokio::test]
async fn a_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    for (name, bytes) in [
        ("identity", &include_bytes!("../../tests/released/0.1.0/identity")[..]),
        ("directory.redb", include_bytes!("../../tests/released/0.1.0/directory.redb")),
    ] {
        std::fs::write(dir.path().join(name), bytes).unwrap();
    }
    let data = DataDir::open(dir.path()).unwrap();
    assert_eq!(data.identity().incarnation, Incarnation(2));
    let membership = data.identity().membership.unwrap();
    assert_eq!(membership.no, NodeNo(2));
    let directory =
        MetadataGroup::open(dir.path(), membership.no, Arc::new(Nobody), MetadataTiming::default()).await.unwrap();
    let state = until_state(&directory, |state| state.cluster.is_some()).await;
    assert_eq!(state.cluster.as_ref().unwrap().id, membership.cluster);
    assert_eq!((state.partitions.len(), state.level), (12, FeatureLevel::FIRST));
    assert_eq!(state.nodes.values().map(|node| node.version.as_str()).collect::<Vec<_>>(), ["0.1.0"; 3]);
    assert_eq!(state.encode()[0], 1, "nodes of that version read it");
    assert!(!String::from_utf8_lossy(&state.encode()).contains("level"));
    // All of its members are absent.
    let mut raised = (*state).clone();
    raised.apply(MetadataCommand::ForceLevel { to: FeatureLevel::OLDEST_LIVE }).unwrap();
    assert_eq!(raised.level, FeatureLevel::OLDEST_LIVE);
    directory.shutdown().await.unwrap();
}
