//! The state of a connection, as far as commands are concerned.

use super::cached_stats::CachedStats;
use crate::acl::User;
use crate::acl::user::DEFAULT;
use crate::client::reply_mode::ReplyMode;
use crate::client::{Client, PortKind};
use crate::tracking::Mode;
use larder_base::ids::DatabaseNo;
use larder_config::PipelineOrder;
use larder_protocol::ProtocolVersion;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// State of a connection that only its own task uses.
#[derive(Debug)]
pub struct Session {
    /// The part that other tasks may access.
    pub client: Arc<Client>,
    pub port: PortKind,
    /// RESP2 or RESP3.
    pub version: ProtocolVersion,
    /// The database chosen by SELECT.
    pub database: DatabaseNo,
    /// The setting `databases` when the current batch began. SELECT and the transaction around it must go by the same
    /// value.
    pub databases: u16,
    /// Whether AUTH has succeeded, or is not required. Never set on the Sentinel port, whose clients therefore keep
    /// the limits of unauthenticated ones.
    pub authenticated: bool,
    /// Whether AUTH has succeeded on the Sentinel port.
    pub has_sentinel_login: bool,
    /// The ACL user; `None` for the unmodified `default` user.
    user: Option<Arc<User>>,
    /// Whether the user's permissions are restricted.
    pub is_limited: bool,
    /// The version of the users that `user` is from ([`Access::version`]).
    pub users_version: u64,
    /// Whether it is one of the connections beyond `maxclients`, which may only run operators' commands.
    pub operator_commands_only: bool,
    /// Whether it is a request to the REST API.
    pub is_rest: bool,
    /// After LARDER FOLLOWER WRITE: the [epoch](crate::client::following::Following::epoch) of the follower's lease in
    /// which the connection may write.
    pub follower_epoch: Option<u64>,
    /// After READONLY.
    pub readonly: bool,
    /// After ASKING, for the next command.
    pub asking: bool,
    /// CLIENT NO-TOUCH ON.
    pub no_touch: bool,
    /// Set by CLIENT PIPELINE-ORDER; overrides the setting.
    pub pipeline_order: Option<PipelineOrder>,
    /// CLIENT REPLY.
    pub reply_mode: ReplyMode,
    /// Whether the client has a pub/sub subscription.
    pub subscribed: bool,
    /// Set if the client's reads are tracked (CLIENT TRACKING).
    pub tracked: Option<Mode>,
    /// CLIENT CACHING, for the next command.
    pub caching: Option<bool>,
    /// Whether the command runs inside EXEC, so that its reply is an array element.
    pub in_exec: bool,
    /// Set by CLIENT PAUSE in a transaction: EXEC then waits for the writes of other clients that are in flight.
    pub paused_in_exec: bool,
    /// Cached node stats. Set if this is the pseudo-session of a script that calls a command.
    pub in_script: Option<Box<CachedStats>>,
    /// Whether the reply of the last command is sent whatever CLIENT REPLY says.
    pub pushes: bool,
    /// The options that the client has set for SYNC.
    pub sync_options: SyncOptions,
    /// Set by RESET: the client executor then drops the transaction and the watched keys.
    pub reset: bool,
}

impl Session {
    /// READONLY and READWRITE.
    pub fn set_readonly(&mut self, readonly: bool) {
        self.readonly = readonly;
        self.client.readonly.store(readonly, Ordering::Relaxed);
    }

    /// Selects a database.
    pub fn select(&mut self, database: DatabaseNo) {
        self.database = database;
        self.client.database.store(database.0, Ordering::Relaxed);
    }

    /// A connection that has just come in through `port`.
    pub fn new(client: Arc<Client>, port: PortKind, authenticated: bool) -> Self {
        client.set_port(port);
        Self {
            client,
            port,
            version: ProtocolVersion::Resp2,
            database: DatabaseNo::FIRST,
            databases: 1,
            authenticated: authenticated && port != PortKind::Sentinel,
            has_sentinel_login: false,
            user: None,
            is_limited: false,
            users_version: 0,
            operator_commands_only: false,
            is_rest: false,
            follower_epoch: None,
            readonly: false,
            asking: false,
            no_touch: false,
            pipeline_order: None,
            reply_mode: ReplyMode::default(),
            subscribed: false,
            tracked: None,
            caching: None,
            in_exec: false,
            paused_in_exec: false,
            in_script: None,
            pushes: false,
            sync_options: SyncOptions::default(),
            reset: false,
        }
    }

    /// The ACL user; `None` for the unmodified `default` user.
    pub fn user(&self) -> Option<&Arc<User>> {
        self.user.as_ref()
    }

    /// The name of its user.
    pub fn user_name(&self) -> &[u8] {
        self.user.as_ref().map_or(DEFAULT, |user| &user.name)
    }

    /// Authenticates the session as `user`. On the Sentinel port, no connection acts for a user.
    pub fn log_in(&mut self, user: Option<Arc<User>>) {
        if self.port == PortKind::Sentinel {
            return;
        }
        self.authenticated = true;
        self.is_limited = user.as_ref().is_some_and(|user| !user.is_unlimited());
        *self.client.user.lock() = user.clone();
        self.user = user;
    }

    /// Whether the client is a RESP2 subscriber, which reads all output as pub/sub messages.
    pub fn only_messages(&self) -> bool {
        self.subscribed && self.version == ProtocolVersion::Resp2
    }

    /// Called after its subscriptions have changed.
    pub fn note_subscriptions(&mut self) {
        self.subscribed = self.client.is_subscribed();
        // The confirmation is a message itself.
        self.pushes = !self.reply_mode.is_on();
    }
}

/// The options that a client has set for SYNC.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SyncOptions {
    /// Whether it wants only the RDB file, without the replication stream.
    pub alone: bool,
    /// Whether it wants functions, and no items.
    pub functions_only: bool,
    /// The slots of this node in the last reply to CLUSTER NODES on the cluster port, unless REPLCONF has followed.
    pub slots: Option<Vec<(u16, u16)>>,
}
