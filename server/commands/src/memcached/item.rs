//! Items as memcached's clients see them, and their CAS tokens.
//!
//! The token of a fresh item is a keyed hash of its value and its version. MC commands give each value a new version;
//! other commands change at least the value. A key that is stale or absent has a token only while it has a lease, so
//! that whatever voids the lease also fails the comparison.

use super::META_LEVEL;
use crate::cache::get::claim;
use larder_base::clock::UnixMs;
use larder_base::limits::HELD_EXPIRY_MS;
use larder_base::random::mix;
use larder_engine::Context;
use larder_keyspace::cache::{Annotation, ClientData, Freshness, Token};
use larder_keyspace::{Deadline, ValueRef};
use larder_protocol::ReplyBuffer;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) const NOT_FOUND: &str = "NOT_FOUND";
pub(super) const EXISTS: &str = "EXISTS";

/// From this end on, beyond the year 3000, a value never expires. Earlier ones would count as held by an import.
const NEVER: UnixMs = HELD_EXPIRY_MS.end;
const _: () = assert!(NEVER < 1 << 46, "an annotation has 46 bits for it");

/// Tokens are positive and exact in a double, which is how some clients keep them.
fn narrow(hash: u64) -> u64 {
    (hash >> 11).max(1)
}

#[inline]
pub(super) fn token_of(key_hash: u64, client: ClientData, value: &[u8]) -> u64 {
    narrow(xxh3_64_with_seed(value, key_hash ^ mix(client.version)))
}

pub(super) fn token_of_lease(lease: Token) -> u64 {
    narrow(lease.record())
}

/// The data for a value that is being written.
#[inline]
pub(crate) fn new_version(context: &Context<'_>, flags: u32) -> ClientData {
    ClientData { version: mix(context.seed ^ context.now) >> 20, flags }
}

/// Compares a token with that of a key. `Err` has the status.
pub(super) fn compare(context: &mut Context<'_>, key: &[u8], token: u64) -> Result<(), &'static str> {
    let (hash, now) = (context.hash(key), context.now);
    let (client, freshness) = (context.keyspace.client_data(hash, key), context.keyspace.freshness(key, now));
    // The meta commands report the lower 32 bits.
    let takes_short = context.level >= META_LEVEL;
    let matches = |own: u64| token == own || takes_short && token == u64::from((own as u32).max(1));
    let is_equal = match (context.keyspace.get(key, now, None).map(|item| item.value), freshness) {
        (Some(ValueRef::String(value)), _) => matches(token_of(hash, client, value)),
        (Some(_), _) => false,
        (None, _) => match context.keyspace.last_token(key) {
            Some(lease) => matches(token_of_lease(lease)) && context.keyspace.redeem(key, lease, &[], now),
            None if freshness == Freshness::Stale => false,
            None => return Err(NOT_FOUND),
        },
    };
    if is_equal { Ok(()) } else { Err(EXISTS) }
}

/// Stores a value that only MC.LOOKUP and CACHE.GET return, until `end`.
pub(super) fn store_stale(
    context: &mut Context<'_>,
    key: &[u8],
    value: &[u8],
    annotation: Annotation<'_>,
    end: UnixMs,
) {
    let (annotation, deadline) = annotation.stale_until(end.min(NEVER));
    context.keyspace.set_annotated(key, value, &annotation, Deadline::At(deadline), context.touch);
}

/// Leases a key again, with a new token, after a write has voided its lease.
pub(super) fn continue_lease(context: &mut Context<'_>, key: &[u8], until: UnixMs) {
    if until > context.now {
        // There is room for it, since it has just been removed.
        let _ = claim(context, key, until - context.now);
    }
}

/// The long form of an item's reply.
#[derive(Default)]
pub(super) struct Description<'a> {
    pub flags: u32,
    pub token: u64,
    pub value: &'a [u8],
    /// When it expires, or stops being stale.
    pub end: UnixMs,
    pub idle_ms: u64,
    /// W: the client has got the lease. Z: another one has it. X: the value is stale. N: MC.INCR has created it.
    pub state: &'static str,
    /// Whether the value was read before, if the client has asked.
    pub was_fetched: Option<bool>,
}

impl Description<'_> {
    pub fn write(&self, now: UnixMs, no_value: bool, reply: &mut ReplyBuffer) {
        reply.array_header(7 + usize::from(self.was_fetched.is_some()));
        reply.integer(self.flags.into());
        reply.integer(self.token as i64);
        reply.bulk(if no_value { b"" } else { self.value });
        reply.integer(if self.end >= NEVER { -1 } else { self.end.saturating_sub(now).div_ceil(1000) as i64 });
        reply.integer(self.value.len() as i64);
        reply.integer((self.idle_ms / 1000) as i64);
        reply.bulk(self.state.as_bytes());
        self.was_fetched.into_iter().for_each(|was_fetched| reply.integer(was_fetched.into()));
    }
}
