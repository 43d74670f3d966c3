//! Encoding of replies in RESP2 and RESP3.

use bytes::{BufMut, Bytes, BytesMut};

use crate::double::DoubleText;

/// The protocol that a connection speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ProtocolVersion {
    /// RESP2, the default of a new connection.
    #[default]
    Resp2,
    /// RESP3, after `HELLO 3`.
    Resp3,
}

/// From this length on, encoded replies are moved into a buffer instead of copied.
const MOVED_BYTES_MIN: usize = 1024 * 1024;
/// Values are copied in parts of this size. For longer ones glibc uses `rep movsb`, which is several times slower on
/// AMD Zen 3 if the destination lies a few bytes further into its page than the source, as it does behind a header.
const COPY_BYTES_MAX: usize = 2048;

/// A buffer that encodes replies.
///
/// Every method appends one whole reply, except the `*_header` methods: the caller must append as many replies as they
/// announce. If RESP2 lacks a type, the form that Redis sends to RESP2 clients is written.
#[derive(Debug)]
pub struct ReplyBuffer {
    version: ProtocolVersion,
    bytes: BytesMut,
    /// Longest allowed length of `bytes`; see [`ReplyBuffer::bound`].
    length_max: usize,
    exceeded: bool,
    may_share: bool,
    /// Values that were not copied, each with the position in `bytes` at which it belongs, and their total length.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
}

impl Default for ReplyBuffer {
    fn default() -> Self {
        Self::new(ProtocolVersion::default())
    }
}

impl ReplyBuffer {
    /// An empty buffer.
    pub fn new(version: ProtocolVersion) -> Self {
        Self {
            version,
            bytes: BytesMut::new(),
            length_max: usize::MAX,
            exceeded: false,
            may_share: false,
            shared: Vec::new(),
            shared_bytes: 0,
        }
    }

    /// The protocol version that replies are written in.
    pub fn version(&self) -> ProtocolVersion {
        self.version
    }

    /// Sets the protocol version for later replies.
    pub fn set_version(&mut self, version: ProtocolVersion) {
        self.version = version;
    }

    /// Number of bytes that were written and not taken.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether all that was written has been taken.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The bytes that were written and not taken.
    pub fn as_slice(&self) -> &[u8] {
        &self.bytes
    }

    /// The buffer itself, for the socket loop.
    pub fn bytes_mut(&mut self) -> &mut BytesMut {
        &mut self.bytes
    }

    /// Capacity of the buffer in bytes.
    pub fn capacity(&self) -> usize {
        self.bytes.capacity()
    }

    /// Takes the written bytes out of the buffer.
    pub fn take(&mut self) -> Bytes {
        debug_assert!(self.shared.is_empty(), "shared values are read as pieces");
        self.bytes.split().freeze()
    }

