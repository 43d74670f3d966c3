//! The errors that dispatch itself answers, in Redis's words.

use crate::replies::BUSY;
use larder_config::OomCause;
use larder_engine::client::registrations;
use larder_engine::spec::lookup::Lookup;
use larder_protocol::{Args, ReplyBuffer, Slot};
use std::io::Write;

/// Maximum bytes of a client's input that an error repeats (Redis: 128).
const REPEATED_BYTES_MAX: usize = 128;

const UNSAVED: &str = "MISCONF Writes are stopped, since checkpoints cannot be saved to disk. `larder status` names the \
    error; CONFIG SET stop-writes-on-bgsave-error no accepts writes meanwhile";

const NO_EVENT_STREAM: &str =
    "MISCONF notify-keyspace-stream needs single-partition mode: run `larder keys together`, or unset it";

/// Why a command was not executed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rejection {
    /// No such command.
    UnknownCommand,
    /// No such subcommand of the container named.
    UnknownSubcommand(&'static str),
    /// The named command has a wrong number of arguments.
    Arity(&'static str),
    /// `maxclients` is reached: this connection is for operators only.
    TooManyClients,
    /// The connection has not authenticated.
    NoAuth,
    /// The user may not do this; contains the whole error.
    Denied(Vec<u8>),
    /// The user lost the permission while the command was blocked.
    DeniedNow,
    /// The command is not allowed between MULTI and EXEC.
    NotInTransaction,
    /// In a transaction, a command on all partitions would be between commands on the keys of one slot.
    TransactionOrder,
    /// The keys hash to several slots.
    CrossSlot,
    /// The number of keys is missing or wrong.
    BadKeys,
    /// Memory is over the limit.
    OutOfMemory(OomCause),
    /// The disk is too full for the write-ahead log of a solo partition.
    DiskFull,
    /// Most replicas fail to save, and `stop-writes-on-bgsave-error` is set.
    Unsaved,
    /// Fewer followers answer than `min-replicas-to-write` requires.
    TooFewReplicas,
    /// Another node, at this address, serves the slot.
    Moved(Slot, String),
    /// The cluster follows another server, or a write without keys has reached a port that is shown as a replica.
    ReadOnly,
    /// No leader was found in time.
    Down,
    /// An earlier write of the pipeline got `Down` or `Uncertain`.
    BehindFailedWrite,
    /// `notify-keyspace-stream` is set, but the cluster cannot leave sharded mode.
    NoEventStream,
    /// The mode changed while a command on all partitions was in flight. It is executed again.
    KeysMoved,
    /// The command was proposed or sent, and its outcome is unknown.
    Uncertain,
    /// A command whose fragments these partitions may not have applied.
    UncertainIn(Vec<u16>),
    /// CLIENT UNBLOCK ended the wait.
    Unblocked,
    /// MULTI in MULTI.
    NestedMulti,
    /// EXEC outside of MULTI.
    ExecWithoutMulti,
    /// DISCARD outside of MULTI.
    DiscardWithoutMulti,
    /// WATCH inside of MULTI.
    WatchInMulti,
    /// EXEC, after one of the queued commands was refused.
    ExecAbort,
    /// EXEC, which a gate refused.
    ExecRefused(Box<Rejection>),
    /// A partition no longer has the key history of a KEYS or DBSIZE, which has to start again.
    HistoryLost,
    /// A script has exceeded `busy-reply-threshold`.
    Busy,
    /// This node is still loading its checkpoint or replaying its write-ahead log.
    Loading,
    /// The client has subscribed and speaks RESP2; contains the name of the command.
    Subscribed(&'static str),
    /// The transaction takes too much memory.
    TransactionTooLong,
    /// A distributed transaction has kept the keys locked for too long.
    Locked,
    /// A distributed transaction needs more keys, bytes or rounds than it may have.
    TooLarge,
    /// The replies of several partitions together are too long.
    ReplyTooLong,
    /// The watched keys and subscriptions of this node's clients are at their limit.
    TooManyWatches,
    /// The cursor is not a number.
    InvalidCursor,
    /// Another node sent a reply that cannot be read.
    Malformed,
}

impl Rejection {
    /// Writes the error reply. `args` are those of the command.
    pub fn write(&self, args: Args<'_>, out: &mut ReplyBuffer) {
        let text: &str = match self {
            Self::UnknownCommand => return out.raw(&unknown_command(args)),
            Self::UnknownSubcommand(container) => return out.raw(&unknown_subcommand(container, args)),
            Self::Arity(name) => return out.error(&format!("ERR wrong number of arguments for '{name}' command")),
            Self::Subscribed(name) => {
                return out.error(&format!(
                    "ERR Can't execute '{name}': in RESP2 a subscriber may only send (P|S)SUBSCRIBE, (P|S)UNSUBSCRIBE, PING, \
                     RESET and QUIT"
                ));
            }
            Self::Denied(text) => return out.error_bytes(text),
            Self::Moved(slot, address) => return out.error(&format!("MOVED {slot} {address}")),
            Self::UncertainIn(partitions) => {
                let list: Vec<String> = partitions.iter().map(u16::to_string).collect();
                return out.error(&format!(
                    "UNCERTAIN the command may not have been applied by partitions {}",
                    list.join(", ")
                ));
            }
            Self::ExecRefused(why) => {
                let mut inner = ReplyBuffer::default();
                why.write(args, &mut inner);
                let text = inner.as_slice();
                // Redis repeats the error without the generic prefix.
                let text = text.strip_prefix(b"-ERR ").or(text.strip_prefix(b"-")).unwrap_or(text);
                let text = text.strip_suffix(b"\r\n").unwrap_or(text);
                return out.error_bytes(&[b"EXECABORT Transaction discarded because of: ", text].concat());
            }
            Self::TooManyClients => "ERR max number of clients reached",
            Self::ReadOnly => "READONLY You can't write against a read only replica.",
            Self::NoAuth => "NOAUTH Authentication required.",
            Self::DeniedNow => "NOPERM the permissions of this user have changed while the command was waiting",
            Self::NotInTransaction => "ERR Command not allowed inside a transaction",
            Self::TransactionOrder => {
                "ERR Command not allowed inside a transaction between commands on the keys of one slot"
            }
            Self::CrossSlot => "CROSSSLOT Keys in request don't hash to the same slot",
            Self::BadKeys => "ERR Number of keys can't be greater than number of args",
            Self::OutOfMemory(cause) => cause.error(),
            Self::TooManyWatches => registrations::TOO_MANY,
            Self::Busy => BUSY,
            Self::DiskFull => "MISCONF Errors writing to the AOF file: No space left on device",
            Self::Unsaved => UNSAVED,
            Self::TooFewReplicas => "NOREPLICAS Not enough good replicas to write.",
            Self::Down => "CLUSTERDOWN The cluster is down",
            Self::BehindFailedWrite => "CLUSTERDOWN The cluster is down: an earlier write of this pipeline has failed",
            Self::NoEventStream => NO_EVENT_STREAM,
            Self::Loading => "LOADING Larder is loading the dataset in memory",
            Self::KeysMoved | Self::Uncertain => {
                "UNCERTAIN the command was proposed and may or may not have been applied"
            }
            Self::Unblocked => "UNBLOCKED client unblocked via CLIENT UNBLOCK",
            Self::NestedMulti => "ERR MULTI calls can not be nested",
            Self::ExecWithoutMulti => "ERR EXEC without MULTI",
            Self::DiscardWithoutMulti => "ERR DISCARD without MULTI",
            Self::WatchInMulti => "ERR WATCH inside MULTI is not allowed",
            Self::ExecAbort => "EXECABORT Transaction discarded because of previous errors.",
            Self::HistoryLost => "TRYAGAIN the keys have changed too much while they were read",
            Self::TransactionTooLong => "ERR the transaction is too long",
            Self::Locked => "TRYAGAIN the keys are locked by a transaction that has not ended",
            Self::TooLarge => {
                "ERR the transaction needs more keys, bytes or round trips between nodes than it may; nothing was changed"
            }
            Self::ReplyTooLong => return larder_engine::CommandError::ReplyTooLong.write(out),
            Self::InvalidCursor => "ERR invalid cursor",
            Self::Malformed => "ERR a node of another version sent a malformed reply",
        };
        out.error(text);
    }
}

fn unknown_command(args: Args<'_>) -> Vec<u8> {
    let mut shown = Vec::new();
    for arg in args.iter().skip(1) {
        if shown.len() >= REPEATED_BYTES_MAX {
            break;
        }
        let room = REPEATED_BYTES_MAX - shown.len();
        shown.push(b'\'');
        shown.extend_from_slice(repeated(arg, room));
        shown.extend_from_slice(b"' ");
    }
    let mut line = b"-ERR unknown command '".to_vec();
    let name = args.get(0).unwrap_or_default();
    line.extend_from_slice(repeated(name, REPEATED_BYTES_MAX));
    // These have no rows, so that COMMAND INFO tells clients and tools that they are missing.
    if name.get(..3).is_some_and(|it| it.eq_ignore_ascii_case(b"ft.")) && Lookup::global().command(name).is_none() {
        line.extend_from_slice(b"': this search command is not supported; ACL CAT search lists those that are");
        return one_line(line);
    }
    line.extend_from_slice(if shown.is_empty() { b"'" } else { b"', with args beginning with: " });
    line.extend_from_slice(&shown);
    one_line(line)
}

fn unknown_subcommand(container: &str, args: Args<'_>) -> Vec<u8> {
    let mut line = b"-ERR unknown subcommand '".to_vec();
    line.extend_from_slice(repeated(args.get(1).unwrap_or_default(), REPEATED_BYTES_MAX));
    let _ = write!(line, "'. Try {} HELP.", container.to_ascii_uppercase());
    one_line(line)
}

/// What `printf("%.*s")` prints of an argument: at most `room` bytes, and nothing from a NUL on.
fn repeated(arg: &[u8], room: usize) -> &[u8] {
    let end = memchr::memchr(0, arg).unwrap_or(arg.len());
    &arg[..end.min(room)]
}

fn one_line(mut line: Vec<u8>) -> Vec<u8> {
    line.iter_mut().filter(|byte| matches!(byte, b'\r' | b'\n')).for_each(|byte| *byte = b' ');
    line.extend_from_slice(b"\r\n");
    line
}
