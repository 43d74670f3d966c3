//! The state of a connection that other tasks access: the fields of CLIENT LIST, and the means to close, pause and
//! unblock it.

pub mod address;
pub mod client_memory;
pub mod following;
pub mod inbox;
pub mod logged_commands;
pub mod monitors;
pub mod pause;
pub mod registrations;
pub mod registry;
pub mod reply_credit;
pub mod reply_mode;

use crate::acl::{Call, User};
use crate::exec::encoded_batch::BatchReader;
use crate::spec::lookup::Lookup;
use address::Address;
use bytes::Bytes;
use client_memory::{ClientMemory, ClientMemoryKind};
use inbox::Inbox;
use larder_base::ids::NodeNo;
use larder_base::shards::Endpoint;
use larder_protocol::ProtocolVersion;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Poll, Waker};
use tokio::sync::Notify;

/// The shared part of a connection, used by CLIENT LIST and CLIENT KILL.
#[derive(Debug)]
pub struct Client {
    /// Increases with every connection to this node.
    pub id: u64,
    /// The client's socket address.
    pub address: Address,
    /// The node's socket address.
    pub local_address: Address,
    /// Boot time at accept; the wall clock might be changed later.
    pub created_boot_ms: u64,
    /// Names and versions that the client gave itself.
    pub labels: Mutex<Labels>,
    /// Boot time of the last command.
    pub last_active_boot_ms: AtomicU64,
    pub memory: ClientMemory,
    /// Where its executor leaves replies for its connection to send, in the middle of a batch.
    pub early_replies: Mutex<Option<Box<reply_credit::EarlyReplies>>>,
    /// Number of executed commands.
    pub commands: AtomicU64,
    /// Queued commands of MULTI plus 1, or 0 outside of it.
    pub multi: AtomicU64,
    /// Keys watched.
    pub watching: AtomicU64,
    /// RESP version, 2 or 3.
    pub resp: AtomicU64,
    /// The database that is selected.
    pub database: AtomicU16,
    /// CLIENT NO-EVICT.
    pub no_evict: AtomicBool,
    /// The notification that the client has requested before a shutdown.
    pub handoff_mode: AtomicHandoffMode,
    /// Whether it has asked for the role of this node, with ROLE or INFO.
    pub has_read_role: AtomicBool,
    /// Whether CLIENT NO-TOUCH is on.
    pub no_touch: AtomicBool,
    /// Whether it has sent READONLY.
    pub readonly: AtomicBool,
    /// Its [`PortKind`].
    port: AtomicU8,
    activity: AtomicU8,
    closing: AtomicBool,
    killed: AtomicBool,
    /// Set when the connection's task must check `killed` and `closing`. The task is polled for each command, and
    /// normally reads only this flag.
    is_interrupted: AtomicBool,
    task: Mutex<Option<Waker>>,
    /// Whether it waits in a blocking command and how that wait is to end: one of the constants below, or an
    /// [`Unblock`].
    blocked: AtomicU8,
    unblocked: Notify,
    /// Created at the first subscription.
    inbox: OnceLock<Box<Inbox>>,
    /// See [`Session::user`](crate::node::session::Session::user).
    pub(super) user: Mutex<Option<Arc<User>>>,
    /// The encoded command that the client is blocked in.
    waits_for: Mutex<Option<Bytes>>,
}

/// The handoff notification that a client has requested before a shutdown (CLIENT MAINT_NOTIFICATIONS).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandoffMode {
    Nothing = 0,
    /// A request to reconnect; the client chooses the address.
    Leave = 1,
    /// A request to reconnect that names the target node.
    Elsewhere = 2,
}

/// A [`HandoffMode`] that other tasks can read.
#[derive(Debug, Default)]
pub struct AtomicHandoffMode(AtomicU8);

impl AtomicHandoffMode {
    pub fn get(&self) -> HandoffMode {
        match self.0.load(Ordering::Relaxed) {
            0 => HandoffMode::Nothing,
            1 => HandoffMode::Leave,
            _ => HandoffMode::Elsewhere,
        }
    }

