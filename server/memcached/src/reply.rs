//! Reads the RESP2 replies of the commands.

use bytes::BytesMut;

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
}

/// A decimal number without a sign.
#[inline]
pub(crate) fn unsigned(digits: &[u8]) -> Option<u64> {
    let digit = |byte: &u8| byte.checked_sub(b'0').filter(|digit| *digit < 10).map(u64::from);
    digits.first()?;
    digits.iter().try_fold(0u64, |number, byte| number.checked_mul(10)?.checked_add(digit(byte)?))
}

/// The type byte and the text of the next line.
#[inline]
fn take_line<'a>(replies: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let end = replies.iter().position(|byte| *byte == b'\r')?;
    let (&kind, text) = replies[..end].split_first()?;
    *replies = replies.get(end + 2..)?;
    Some((kind, text))
}

#[inline]
fn take_bulk<'a>(replies: &mut &'a [u8], length: &[u8]) -> Option<&'a [u8]> {
    let (bytes, rest) = replies.split_at_checked(usize::try_from(unsigned(length)?).ok()?)?;
    *replies = rest.get(2..)?;
    Some(bytes)
}

/// The digits of an integer, or the bytes of a string.
#[inline]
fn take_field<'a>(replies: &mut &'a [u8]) -> Option<&'a [u8]> {
    match take_line(replies)? {
        (b'$', length) => take_bulk(replies, length),
        (_, digits) => Some(digits),
    }
}

impl<'a> Reply<'a> {
    /// Removes the first reply. `None` if no command has such a reply.
    #[inline]
    pub fn take(replies: &mut &'a [u8]) -> Option<Self> {
        Some(match take_line(replies)? {
            (b'*', count @ (b"3" | b"7")) => {
                let mut field = || take_field(replies);
                let mut item = Item { flags: field()?, cas: field()?, value: field()?, ..Item::default() };
                if count == b"7" {
                    (item.ttl, item.size, item.idle, item.state) = (field()?, field()?, field()?, field()?);
                }
                Self::Item(item)
            }
            (b'$', b"-1") => Self::Null,
            (b'$', length) => Self::Bulk(take_bulk(replies, length)?),
            (b':', digits) => Self::Integer(digits),
            (b'+', text) => Self::Status(text),
            (b'-', text) => Self::Error(text),
            _ => return None,
        })
    }
}

/// Appends several parts.
#[inline]
pub(crate) fn put<const N: usize>(parts: [&[u8]; N], out: &mut BytesMut) {
    parts.iter().for_each(|part| out.extend_from_slice(part));
}
