//! A pipeline's batched writes take effect once, although the reply to their COMMIT is lost.

use super::distributed::assert_unlocked;
use super::harness::Node;
use bytes::Bytes;
use larder_base::env::Env;
use larder_base::ids::NodeNo;
use larder_cluster::routing::forwarder::ForwardLinks;
use larder_cluster::routing::forwarding::decode_request;
use larder_dispatch::Dispatcher;
use larder_engine::CommandSpec;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::internal::transaction::{COMMIT, RESOLVE};
use larder_peer::{CallError, Connection, Path};
use parking_lot::Mutex;
use std::sync::Arc;

/// The first push goes ahead, and the others are one transaction. A new connection batches no more than these.
const LISTS: usize = 8;

/// A link that delivers every request to the leader, and loses the replies to some commands.
#[derive(Clone)]
struct LossyLink {
    leader: Arc<Dispatcher>,
    unanswered: Vec<u16>,
    /// The ids of the commands whose replies were lost.
    lost: Arc<Mutex<Vec<u16>>>,
}

impl LossyLink {
    async fn serve(&self, request: Bytes) -> Result<Bytes, CallError> {
        let batch = decode_request(request.clone()).expect("a request").batch;
        let reply = self.leader.serve_encoded(NodeNo(2), request).await;
        let mut reader = BatchReader::new(&batch);
        while let Some(command) = reader.next_command().expect("a command") {
            if self.unanswered.contains(&command.spec.id) {
                self.lost.lock().push(command.spec.id);
                return Err(CallError::Lost);
            }
        }
        Ok(reply)
    }
}

impl ForwardLinks for LossyLink {
    /// Each request gets a connection of its own.
    fn connection(&self, _: NodeNo, _: Path) -> Result<Arc<Connection>, CallError> {
        let connection = Connection::new(Env::default(), Arc::default());
        let far_end = Arc::clone(&connection);
        let link = self.clone();
        tokio::spawn(async move {
            far_end.until_pressing().await;
            for (_, id, request) in far_end.take_messages() {
                far_end.complete(id, link.serve(request).await);
            }
        });
        Ok(connection)
    }
}

/// Pushes to each list in one pipeline, checks that each push has happened once, and returns the replies.
fn push_without_replies_to(unanswered: &[&CommandSpec]) -> Vec<String> {
    let leader = Node::spread(&[]);
    let link = Arc::new(LossyLink {
        leader: Arc::clone(&leader.dispatcher),
        unanswered: unanswered.iter().map(|spec| spec.id).collect(),
        lost: Arc::default(),
    });
    let coordinator = Node::forwarding(link.clone());
    let mut wire = coordinator.connect();
    let pushes: Vec<_> = (0..LISTS).map(|at| format!("rpush list{at} x\r\n")).collect();
    wire.send(pushes.concat().as_bytes());
    let replies: Vec<_> = (0..LISTS).map(|_| wire.reply()).collect();
    assert_eq!(link.lost.lock().iter().filter(|id| **id == COMMIT.id).count(), 1, "{replies:?}");
    // Recovery begins only now: it cannot reach the coordinator, and would abort a slow attempt.
    std::thread::scope(|scope| {
        let (_running, stopped) = tokio::sync::oneshot::channel::<()>();
        let recovery = futures::future::select(leader.dispatcher.recover_transactions(), stopped);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        scope.spawn(move || drop(runtime.block_on(recovery)));
        assert_unlocked(&leader);
    });
    let mut reader = leader.connect();
    for at in 0..LISTS {
        assert_eq!(reader.say(&format!("lrange list{at} 0 -1")), "[x]", "list{at} after {replies:?}");
    }
    replies
}

#[test]
fn batched_writes_with_an_unknown_outcome_are_not_sent_again() {
    let replies = push_without_replies_to(&[&COMMIT, &RESOLVE]);
    assert!(replies[1..].iter().all(|reply| reply.starts_with("-UNCERTAIN")), "{replies:?}");
}

#[test]
fn batched_writes_whose_decision_is_found_are_not_sent_again() {
    let replies = push_without_replies_to(&[&COMMIT]);
    // Unless the commit partition has prepared its pushes, their replies were lost with that to the COMMIT.
    assert!(replies.iter().all(|reply| reply == "1" || reply.starts_with("-UNCERTAIN")), "{replies:?}");
}