    pub fn set(&self, handoff_mode: HandoffMode) {
        self.0.store(handoff_mode as u8, Ordering::Relaxed);
    }
}

const NOT_BLOCKED: u8 = 0;
const BLOCKED: u8 = 1;
/// Held by CLIENT PAUSE; CLIENT UNBLOCK does not end that.
const PAUSED: u8 = 5;

/// How the wait of a blocking command is ended early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unblock {
    /// As if it had timed out (CLIENT UNBLOCK).
    Timeout = 2,
    /// With an error (CLIENT UNBLOCK ERROR).
    Error = 3,
    /// The node stops: the connection closes without a reply.
    Forced = 4,
    /// The user has lost the permission to run the command.
    Denied = 6,
    /// The command would write, and the cluster has begun to follow another server.
    ReadOnly = 7,
}

/// What a connection's task waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activity {
    /// For bytes from the client.
    Reading,
    /// For the result of a command, from this task or another: a reply is due.
    Working,
    /// For the client to read its replies.
    Writing,
}

/// The names that a client has set, and its last command.
#[derive(Debug, Default, Clone)]
pub struct Labels {
    /// CLIENT SETNAME.
    pub name: Vec<u8>,
    /// CLIENT SETINFO LIB-NAME.
    pub library_name: Vec<u8>,
    /// CLIENT SETINFO LIB-VER.
    pub library_version: Vec<u8>,
    /// CLIENT CAPA REDIRECT.
    pub follows_redirects: bool,
    /// The last command's full name, `client|list`.
    pub last_command: &'static str,
}

impl Client {
    pub(super) fn new(
        id: u64,
        address: Address,
        local_address: Address,
        now_boot_ms: u64,
        memory: ClientMemory,
    ) -> Self {
        Self {
            id,
            address,
            local_address,
            created_boot_ms: now_boot_ms,
            labels: Mutex::default(),
            last_active_boot_ms: AtomicU64::new(now_boot_ms),
            memory,
            commands: AtomicU64::new(0),
            multi: AtomicU64::new(0),
            watching: AtomicU64::new(0),
            early_replies: Mutex::default(),
            resp: AtomicU64::new(2),
            database: AtomicU16::new(0),
            no_evict: AtomicBool::new(false),
            handoff_mode: AtomicHandoffMode::default(),
            has_read_role: AtomicBool::new(false),
            no_touch: AtomicBool::new(false),
            readonly: AtomicBool::new(false),
            port: AtomicU8::new(PortKind::Client as u8),
            activity: AtomicU8::new(Activity::Reading as u8),
            closing: AtomicBool::new(false),
            killed: AtomicBool::new(false),
            is_interrupted: AtomicBool::new(false),
            task: Mutex::new(None),
            blocked: AtomicU8::new(NOT_BLOCKED),
            unblocked: Notify::new(),
            inbox: OnceLock::new(),
            user: Mutex::default(),
            waits_for: Mutex::default(),
        }
    }

    /// Records the port that the client connected to.
    pub fn set_port(&self, port: PortKind) {
        self.port.store(port as u8, Ordering::Relaxed);
    }

    /// Whether it came through the cluster port or the replica port.
    pub fn uses_cluster_port(&self) -> bool {
        self.port.load(Ordering::Relaxed) == PortKind::Cluster as u8 || self.uses_replica_port()
    }

    pub fn uses_replica_port(&self) -> bool {
        self.port.load(Ordering::Relaxed) == PortKind::Replica as u8
    }

    /// Whether it has named this library: by CLIENT SETINFO, or in its name, as in `HOST(SE.Redis-v2.8.58)`.
    pub fn is_library(&self, library: &str) -> bool {
        let labels = self.labels.lock();
        let names = |label: &[u8]| label.windows(library.len()).any(|part| part == library.as_bytes());
        names(&labels.library_name) || names(&labels.name)
    }

