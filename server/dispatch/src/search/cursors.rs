//! The open cursors of FT.AGGREGATE at this node. Any connection of their user may read them, as pools need.

use crate::router::Router;
use larder_base::ids::{NodeNo, UserNo};
use larder_base::search_catalog::Catalog;
use larder_base::search_memory::SearchCharge;
use larder_commands::search::failed;
use larder_commands::search::queries::CURSORS_MAX;
use larder_engine::CommandError;
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::node::session::Session;
use larder_keyspace::reclaim;
use larder_protocol::CommandBatch;
use larder_search::results::Cursor;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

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

/// A cursor, and the FT.AGGREGATE that its steps repeat.
pub(super) struct Opened {
    pub cursor: Cursor,
    pub command: CommandBatch,
}

struct Open {
    owner: Owner,
    opened: Opened,
    expires_ns: u64,
    _charge: SearchCharge,
}

impl Opened {
    fn bytes(&self) -> usize {
        self.cursor.bytes() + self.command.memory_bytes()
    }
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

    /// Checks the limits for a new cursor: before its search, and with its rows.
    pub fn admit(&self, new: Option<&Opened>) -> Result<(), CommandError> {
        let (node, bytes) = (&self.router.node, new.map_or(0, Opened::bytes));
        self.expire(&node.search_catalog());
        let (open, memory) = (self.open.lock(), &node.clients().searches.memory);
        let bytes_max = request_bytes_max(node.settings().live()).min(memory.readers_max());
        if open.len() < CURSORS_MAX && bytes + open.values().map(|it| it.opened.bytes()).sum::<usize>() <= bytes_max {
            return Ok(());
        }
        Err(failed(format_args!(
            "ERR Too many cursors or rows: a node keeps {CURSORS_MAX} cursors, with {bytes_max} bytes in all; close one \
             with FT.CURSOR DEL, narrow the query, or raise maxmemory"
        )))
    }

    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<u64, Open>) -> T) -> T {
        let mut open = self.open.lock();
        let result = change(&mut open);
        *self.router.node.clients().searches.cursors.lock() = open.values().map(|it| it.owner.index).collect();
        result
    }

    pub fn keep(&self, id: u64, owner: Owner, opened: Opened) {
        let mut charge = SearchCharge::to(&self.router.node.clients().searches.memory);
        charge.set(0, opened.bytes());
        let expires_ns = self.router.now().boot_ns + opened.cursor.idle_limit().as_nanos() as u64;
        self.change(|open| open.insert(id, Open { owner, opened, expires_ns, _charge: charge }));
    }

    pub fn take(&self, id: u64, owner: Owner) -> Result<Opened, CommandError> {
        let now_ns = self.router.now().boot_ns;
        let taken =
            self.change(|open| open.extract_if(id..=id, |_, it| it.owner == owner && now_ns < it.expires_ns).next());
        taken.map(|(_, open)| open.opened).ok_or_else(|| {
            let (topology, no) = (self.router.routes.topology(), NodeNo((id >> RANDOM_BITS) as u32));
            match topology.node(no).filter(|_| no != topology.me) {
                Some(node) => failed(format_args!(
                    "ERR Cursor not found: it was opened at {}, and only that node has it",
                    node.client
                )),
                None => CommandError::text(
                    "ERR Cursor not found: it has ended, its index was altered, or it belongs to another index or user",
                ),
            }
        })
    }

    /// Closes the cursors that have been idle for too long, or whose index is gone.
    pub fn expire(&self, catalog: &Catalog) {
        let is_over = |it: &Open| self.router.now().boot_ns >= it.expires_ns || catalog.by_id(it.owner.index).is_none();
        self.change(|open| open.extract_if(.., |_, it| is_over(it)).for_each(|(_, open)| reclaim::later(open.opened)));
    }
}
