//! The requests that nodes send each other over the cluster bus, and their encoding.
//!
//! A request is an opcode byte followed by its arguments; numbers are little-endian. A request that is unknown or
//! malformed gets an empty reply, so a node may send a new kind to older versions. An opcode is never reused.

use bytes::{Buf, BufMut, Bytes};
use crossbeam::queue::SegQueue;
use larder_base::clock::UnixMs;
use larder_base::ids::NodeNo;
use larder_base::users::{Users, UsersChange};
use larder_config::{SettingName, setting};
use larder_protocol::Slot;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

// The opcodes 5 to 7 and 20 are retired.
const GET_COMMAND_LOG: u8 = 8;
const RESET_COMMAND_LOG: u8 = 9;
const WATCHDOG_POLL: u8 = 10;
const HOT_KEYS: u8 = 11;
pub(super) const BATCH: u8 = 12;
const USERS: u8 = 13;
const GET_ACL_LOG: u8 = 14;
const RESET_ACL_LOG: u8 = 15;
const ADD_SCRIPT: u8 = 16;
const FIND_SCRIPT: u8 = 17;
const FLUSH_SCRIPTS: u8 = 18;
const KILL_SCRIPT: u8 = 19;
const GET_SCRIPTS: u8 = 21;
const GET_TOP_KEYS: u8 = 32;
const GET_CROSS_SLOT_STATS: u8 = 33;
const CLIENT: u8 = 34;
const REGISTER_REDIRECT: u8 = 35;
const TAKE_SAMPLES: u8 = 36;
const GET_ACTIVITY: u8 = 40;
const PAUSE: u8 = 60;
const BUSY_SCRIPT: u8 = 61;
const STOP_REPLICATING: u8 = 100;
const FOLLOWER: u8 = 101;

/// A request to another node. Where a variant names no reply, the reply is empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerRequest {
    /// Encoded [bus messages](super::message). The send queue builds this request in place. Reply: 1 with a
    /// [table lease](super::peers), else 2.
    Batch(Bytes),
    /// Reply: the entries of a log of SLOWLOG or COMMANDLOG, as JSON.
    GetCommandLog(Reason),
    /// Reply: 1.
    ResetCommandLog(Reason),
    /// A poll of the [invalidation watchdog](crate::services::watchdog). Reply: the peer's token.
    WatchdogPoll,
    /// Registers `client` as the target of CLIENT TRACKING REDIRECT for a reader on node `from`. Reply: 1 if the client
    /// is connected to the peer.
    RegisterRedirect { client: u64, from: NodeNo },
    /// HOTKEYS START.
    StartHotKeys(HotKeysOptions),
    /// HOTKEYS STOP. Reply: 1 if a collection was active, else 0.
    StopHotKeys,
    /// HOTKEYS RESET.
    ResetHotKeys,
    /// HOTKEYS GET. Reply: the report as JSON, if there is one.
    GetHotKeys,
    /// Puts a committed change of the ACL users in force. Reply: a confirmation as JSON.
    UpdateUsers(Box<UsersUpdate>),
    /// Reply: the entries of ACL LOG as JSON.
    GetAclLog,
    /// Reply: 1.
    ResetAclLog,
    /// Adds a script to the cache. `is_loaded` tells SCRIPT LOAD from EVAL.
    AddScript { text: Bytes, is_loaded: bool },
    /// Reply, if the script is cached: `is_loaded: u8, text`.
    FindScript { digest: Bytes },
    /// Reply: `is_loaded: u8, length: u32, text` for each cached script.
    GetScripts,
    /// Reply: 1.
    FlushScripts,
    /// FUNCTION KILL or SCRIPT KILL. Reply: a [`Kill`](crate::scripts::limits::Kill) as one byte.
    KillScript { functions: bool },
    /// Announces that the sender has a busy script.
    AnnounceBusyScript,
    /// Reply: 1 if the peer has a busy script, else 0.
    HasBusyScript,
    /// Reply: the report for LARDER TOP as JSON.
    GetTopKeys,
    /// Reply: the stats of cross-slot commands and distributed transactions as JSON.
    GetCrossSlotStats,
    /// Reply: the encoded samples of operations since the last such request.
    TakeSamples,
    /// What the sender has of the peer's measurements and events, as JSON. Reply: the peer's workload and what the
    /// sender lacks, as JSON.
    GetActivity(Bytes),
    /// The words after CLIENT. Reply: the lines of LIST, or the number of clients as `u64` for KILL and UNBLOCK.
    Client(Vec<Bytes>),
    /// Merges the sender's state of CLIENT PAUSE. Reply: the merged state, and the number of writes in flight as `u64`.
    Pause(ClusterPause),
    /// Ends replication from an external server (REPLICAOF). Reply: 1 on success, else 0.
    StopReplicating,
    /// A step of the follower with this id. Reply: a [`Report`](crate::client::following::Report) as JSON.
    Follower { step: FollowerStep, id: String },
}