    /// Whether it came through the Sentinel port.
    pub fn uses_sentinel_port(&self) -> bool {
        self.port.load(Ordering::Relaxed) == PortKind::Sentinel as u8
    }

    /// The client's pub/sub inbox, if one was created.
    #[inline]
    pub fn inbox(&self) -> Option<&Inbox> {
        self.inbox.get().map(|inbox| &**inbox)
    }

    /// The client's pub/sub inbox, created on first use.
    pub fn open_inbox(&self) -> &Inbox {
        self.inbox.get_or_init(|| {
            let inbox = Box::<Inbox>::default();
            inbox.set_version(self.version());
            inbox
        })
    }

    /// Creates the inbox from another task, and wakes the client's task, which may be waiting only for input.
    pub fn open_inbox_and_wake(&self) {
        self.open_inbox();
        self.interrupt();
    }

    /// The client's protocol version.
    pub fn version(&self) -> ProtocolVersion {
        if self.resp.load(Ordering::Relaxed) > 2 { ProtocolVersion::Resp3 } else { ProtocolVersion::Resp2 }
    }

    /// Sets the protocol version. Only for the client's own task.
    pub fn set_version(&self, version: ProtocolVersion) {
        self.resp.store(if version == ProtocolVersion::Resp3 { 3 } else { 2 }, Ordering::Relaxed);
        self.inbox().into_iter().for_each(|inbox| inbox.set_version(version));
    }

    /// Whether the client has a pub/sub subscription.
    #[inline]
    pub fn is_subscribed(&self) -> bool {
        self.inbox().is_some_and(Inbox::is_subscribed)
    }

    /// Bytes of unsent replies and messages.
    pub fn waiting_bytes(&self) -> u64 {
        self.memory.get(ClientMemoryKind::Output) + self.inbox().map_or(0, Inbox::bytes)
    }

    /// How long it has been idle at an instant of boot time.
    pub fn idle_ms(&self, now_boot_ms: u64) -> u64 {
        now_boot_ms.saturating_sub(self.last_active_boot_ms.load(Ordering::Relaxed))
    }

    /// The age of the connection at an instant of boot time.
    pub fn age_ms(&self, now_boot_ms: u64) -> u64 {
        now_boot_ms.saturating_sub(self.created_boot_ms)
    }

    /// Asks the connection to close at once.
    pub fn kill(&self) {
        self.killed.store(true, Ordering::Release);
        self.interrupt();
    }

    /// Whether it was asked to close at once.
    pub fn is_killed(&self) -> bool {
        self.killed.load(Ordering::Acquire)
    }

    /// Asks the connection to close once the commands in progress are answered.
    pub fn close_when_idle(&self) {
        self.closing.store(true, Ordering::Release);
        self.interrupt();
        self.unblock(Unblock::Forced);
    }

    /// Notes whether the client waits in a blocking command.
    pub fn set_blocked(&self, blocked: bool) {
        self.blocked.store(if blocked { BLOCKED } else { NOT_BLOCKED }, Ordering::SeqCst);
        if blocked && self.is_closing() {
            self.unblock(Unblock::Forced);
        }
    }

    /// See [`Session::user`](crate::node::session::Session::user).
    pub fn user(&self) -> Option<Arc<User>> {
        self.user.lock().clone()
    }

    /// Records the encoded command that the client is blocked in.
    pub fn set_waits_for(&self, batch: Option<Bytes>) {
        *self.waits_for.lock() = batch;
    }

