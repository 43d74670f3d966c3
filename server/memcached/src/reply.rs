//! Reads the RESP2 replies of the commands.

use bytes::BytesMut;
use larder_protocol::scan::{Body, Token};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reply<'a> {
    Null,
    Status(&'a [u8]),
    Error(&'a [u8]),
    /// The digits of a number.
    Integer(&'a [u8]),
    Bulk(&'a [u8]),
    Item(Item<'a>),
}

/// An item as the MC commands reply it. Numbers stay digits, which is what the text protocols need.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Item<'a> {
    pub flags: &'a [u8],
    pub cas: &'a [u8],
    pub value: &'a [u8],
    pub ttl: &'a [u8],
    pub size: &'a [u8],
    pub idle: &'a [u8],
    pub state: &'a [u8],
    pub fetched: &'a [u8],
}

/// A decimal number without a sign.
#[inline]
pub(crate) fn unsigned(digits: &[u8]) -> Option<u64> {
    let digit = |byte: &u8| byte.checked_sub(b'0').filter(|digit| *digit < 10).map(u64::from);
    digits.first()?;
    digits.iter().try_fold(0u64, |number, byte| number.checked_mul(10)?.checked_add(digit(byte)?))
}

impl<'a> Reply<'a> {
    /// Whether a lookup must be repeated as a write, to get a lease.
    pub fn is_claim(&self) -> bool {
        matches!(self, Self::Status(b"CLAIM") | Self::Item(Item { state: b"CLAIM", .. }))
    }

    /// Removes the first reply. `None` if no command has such a reply.
    #[inline]
    pub fn take(replies: &mut &'a [u8]) -> Option<Self> {
        let Token { kind, text, body } = Token::take(replies).ok()?;
        Some(match (kind, body) {
            (b'*', Body::Replies(count @ (3 | 7 | 8))) => {
                let mut field = || Token::take(replies).ok().map(|token| token.text);
                let mut item = Item { flags: field()?, cas: field()?, value: field()?, ..Item::default() };
                if count >= 7 {
                    (item.ttl, item.size, item.idle, item.state) = (field()?, field()?, field()?, field()?);
                }
                if count == 8 {
                    item.fetched = field()?;
                }
                Self::Item(item)
            }
            (b'$', Body::None) => Self::Null,
            (b'$', _) => Self::Bulk(text),
            (b':', _) => Self::Integer(text),
            (b'+', _) => Self::Status(text),
            (b'-', _) => Self::Error(text),
            _ => return None,
        })
    }
}

/// Appends several parts.
#[inline]
pub(crate) fn put<const N: usize>(parts: [&[u8]; N], out: &mut BytesMut) {
    parts.iter().for_each(|part| out.extend_from_slice(part));
}