/// What a follower of another server asks of its [lease](crate::client::following).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowerStep {
    /// Takes the lease, also from another follower.
    Begin,
    Renew,
    /// Renews the lease and stops a release before a full sync, which makes up for TTLs that were released too early.
    Resync,
    /// Renews the lease, and lets the leaders release the held TTLs.
    Release,
    End,
    /// Changes nothing.
    Show,
}

/// New ACL users for a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UsersUpdate {
    Change(UsersChange),
    /// For a node that has missed earlier changes.
    All(Users),
}

impl PeerRequest {
    pub fn encode(&self) -> Bytes {
        let encoded = match self {
            Self::Batch(messages) => [&[BATCH], &messages[..]].concat(),
            // The slow log goes without a number.
            Self::GetCommandLog(Reason::Slow) => vec![GET_COMMAND_LOG],
            Self::GetCommandLog(log) => vec![GET_COMMAND_LOG, *log as u8],
            Self::ResetCommandLog(Reason::Slow) => vec![RESET_COMMAND_LOG],
            Self::ResetCommandLog(log) => vec![RESET_COMMAND_LOG, *log as u8],
            Self::WatchdogPoll => vec![WATCHDOG_POLL],
            Self::RegisterRedirect { client, from } => {
                [&[REGISTER_REDIRECT][..], &client.to_le_bytes(), &from.0.to_le_bytes()].concat()
            }
            Self::StartHotKeys(options) => with_json(&[HOT_KEYS, 0], options),
            Self::StopHotKeys => vec![HOT_KEYS, 1],
            Self::ResetHotKeys => vec![HOT_KEYS, 2],
            Self::GetHotKeys => vec![HOT_KEYS, 3],
            Self::UpdateUsers(update) => with_json(&[USERS], update),
            Self::GetAclLog => vec![GET_ACL_LOG],
            Self::ResetAclLog => vec![RESET_ACL_LOG],
            Self::AddScript { text, is_loaded } => [&[ADD_SCRIPT, u8::from(*is_loaded)], &text[..]].concat(),
            Self::FindScript { digest } => [&[FIND_SCRIPT], &digest[..]].concat(),
            Self::GetScripts => vec![GET_SCRIPTS],
            Self::FlushScripts => vec![FLUSH_SCRIPTS],
            Self::KillScript { functions } => vec![KILL_SCRIPT, u8::from(*functions)],
            Self::AnnounceBusyScript => vec![BUSY_SCRIPT, 1],
            Self::HasBusyScript => vec![BUSY_SCRIPT, 0],
            Self::GetTopKeys => vec![GET_TOP_KEYS],
            Self::GetCrossSlotStats => vec![GET_CROSS_SLOT_STATS],
            Self::TakeSamples => vec![TAKE_SAMPLES],
            Self::GetActivity(question) => [&[GET_ACTIVITY], &question[..]].concat(),
            Self::Client(words) => {
                let mut out = vec![CLIENT];
                for word in words {
                    out.put_u32_le(word.len() as u32);
                    out.put_slice(word);
                }
                out
            }
            Self::Pause(state) => {
                let mut out = vec![PAUSE];
                state.write(&mut out);
                out
            }
            Self::StopReplicating => vec![STOP_REPLICATING],
            Self::Follower { step, id } => with_json(&[FOLLOWER], &(step, id)),
        };
        encoded.into()
    }