    /// Calls `inspect` with the command that the client is blocked in.
    pub fn waits_for<R>(&self, inspect: impl FnOnce(&Call<'_>) -> R) -> Option<R> {
        let batch = self.waits_for.lock().clone()?;
        let mut reader = BatchReader::new(&batch);
        let command = reader.next_command().ok()??;
        let entry = Lookup::global().named(command.spec.name)?;
        Some(inspect(&Call { entry, args: command.args, database: command.options.database }))
    }

    /// Notes that CLIENT PAUSE holds the client.
    pub fn set_paused(&self) {
        self.blocked.store(PAUSED, Ordering::SeqCst);
    }

    /// Whether the blocked command has lost its permissions. It may still pop an element until the leader is notified.
    pub fn is_being_denied(&self) -> bool {
        self.blocked.load(Ordering::Acquire) == Unblock::Denied as u8
    }

    /// Whether it waits in a blocking command, or for the end of CLIENT PAUSE.
    pub fn is_blocked(&self) -> bool {
        self.blocked.load(Ordering::Acquire) != NOT_BLOCKED
    }

    /// Ends the wait of a blocking command; false if the client is not blocked or was already unblocked.
    pub fn unblock(&self, how: Unblock) -> bool {
        let was = self.blocked.compare_exchange(BLOCKED, how as u8, Ordering::SeqCst, Ordering::Acquire);
        self.unblocked.notify_one();
        was.is_ok()
    }

    /// Waits until another task unblocks the client. Only for the connection's own task.
    pub async fn until_unblocked(&self) -> Unblock {
        loop {
            match self.blocked.load(Ordering::Acquire) {
                2 => return Unblock::Timeout,
                3 => return Unblock::Error,
                4 => return Unblock::Forced,
                6 => return Unblock::Denied,
                7 => return Unblock::ReadOnly,
                _ => self.unblocked.notified().await,
            }
        }
    }

    /// Whether it was asked to close when idle.
    #[inline]
    pub fn is_closing(&self) -> bool {
        self.closing.load(Ordering::Acquire)
    }

    /// What its task waits for.
    pub fn activity(&self) -> Activity {
        match self.activity.load(Ordering::Acquire) {
            0 => Activity::Reading,
            1 => Activity::Working,
            _ => Activity::Writing,
        }
    }

    #[inline]
    pub fn set_activity(&self, activity: Activity) {
        self.activity.store(activity as u8, Ordering::Release);
    }

    /// Returns when the connection must close: at once after [`Client::kill`], when idle after
    /// [`Client::close_when_idle`]. Only for the connection's own task.
    pub async fn until_interrupted(&self) {
        let mut is_first = true;
        poll_fn(|context| {
            if std::mem::take(&mut is_first) {
                *self.task.lock() = Some(context.waker().clone());
            } else if !(self.is_interrupted.load(Ordering::Relaxed)
                && self.is_interrupted.swap(false, Ordering::AcqRel))
            {
                return Poll::Pending;
            }
            let must_close = self.is_killed() || self.is_closing() && self.activity() == Activity::Reading;
            if must_close { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    fn interrupt(&self) {
        self.is_interrupted.store(true, Ordering::Release);
        self.task.lock().iter().for_each(Waker::wake_by_ref);
    }
}

/// Which of the node's ports a connection came through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortKind {
    /// Any node serves any key, by forwarding; never MOVED.
    Client,
    /// Replies MOVED as Redis Cluster does.
    Cluster,
    /// Like the cluster port, but shown to cluster clients as a server of its own: see [`larder_base::shards`].
    Replica,
    /// Answers only as a Redis Sentinel: see [`sentinel`](crate::sentinel).
    Sentinel,
}

impl PortKind {
    /// Whether its clients are cluster clients.
    #[inline]
    pub fn is_cluster(self) -> bool {
        matches!(self, Self::Cluster | Self::Replica)
    }

    /// What cluster clients take this port of node `me` for. They know the client port by the cluster port.
    #[inline]
    pub fn endpoint(self, me: NodeNo) -> Endpoint {
        Endpoint { node: me, is_replica_port: self == Self::Replica }
    }

    /// The `redis_mode` that clients of this port see.
    pub fn redis_mode(self) -> &'static str {
        match self {
            Self::Client => "standalone",
            Self::Cluster | Self::Replica => "cluster",
            Self::Sentinel => "sentinel",
        }
    }
}
