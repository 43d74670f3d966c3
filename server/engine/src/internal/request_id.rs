//! RECEIPT: the request id at the start of a forwarded sub-batch, by which the origin node recovers the outcome if the
//! leader is lost before it responds.
//!
//! That node's replica of the partition watches for it (`partition::tracked_requests`), or every replica does if the id
//! is shared. For a script the log holds only its effects, so its replies are stored with the request id.

use crate::exec::encoded_batch;
use crate::exec::encoded_batch::CommandOptions;
use crate::{CommandError, CommandSpec, Context, Family, Handler};
use bytes::BytesMut;
use larder_base::ids::ClientId;
use larder_keyspace::Scope;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use smallvec::SmallVec;

/// The bit of a request's number that marks it as [shared](RequestId::is_shared).
const SHARED: u64 = 1 << 63;

/// RECEIPT client number [ends replies]
pub static REQUEST_ID: CommandSpec = CommandSpec {
    name: "receipt",
    id: 0xFF05,
    arity: Arity::AtLeast(3),
    flags: Flags::READONLY,
    keys: KeySpec::None,
    family: Family::Generic,
    since: "internal",
    summary: "Give the following commands a request id.",
    handler: Handler::Read(named),
    ..CommandSpec::BASE
};

/// A request id. It covers the commands up to the next request id, or to the end of the encoded batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RequestId {
    /// The id of the sending connection, unique in the cluster; 0 if the outcome is not tracked.
    pub client: ClientId,
    /// Unique on the connection's node.
    pub number: u64,
}

/// The replies to a sub-batch, as stored with its request id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer<'a> {
    /// The replies are those of the commands that follow.
    Follows,
    /// The replies were too long to be stored.
    Lost,
    /// Where each reply ends, as `u32` in little endian, and the replies.
    Given(&'a [u8], &'a [u8]),
}

impl RequestId {
    /// The untracked id, which ends the scope of the previous one.
    pub const UNTRACKED: Self = Self { client: ClientId::NONE, number: 0 };

    /// This id, marked as [shared](RequestId::is_shared).
    #[must_use]
    pub fn shared(self) -> Self {
        Self { number: self.number | SHARED, ..self }
    }

    /// Whether every replica records the outcome, so that the origin node needs no replica of its own.
    #[inline]
    pub fn is_shared(self) -> bool {
        self.number & SHARED != 0
    }

    /// The id that a leader logs once it has fenced this request. A replica that has recorded it has applied all
    /// entries that may contain the request. It names no real node, so no fence covers it.
    #[must_use]
    pub fn fence_marker(self) -> Self {
        Self { client: ClientId(!self.client.0), ..self }
    }

    /// Its position among all requests of its node, shared or not.
    #[inline]
    pub fn sequence(self) -> u64 {
        self.number & !SHARED
    }

    /// Appends the command to an encoded batch with this key scope.
    pub fn encode(self, out: &mut BytesMut, scope: Scope, answer: Answer<'_>) {
        let (mut bytes, mut ranges) = (SmallVec::<u8, 64>::new(), SmallVec::<(u32, u32), 5>::new());
        let mut put = |argument: &[u8]| {
            let start = bytes.len() as u32;
            bytes.extend_from_slice_copy(argument);
            ranges.push((start, bytes.len() as u32));
        };
        put(b"");
        put(&self.client.0.to_le_bytes());
        put(&self.number.to_le_bytes());
        match answer {
            Answer::Follows => {}
            Answer::Lost => put(b""),
            Answer::Given(ends, replies) => {
                put(ends);
                put(replies);
            }
        }
        let options = CommandOptions { scope, ..CommandOptions::default() };
        encoded_batch::encode(out, &REQUEST_ID, options, Args::new(&bytes, &ranges));
    }

    /// Reads a command, if it is a request id.
    #[inline(always)]
    pub fn read<'a>(spec: &CommandSpec, args: Args<'a>) -> Option<(Self, Answer<'a>)> {
        if spec.id == REQUEST_ID.id { Self::parse(args) } else { None }
    }

    fn parse(args: Args<'_>) -> Option<(Self, Answer<'_>)> {
        let number = |at: usize| args.get(at)?.try_into().ok().map(u64::from_le_bytes);
        let answer = match (args.get(3), args.get(4)) {
            (Some(ends), Some(replies)) => Answer::Given(ends, replies),
            (Some(_), None) => Answer::Lost,
            (None, _) => Answer::Follows,
        };
        Some((Self { client: ClientId(number(1)?), number: number(2)? }, answer))
    }
}

/// Never called: the code that applies a sub-batch reads the request id itself.
fn named(_: &mut Context<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    reply.ok();
    Ok(())
}