    /// Makes room for `bytes` more bytes of replies.
    pub fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
    }

    /// Removes everything after `length`, for example when a handler fails half-way.
    #[inline]
    pub fn truncate(&mut self, length: usize) {
        self.bytes.truncate(length);
        while let Some((_, value)) = self.shared.pop_if(|(at, _)| *at > length) {
            self.shared_bytes -= value.len();
        }
    }

    /// Sets whether [`ReplyBuffer::bulk_shared`] may keep a value instead of copying it. Off by default.
    ///
    /// Only [`ReplyBuffer::total_len`] and [`ReplyBuffer::pieces`] include such values. So the owner of the buffer has
    /// to read it with these, and to empty it with [`ReplyBuffer::truncate`].
    #[inline]
    pub fn allow_sharing(&mut self, allowed: bool) {
        self.may_share = allowed;
    }

    /// See [`ReplyBuffer::allow_sharing`].
    #[inline]
    pub fn may_share(&self) -> bool {
        self.may_share
    }

    /// [`ReplyBuffer::len`] with the shared values.
    #[inline]
    pub fn total_len(&self) -> usize {
        self.bytes.len() + self.shared_bytes
    }

    /// All that was written, in order: pairs of encoded bytes and the shared value that follows them, if any.
    pub fn pieces(&self) -> impl Iterator<Item = (&[u8], Option<&Bytes>)> {
        let ends = self.shared.iter().map(|(at, value)| (*at, Some(value))).chain([(self.bytes.len(), None)]);
        ends.scan(0, |start, (end, value)| Some((&self.bytes[std::mem::replace(start, end)..end], value)))
    }

    /// Limits what is written from now on to `bytes`. What does not fit is left out, and [`ReplyBuffer::unbound`]
    /// reports that. Errors and nulls are always written.
    ///
    /// A reply can be many times as long as its command (MGET of one key, again and again). This bounds the memory that
    /// it takes, on whichever node the command runs.
    pub fn bound(&mut self, bytes: usize) {
        self.length_max = self.bytes.len().saturating_add(bytes);
        self.exceeded = false;
    }

    /// Ends the limit of [`ReplyBuffer::bound`]. Returns whether something was left out; then the bytes written since
    /// are not a valid reply.
    pub fn unbound(&mut self) -> bool {
        self.length_max = usize::MAX;
        std::mem::take(&mut self.exceeded)
    }

    /// Whether the limit of [`ReplyBuffer::bound`] is passed, also by errors and nulls. If so, [`ReplyBuffer::unbound`]
    /// reports it, and the writer may stop.
    pub fn is_over_bound(&mut self) -> bool {
        self.exceeded |= self.bytes.len() > self.length_max;
        self.exceeded
    }

    /// Announces that at least `bytes` will follow. If they cannot fit, the limit counts as passed already.
    pub fn expect(&mut self, bytes: usize) {
        self.exceeded |= self.bytes.len().saturating_add(bytes) > self.length_max;
    }

    /// Creates a buffer for the part of a reply whose header is not known yet. It inherits the remaining limit of this
    /// buffer.
    pub fn nested(&self) -> Self {
        Self { length_max: self.length_max.saturating_sub(self.bytes.len()), ..Self::new(self.version) }
    }

    /// The content of a [nested](ReplyBuffer::nested) buffer. What was left out there counts as left out here.
    pub fn unnest(&mut self, nested: Self) -> Bytes {
        self.exceeded |= nested.exceeded;
        nested.bytes.freeze()
    }

    /// Appends the content of a [nested](ReplyBuffer::nested) buffer.
    pub fn append(&mut self, nested: Self) {
        let encoded = self.unnest(nested);
        self.raw_owned(encoded);
    }

    /// Like [`ReplyBuffer::raw`], but takes over the memory of a long, unshared reply instead of copying it.
    pub fn raw_owned(&mut self, encoded: Bytes) {
        let (before, length) = (self.bytes.len(), encoded.len());
        if length < MOVED_BYTES_MIN.max(before) || !self.fits(length) {
            return self.raw(&encoded);
        }
        match encoded.try_into_mut() {
            Ok(mut bytes) => {
                if before > 0 {
                    bytes.resize(before + length, 0);
                    bytes.copy_within(..length, before);
                    bytes[..before].copy_from_slice(&self.bytes);
                }
                self.bytes = bytes;
            }
            Err(shared) => self.raw(&shared),
        }
    }

    fn fits(&mut self, bytes: usize) -> bool {
        let fits = bytes <= self.length_max.saturating_sub(self.bytes.len());
        self.exceeded |= !fits;
        fits
    }

    /// Appends replies that are already encoded.
    pub fn raw(&mut self, encoded: &[u8]) {
        if self.fits(encoded.len()) {
            self.bytes.extend_from_slice(encoded);
        }
    }

    /// `+OK`.
    #[inline]
    pub fn ok(&mut self) {
        self.bytes.extend_from_slice(b"+OK\r\n");
    }

    /// A simple string. `text` must not contain line breaks.
    pub fn simple(&mut self, text: &str) {
        self.line(b'+', text.as_bytes());
    }

    /// An error, prefix included. Line breaks in `text` become spaces, as in Redis.
    pub fn error(&mut self, text: &str) {
        self.error_bytes(text.as_bytes());
    }

    /// [`ReplyBuffer::error`] for a text that repeats a client's bytes, which need not be UTF-8.
    pub fn error_bytes(&mut self, text: &[u8]) {
        self.bytes.reserve(text.len() + 3);
        self.bytes.put_u8(b'-');
        let start = self.bytes.len();
        self.bytes.extend_from_slice(text);
        for byte in &mut self.bytes[start..] {
            if matches!(byte, b'\r' | b'\n') {
                *byte = b' ';
            }
        }
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// An integer.
    #[inline]
    pub fn integer(&mut self, value: i64) {
        self.number(b':', value);
    }

    /// A bulk string.
    pub fn bulk(&mut self, value: &[u8]) {
        if !self.fits(value.len()) {
            return;
        }
        self.number(b'$', value.len() as i64);
        if value.len() <= COPY_BYTES_MAX {
            self.bytes.extend_from_slice(value);
        } else {
            self.bytes.reserve(value.len() + 2);
            value.chunks(COPY_BYTES_MAX).for_each(|part| self.bytes.extend_from_slice(part));
        }
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// A bulk string whose value is not copied, if [sharing is allowed](ReplyBuffer::allow_sharing).
    pub fn bulk_shared(&mut self, value: Bytes) {
        if !self.may_share {
            return self.bulk(&value);
        }
        if self.fits(value.len()) {
            self.number(b'$', value.len() as i64);
            self.shared_bytes += value.len();
            self.shared.push((self.bytes.len(), value));
            self.bytes.extend_from_slice(b"\r\n");
        }
    }

    /// A bulk string, or null.
    #[inline]
    pub fn bulk_or_null(&mut self, value: Option<&[u8]>) {
        match value {
            Some(value) => self.bulk(value),
            None => self.null(),
        }
    }

    /// Null: `$-1` in RESP2, `_` in RESP3.
    pub fn null(&mut self) {
        self.bytes.extend_from_slice(match self.version {
            ProtocolVersion::Resp2 => b"$-1\r\n",
            ProtocolVersion::Resp3 => b"_\r\n",
        });
    }

    /// A null array: `*-1` in RESP2, `_` in RESP3.
    pub fn null_array(&mut self) {
        self.bytes.extend_from_slice(match self.version {
            ProtocolVersion::Resp2 => b"*-1\r\n",
            ProtocolVersion::Resp3 => b"_\r\n",
        });
    }

    /// Header of an array of `length` replies.
    #[inline]
    pub fn array_header(&mut self, length: usize) {
        self.number(b'*', length as i64);
    }

    /// Header of a map of `length` pairs; a flat array of twice as many in RESP2.
    pub fn map_header(&mut self, length: usize) {
        match self.version {
            ProtocolVersion::Resp2 => self.number(b'*', 2 * length as i64),
            ProtocolVersion::Resp3 => self.number(b'%', length as i64),
        }
    }

    /// Header of a set of `length` replies; an array in RESP2.
    pub fn set_header(&mut self, length: usize) {
        let kind = if self.version == ProtocolVersion::Resp3 { b'~' } else { b'*' };
        self.number(kind, length as i64);
    }

    /// Header of a push message of `length` replies; an array in RESP2.
    pub fn push_header(&mut self, length: usize) {
        let kind = if self.version == ProtocolVersion::Resp3 { b'>' } else { b'*' };
        self.number(kind, length as i64);
    }

    /// A boolean; `:1` or `:0` in RESP2.
    pub fn boolean(&mut self, value: bool) {
        match self.version {
            ProtocolVersion::Resp2 => self.integer(i64::from(value)),
            ProtocolVersion::Resp3 => self.bytes.extend_from_slice(if value { b"#t\r\n" } else { b"#f\r\n" }),
        }
    }

    /// A floating-point number; a bulk string of the same text in RESP2.
    pub fn double(&mut self, value: f64) {
        let text = DoubleText::new(value);
        match self.version {
            ProtocolVersion::Resp2 => self.bulk(text.as_bytes()),
            ProtocolVersion::Resp3 => self.line(b',', text.as_bytes()),
        }
    }

    /// An integer beyond 64 bits, as decimal digits; a bulk string in RESP2.
    pub fn big_number(&mut self, digits: &str) {
        match self.version {
            ProtocolVersion::Resp2 => self.bulk(digits.as_bytes()),
            ProtocolVersion::Resp3 => self.line(b'(', digits.as_bytes()),
        }
    }

    /// A verbatim text (`txt`); a bulk string in RESP2.
    pub fn verbatim(&mut self, text: &[u8]) {
        match self.version {
            ProtocolVersion::Resp2 => self.bulk(text),
            ProtocolVersion::Resp3 => {
                if !self.fits(text.len()) {
                    return;
                }
                self.number(b'=', text.len() as i64 + 4);
                self.bytes.extend_from_slice(b"txt:");
                self.bytes.extend_from_slice(text);
                self.bytes.extend_from_slice(b"\r\n");
            }
        }
    }

    fn line(&mut self, kind: u8, text: &[u8]) {
        if !self.fits(text.len()) {
            return;
        }
        self.bytes.reserve(text.len() + 3);
        self.bytes.put_u8(kind);
        self.bytes.extend_from_slice(text);
        self.bytes.extend_from_slice(b"\r\n");
    }

    /// Most numbers are short lengths, which take a copy of a fixed size.
    #[inline(always)]
    fn number(&mut self, kind: u8, value: i64) {
        let digit = |place: u32| b'0' + (value as u32 / place % 10) as u8;
        match value {
            0..10 if self.fits(1) => self.bytes.extend_from_slice(&[kind, digit(1), b'\r', b'\n']),
            10..100 if self.fits(2) => self.bytes.extend_from_slice(&[kind, digit(10), digit(1), b'\r', b'\n']),
            100..1000 if self.fits(3) => {
                self.bytes.extend_from_slice(&[kind, digit(100), digit(10), digit(1), b'\r', b'\n'])
            }
            _ => self.long_number(kind, value),
        }
    }

    #[inline(never)]
    fn long_number(&mut self, kind: u8, value: i64) {
        let mut digits = itoa::Buffer::new();
        let digits = digits.format(value);
        self.line(kind, digits.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(version: ProtocolVersion, write: impl FnOnce(&mut ReplyBuffer)) -> String {
        let mut reply = ReplyBuffer::new(version);
        write(&mut reply);
        assert_eq!(crate::scan::reply_len(reply.as_slice()).unwrap(), Some(reply.len()));
        reply.as_slice().escape_ascii().to_string()
    }

    #[test]
    fn overflow_is_dropped_and_reported() {
        let mut reply = ReplyBuffer::default();
        reply.bulk(&[b'x'; 100]);
        let length = reply.len();
        reply.bound(20);
        reply.bulk(b"short");
        assert!(!reply.unbound());
        reply.bound(20);
        (0..1000).for_each(|_| reply.bulk(&[b'x'; 19]));
        assert!(reply.unbound());
        assert!(reply.len() < length + 80);
        reply.truncate(length);
        reply.bulk(&[b'x'; 1000]);
        assert!(!reply.unbound() && reply.len() > 1000);
    }

    #[test]
    fn a_nested_buffer_shares_the_bound() {
        for (length, is_cut) in [(5, false), (50, true)] {
            let mut reply = ReplyBuffer::default();
            reply.bound(20);
            let mut nested = reply.nested();
            nested.bulk(&vec![b'x'; length]);
            assert_eq!(nested.is_empty(), is_cut);
            reply.append(nested);
            assert_eq!((reply.is_empty(), reply.unbound()), (is_cut, is_cut));
        }
    }

    #[test]
    fn long_replies_are_moved_behind_what_is_there() {
        let mut long = BytesMut::with_capacity(2 * MOVED_BYTES_MIN);
        long.extend((0..MOVED_BYTES_MIN).map(|at| at as u8));
        let (expected, address) = ([b"+OK\r\n", &long[..]].concat(), long.as_ptr());
        let mut reply = ReplyBuffer::default();
        reply.ok();
        reply.raw_owned(long.freeze());
        assert!(reply.as_slice() == expected && reply.as_slice().as_ptr() == address);
    }

    #[test]
    fn each_protocol_has_its_forms() {
        type Case = (fn(&mut ReplyBuffer), &'static str, &'static str);
        let cases: &[Case] = &[
            (|reply| reply.ok(), r"+OK\r\n", r"+OK\r\n"),
            (|reply| reply.error("ERR a\r\nb"), r"-ERR a  b\r\n", r"-ERR a  b\r\n"),
            (|reply| reply.integer(-5), r":-5\r\n", r":-5\r\n"),
            (|reply| reply.bulk(b"a\r\n"), r"$3\r\na\r\n\r\n", r"$3\r\na\r\n\r\n"),
            (|reply| reply.null(), r"$-1\r\n", r"_\r\n"),
            (|reply| reply.null_array(), r"*-1\r\n", r"_\r\n"),
            (|reply| reply.map_header(0), r"*0\r\n", r"%0\r\n"),
            (|reply| reply.set_header(0), r"*0\r\n", r"~0\r\n"),
            (|reply| reply.push_header(0), r"*0\r\n", r">0\r\n"),
            (|reply| reply.boolean(true), r":1\r\n", r"#t\r\n"),
            (|reply| reply.double(1.5), r"$3\r\n1.5\r\n", r",1.5\r\n"),
            (|reply| reply.double(f64::INFINITY), r"$3\r\ninf\r\n", r",inf\r\n"),
            (|reply| reply.big_number("12345"), r"$5\r\n12345\r\n", r"(12345\r\n"),
            (|reply| reply.verbatim(b"ab"), r"$2\r\nab\r\n", r"=6\r\ntxt:ab\r\n"),
        ];
        for (write, resp2, resp3) in cases {
            assert_eq!(written(ProtocolVersion::Resp2, write), *resp2);
            assert_eq!(written(ProtocolVersion::Resp3, write), *resp3);
        }
    }

    #[test]
    fn shared_values_keep_their_places() {
        let joined = |reply: &ReplyBuffer| -> Vec<u8> {
            reply.pieces().flat_map(|(bytes, value)| bytes.iter().chain(value.into_iter().flatten())).copied().collect()
        };
        let mut reply = ReplyBuffer::default();
        reply.bulk_shared(Bytes::from_static(b"a"));
        assert_eq!(reply.as_slice(), b"$1\r\na\r\n");
        reply.allow_sharing(true);
        reply.bulk_shared(Bytes::from_static(b"bc"));
        let mark = reply.len();
        reply.bulk_shared(Bytes::from_static(b"def"));
        reply.ok();
        assert_eq!(joined(&reply), b"$1\r\na\r\n$2\r\nbc\r\n$3\r\ndef\r\n+OK\r\n");
        assert_eq!(reply.total_len(), reply.len() + 5);
        reply.truncate(mark);
        assert_eq!((&joined(&reply)[..], reply.total_len()), (&b"$1\r\na\r\n$2\r\nbc\r\n"[..], 15));
    }
}
