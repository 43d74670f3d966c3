//! Forwarded requests, through the program's own connections. Only the socket is replaced: each message that a
//! connection writes crosses the simulated network alone, so that messages are lost, repeated and reordered.

use super::link::Link;
use super::network::chance;
use super::runtime::{Pid, env, sleep, spawn, spawn_on};
use bytes::Bytes;
use larder_base::ids::NodeNo;
use larder_cluster::routing::forwarder::ForwardLinks;
use larder_cluster::rpc::service;
use larder_dispatch::Dispatcher;
use larder_peer::{Answers, CallError, Connection, Path, ReplyTo, Request};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Replies that arrive twice, per thousand.
const REPEATED_PERMILLE: u32 = 20;
/// Sub-batches that arrive within this time are served as a group.
const GATHERING: Duration = Duration::from_micros(40);

/// The sending side of a node.
pub(super) struct Connections {
    link: Link,
    pid: Pid,
    by_peer: Mutex<BTreeMap<NodeNo, Arc<Connection>>>,
}

impl Connections {
    pub fn new(link: Link, pid: Pid) -> Self {
        Self { link, pid, by_peer: Mutex::default() }
    }
}

impl ForwardLinks for Connections {
    fn connection(&self, to: NodeNo, _: Path) -> Result<Arc<Connection>, CallError> {
        if let Some(connection) = self.by_peer.lock().get(&to) {
            return Ok(Arc::clone(connection));
        }
        let connection = Connection::new(env(), Arc::default());
        self.by_peer.lock().insert(to, Arc::clone(&connection));
        spawn_on(self.pid, Arc::clone(&connection).run_timer());
        spawn_on(self.pid, carry(self.link.clone(), to, Arc::clone(&connection)));
        Ok(connection)
    }
}

async fn carry(link: Link, to: NodeNo, connection: Arc<Connection>) {
    while connection.until_pressing().await
        && let Some(network) = link.network.upgrade()
    {
        for (service, id, body) in connection.take_messages() {
            let (reply, delay) = (Arc::clone(&network).send(link.me, to, service, body), network.delay());
            let connection = Arc::clone(&connection);
            spawn(async move {
                let reply = reply.await;
                connection.complete(id, reply.clone());
                if reply.is_ok() && chance(REPEATED_PERMILLE) {
                    sleep(4 * delay).await;
                    connection.complete(id, reply);
                }
            });
        }
    }
}

type Arrival = (Bytes, oneshot::Sender<Bytes>);

/// The receiving side of a node: the requests of each peer that wait to be served.
#[derive(Default)]
pub(super) struct Arrivals(Arc<Mutex<BTreeMap<NodeNo, Vec<Arrival>>>>);

impl Arrivals {
    /// Answers a request of the service FORWARD.
    pub async fn serve(&self, dispatcher: &Arc<Dispatcher>, from: NodeNo, body: Bytes) -> Bytes {
        let (done, reply) = oneshot::channel();
        // Others, such as a watch, must not outlive a link that is lost meanwhile.
        if !matches!(body.get(2), Some(0 | 7)) {
            spawn(serve_group(Arc::clone(dispatcher), from, vec![(body, done)]));
        } else {
            self.0.lock().entry(from).or_default().push((body, done));
            let (arrivals, dispatcher) = (Arc::clone(&self.0), Arc::clone(dispatcher));
            spawn(async move {
                sleep(GATHERING).await;
                let group = arrivals.lock().remove(&from).unwrap_or_default();
                serve_group(dispatcher, from, group).await;
            });
        }
        match reply.await {
            Ok(reply) => reply,
            // The process is ending.
            Err(_) => std::future::pending().await,
        }
    }
}

async fn serve_group(dispatcher: Arc<Dispatcher>, from: NodeNo, group: Vec<Arrival>) {
    let (bodies, mut waiting): (Vec<_>, Vec<_>) = group.into_iter().map(|(body, done)| (body, Some(done))).unzip();
    let connection = Connection::new(env(), Arc::default());
    let mut answers = Answers::new(Arc::clone(&connection));
    let request = |(id, body)| Request { to: ReplyTo { service: service::FORWARD, id, is_batched: false }, body };
    dispatcher.serve_group(from, &mut (0..).zip(bodies).map(request), &mut answers);
    poll_fn(|context| {
        let polled = answers.poll_all(context);
        for (_, id, reply) in connection.take_messages() {
            let _ = waiting[id as usize].take().expect("a request has one reply").send(reply);
        }
        polled
    })
    .await;
    assert!(waiting.iter().all(Option::is_none), "a request has no reply");
}