    /// `None` if the request is unknown or malformed.
    pub fn decode(mut body: Bytes) -> Option<Self> {
        Some(match body.try_get_u8().ok()? {
            BATCH => Self::Batch(body),
            GET_COMMAND_LOG => Self::GetCommandLog(command_log(&body)?),
            RESET_COMMAND_LOG => Self::ResetCommandLog(command_log(&body)?),
            WATCHDOG_POLL => Self::WatchdogPoll,
            REGISTER_REDIRECT => Self::RegisterRedirect {
                client: body.try_get_u64_le().ok()?,
                from: NodeNo(body.try_get_u32_le().ok()?),
            },
            HOT_KEYS => match body.try_get_u8().ok()? {
                0 => Self::StartHotKeys(serde_json::from_slice(&body).ok()?),
                1 => Self::StopHotKeys,
                2 => Self::ResetHotKeys,
                3 => Self::GetHotKeys,
                _ => return None,
            },
            USERS => Self::UpdateUsers(serde_json::from_slice(&body).ok()?),
            GET_ACL_LOG if body.is_empty() => Self::GetAclLog,
            RESET_ACL_LOG if body.is_empty() => Self::ResetAclLog,
            ADD_SCRIPT => Self::AddScript { is_loaded: body.try_get_u8().ok()? == 1, text: body },
            FIND_SCRIPT => Self::FindScript { digest: body },
            GET_SCRIPTS => Self::GetScripts,
            FLUSH_SCRIPTS => Self::FlushScripts,
            KILL_SCRIPT => Self::KillScript { functions: body[..] == [1] },
            BUSY_SCRIPT if body[..] == [1] => Self::AnnounceBusyScript,
            BUSY_SCRIPT if body[..] == [0] => Self::HasBusyScript,
            GET_TOP_KEYS if body.is_empty() => Self::GetTopKeys,
            GET_CROSS_SLOT_STATS if body.is_empty() => Self::GetCrossSlotStats,
            TAKE_SAMPLES if body.is_empty() => Self::TakeSamples,
            GET_ACTIVITY => Self::GetActivity(body),
            CLIENT => Self::Client(std::iter::from_fn(|| take_word(&mut body)).collect()),
            PAUSE => Self::Pause(ClusterPause::read(&mut body)?),
            STOP_REPLICATING if body.is_empty() => Self::StopReplicating,
            FOLLOWER => serde_json::from_slice(&body).map(|(step, id)| Self::Follower { step, id }).ok()?,
            _ => return None,
        })
    }
}

fn with_json(prefix: &[u8], value: &impl Serialize) -> Vec<u8> {
    let mut out = prefix.to_vec();
    // The values have only strings and numbers as keys, so this does not fail.
    let _ = serde_json::to_writer(&mut out, value);
    out
}

fn command_log(body: &[u8]) -> Option<Reason> {
    body.first().map_or(Some(Reason::Slow), |number| Reason::ALL.get(usize::from(*number)).copied())
}

fn take_word(from: &mut Bytes) -> Option<Bytes> {
    let length = from.try_get_u32_le().ok()? as usize;
    (length <= from.len()).then(|| from.split_to(length))
}

/// The kind of a command log, which determines what its entries measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The time that it took, in microseconds.
    Slow = 0,
    /// The length of the command in bytes.
    LargeRequest = 1,
    /// The length of its reply in bytes.
    LargeReply = 2,
}

impl Reason {
    pub(crate) const ALL: [Self; 3] = [Self::Slow, Self::LargeRequest, Self::LargeReply];

    /// Parses a log type of COMMANDLOG.
    pub fn parse(word: &[u8]) -> Option<Self> {
        let names = ["slow", "large-request", "large-reply"].iter().zip(Self::ALL);
        names.into_iter().find(|(name, _)| name.as_bytes().eq_ignore_ascii_case(word)).map(|(_, reason)| reason)
    }

    /// The setting for the length of its log.
    pub(crate) fn length(self) -> SettingName {
        match self {
            Self::Slow => setting!("slowlog-max-len"),
            Self::LargeRequest => setting!("commandlog-large-request-max-len"),
            Self::LargeReply => setting!("commandlog-large-reply-max-len"),
        }
    }
}

/// The cluster's pause as nodes exchange it: its epoch and its end times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterPause {
    pub(crate) epoch: u64,
    pub(crate) all: UnixMs,
    pub(crate) writes: UnixMs,
    pub(crate) forwarded: UnixMs,
}

impl ClusterPause {
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        [self.epoch, self.all, self.writes, self.forwarded].into_iter().for_each(|number| out.put_u64_le(number));
    }

    pub(crate) fn read(from: &mut Bytes) -> Option<Self> {
        let mut next = || from.try_get_u64_le().ok();
        Some(Self { epoch: next()?, all: next()?, writes: next()?, forwarded: next()? })
    }
}

/// The options of HOTKEYS START.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HotKeysOptions {
    pub time: bool,
    pub traffic: bool,
    /// How many keys are shown.
    pub count: usize,
    /// Sampling ratio: one in this many commands is attributed to its keys.
    pub ratio: u64,
    /// Only keys of these slots count; all if there are none.
    pub slots: Vec<Slot>,
    /// Duration after which the collection stops.
    pub seconds: Option<u64>,
}

/// Queues the peer requests of running scripts, which cannot wait for replies.
#[derive(Default)]
pub struct Outbox {
    pub(crate) requests: SegQueue<PeerRequest>,
    pub(crate) wake: Notify,
}

