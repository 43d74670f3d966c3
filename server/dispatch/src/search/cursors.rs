//! The open cursors of FT.AGGREGATE at this node. Any connection of their user may read them, as pools need.

use crate::router::Router;
use larder_base::ids::{NodeNo, UserNo};
use larder_base::search_catalog::Catalog;
use larder_commands::search::failed;
use larder_engine::CommandError;
use larder_engine::client::client_memory::{ClientMemory, ClientMemoryKind};
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::node::session::Session;
use larder_keyspace::reclaim;
use larder_search::results::Cursor;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

const CURSORS_MAX: usize = 128;
/// An id is the node's number and this many random bits. Like a client's id, it is exact in JavaScript.
const RANDOM_BITS: u32 = 40;

/// Who may use a cursor, and through which index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Owner {
    index: u64,
    user: UserNo,
}

impl Owner {
    pub fn of(session: &Session, index: u64) -> Self {
        Self { index, user: session.user().map(|user| user.no).unwrap_or_default() }
    }
}

struct Open {
    owner: Owner,
    cursor: Cursor,
    expires_ns: u64,
    /// Counts the rows among the client buffers.
    memory: ClientMemory,
}

pub(super) struct Cursors {
    router: Arc<Router>,
    open: Mutex<BTreeMap<u64, Open>>,
}

impl Cursors {
    pub fn new(router: &Arc<Router>) -> Self {
        Self { router: Arc::clone(router), open: Mutex::default() }
    }

    pub fn next_id(&self) -> u64 {
        u64::from(self.router.routes.me().0) << RANDOM_BITS | self.router.next_seed() >> (u64::BITS - RANDOM_BITS)
    }

    /// Checks the limits for a new cursor.
    pub fn admit(&self, cursor: &Cursor) -> Result<(), CommandError> {
        self.expire(&self.router.node.search_catalog());
        let (open, bytes_max) = (self.open.lock(), request_bytes_max(self.router.node.settings().live()));
        let bytes = cursor.bytes() + open.values().map(|it| it.memory.total() as usize).sum::<usize>();
        if open.len() < CURSORS_MAX && bytes <= bytes_max {
            return Ok(());
        }
        Err(failed(format_args!(
            "ERR Too many cursors: a node keeps {CURSORS_MAX}, with {bytes_max} bytes in all; FT.CURSOR DEL closes one"
        )))
    }

    pub fn keep(&self, id: u64, owner: Owner, cursor: Cursor) {
        let memory = self.router.node.clients().new_account();
        memory.set(ClientMemoryKind::Queued, cursor.bytes() as u64);
        let expires_ns = self.router.now().boot_ns + cursor.idle_limit().as_nanos() as u64;
        self.open.lock().insert(id, Open { owner, cursor, expires_ns, memory });
    }

    pub fn take(&self, id: u64, owner: Owner) -> Result<Cursor, CommandError> {
        let now_ns = self.router.now().boot_ns;
        let taken = self.open.lock().extract_if(id..=id, |_, it| it.owner == owner && now_ns < it.expires_ns).next();
        taken.map(|(_, open)| open.cursor).ok_or_else(|| {
            let (topology, no) = (self.router.routes.topology(), NodeNo((id >> RANDOM_BITS) as u32));
            match topology.node(no).filter(|_| no != topology.me) {
                Some(node) => failed(format_args!(
                    "ERR Cursor not found: it was opened at {}, and only that node has it",
                    node.client
                )),
                None => CommandError::text("ERR Cursor not found: it has ended, or belongs to another index or user"),
            }
        })
    }

    /// Closes the cursors that have been idle for too long, or whose index is gone.
    pub fn expire(&self, catalog: &Catalog) {
        let is_over = |it: &Open| self.router.now().boot_ns >= it.expires_ns || catalog.by_id(it.owner.index).is_none();
        self.open.lock().extract_if(.., |_, it| is_over(it)).for_each(|(_, open)| reclaim::later(open.cursor));
    }
}