impl Outbox {
    pub fn push(&self, request: PeerRequest) {
        self.requests.push(request);
        self.wake.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::PeerRequest::*;
    use super::*;

    fn bytes(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[track_caller]
    fn assert_encoding(request: &PeerRequest, encoded: &'static [u8]) {
        assert_eq!(request.encode(), Bytes::from_static(encoded), "{request:?}");
        assert_eq!(PeerRequest::decode(Bytes::from_static(encoded)).as_ref(), Some(request));
    }

    /// Nodes of different versions exchange these bytes during an upgrade.
    #[test]
    fn requests_keep_their_bytes() {
        let pause = b"\x3c\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0";
        let pinned: &[(PeerRequest, &'static [u8])] = &[
            (GetCommandLog(Reason::Slow), &[8]),
            (GetCommandLog(Reason::LargeRequest), &[8, 1]),
            (ResetCommandLog(Reason::Slow), &[9]),
            (ResetCommandLog(Reason::LargeReply), &[9, 2]),
            (WatchdogPoll, &[10]),
            (StopHotKeys, &[11, 1]),
            (ResetHotKeys, &[11, 2]),
            (GetHotKeys, &[11, 3]),
            (Batch(bytes("\x03\x04")), &[12, 3, 4]),
            (GetAclLog, &[14]),
            (ResetAclLog, &[15]),
            (AddScript { text: bytes("return 1"), is_loaded: true }, b"\x10\x01return 1"),
            (AddScript { text: bytes(""), is_loaded: false }, &[16, 0]),
            (FindScript { digest: bytes("ab12") }, b"\x11ab12"),
            (FlushScripts, &[18]),
            (KillScript { functions: false }, &[19, 0]),
            (KillScript { functions: true }, &[19, 1]),
            (GetScripts, &[21]),
            (GetTopKeys, &[32]),
            (GetCrossSlotStats, &[33]),
            (Client(vec![bytes("kill"), bytes("")]), b"\x22\x04\0\0\0kill\0\0\0\0"),
            (RegisterRedirect { client: (1 << 40) + 7, from: NodeNo(3) }, &[35, 7, 0, 0, 0, 0, 1, 0, 0, 3, 0, 0, 0]),
            (GetActivity(bytes("{}")), b"\x28{}"),
            (Pause(ClusterPause { epoch: 1, all: 2, writes: 3, forwarded: 4 }), pause),
            (HasBusyScript, &[61, 0]),
            (AnnounceBusyScript, &[61, 1]),
            (StopReplicating, &[100]),
            (Follower { step: FollowerStep::Renew, id: "a".into() }, b"\x65[\"Renew\",\"a\"]"),
        ];
        for (request, encoded) in pinned {
            assert_encoding(request, encoded);
        }
    }

    #[test]
    fn requests_with_json_keep_their_bytes() {
        let options = HotKeysOptions { time: true, traffic: false, count: 10, ratio: 1, slots: vec![5], seconds: None };
        assert_encoding(
            &StartHotKeys(options),
            b"\x0b\x00{\"time\":true,\"traffic\":false,\"count\":10,\"ratio\":1,\"slots\":[5],\"seconds\":null}",
        );
        let users = Users { version: 2, ..Users::default() };
        assert_encoding(
            &UpdateUsers(Box::new(UsersUpdate::Change(users.change_from(&Users::default())))),
            b"\x0d{\"Change\":{\"version\":2,\"last\":0,\"records\":[]}}",
        );
        assert_encoding(
            &UpdateUsers(Box::new(UsersUpdate::All(users))),
            b"\x0d{\"All\":{\"version\":2,\"last\":0,\"all\":{}}}",
        );
    }

    #[test]
    fn unknown_and_malformed_requests_are_not_decoded() {
        let truncated: &[&[u8]] = &[&[], &[11], &[11, 0], &[13], &[16], &[35; 12], &[60; 32], &[61]];
        let unknown: &[&[u8]] = &[&[0], &[5], &[6], &[7], &[20], &[77, 1, 2], &[8, 3], &[9, 3], &[11, 4], &[61, 2]];
        let too_long: &[&[u8]] = &[&[14, 0], &[15, 0], &[32, 0], &[33, 0], &[61, 1, 0], &[100, 0]];
        for encoded in [truncated, unknown, too_long].concat() {
            assert_eq!(PeerRequest::decode(Bytes::copy_from_slice(encoded)), None, "{encoded:?}");
        }
    }

    #[test]
    fn some_requests_tolerate_surplus_bytes() {
        let tolerated: &[(&[u8], PeerRequest)] = &[
            (&[8, 0, 9], GetCommandLog(Reason::Slow)),
            (&[10, 9], WatchdogPoll),
            (&[11, 1, 9], StopHotKeys),
            (&[18, 9], FlushScripts),
            (&[19, 1, 9], KillScript { functions: false }),
            (&[21, 9], GetScripts),
            (b"\x22\x04\0\0\0list\x09\0\0\0x", Client(vec![bytes("list")])),
        ];
        for (encoded, request) in tolerated {
            assert_eq!(PeerRequest::decode(Bytes::copy_from_slice(encoded)).as_ref(), Some(request));
        }
    }
}
