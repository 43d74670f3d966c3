//! Frames between nodes: `length: u32` of what follows, `type: u8`, `service: u8`, `id: u64`, body; little endian.

use bytes::{Buf, Bytes, BytesMut};

/// Bytes of a frame before its body, the length included.
const HEADER_BYTES: usize = 14;
/// Longest body of a part of a longer message.
pub(super) const PART_BYTES_MAX: usize = 256 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameType {
    /// Expects a reply with the same id.
    Request = 1,
    /// The reply to a request.
    Response = 2,
    /// Expects no reply.
    OneWay = 3,
    /// A request whose reply may be delayed, to be sent together with others.
    BatchedRequest = 4,
    /// A part of a message that is too long for one frame.
    Part = 5,
}

impl FrameType {
    pub(super) fn from_wire(byte: u8) -> Option<Self> {
        let all = [Self::Request, Self::Response, Self::OneWay, Self::BatchedRequest, Self::Part];
        all.into_iter().find(|kind| *kind as u8 == byte)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Frame {
    pub kind: FrameType,
    pub service: u8,
    pub id: u64,
    pub body: Bytes,
}

/// The body of a message, which encodes itself straight into the send buffer.
pub trait Body {
    /// About how long it is.
    fn size_hint(&self) -> usize;

    fn write(&self, out: &mut BytesMut);

    fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.size_hint());
        self.write(&mut out);
        out.freeze()
    }
}

impl Body for Bytes {
    fn size_hint(&self) -> usize {
        self.len()
    }

    fn write(&self, out: &mut BytesMut) {
        out.extend_from_slice(self);
    }

    fn to_bytes(&self) -> Bytes {
        self.clone()
    }
}

/// A frame that breaks the format: the connection is closed.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("malformed peer frame")]
pub(super) struct MalformedFrame;

/// Appends a frame. The error is a body that has turned out too long for one.
pub(super) fn write(out: &mut BytesMut, kind: FrameType, service: u8, id: u64, body: &dyn Body) -> Result<(), Bytes> {
    let start = out.len();
    write_header(out, kind, service, id, 0);
    body.write(out);
    let length = out.len() - start - 4;
    if length > HEADER_BYTES - 4 + PART_BYTES_MAX {
        let body = Bytes::copy_from_slice(&out[start + HEADER_BYTES..]);
        out.truncate(start);
        return Err(body);
    }
    out[start..start + 4].copy_from_slice(&(length as u32).to_le_bytes());
    Ok(())
}

/// Appends the header of a frame whose body of `length` bytes follows.
#[inline]
pub(super) fn write_header(out: &mut BytesMut, kind: FrameType, service: u8, id: u64, length: usize) {
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&((HEADER_BYTES - 4 + length) as u32).to_le_bytes());
    (header[4], header[5]) = (kind as u8, service);
    header[6..].copy_from_slice(&id.to_le_bytes());
    out.extend_from_slice(&header);
}

/// Takes the next whole frame off the front of `buffer`; where there is none yet, makes room for the rest of it.
pub(super) fn read(buffer: &mut BytesMut) -> Result<Option<Frame>, MalformedFrame> {
    let Some(length) = buffer.get(..4) else { return Ok(None) };
    let length = u32::from_le_bytes([length[0], length[1], length[2], length[3]]) as usize;
    if !(HEADER_BYTES - 4..=HEADER_BYTES - 4 + PART_BYTES_MAX).contains(&length) {
        return Err(MalformedFrame);
    }
    if buffer.len() < 4 + length {
        buffer.reserve(4 + length - buffer.len());
        return Ok(None);
    }
    let (kind, service) = (FrameType::from_wire(buffer[4]).ok_or(MalformedFrame)?, buffer[5]);
    let id = (&buffer[6..HEADER_BYTES]).get_u64_le();
    // A frame that shares the buffer keeps all of it allocated, and a frame with log entries is long-lived. So a frame
    // is copied unless it makes up at least half of the buffer, or is a part, whose body is copied into the whole
    // message at once.
    let body = if kind != FrameType::Part && (4 + length) * 2 < buffer.capacity() {
        let body = Bytes::copy_from_slice(&buffer[HEADER_BYTES..4 + length]);
        buffer.advance(4 + length);
        body
    } else {
        buffer.advance(HEADER_BYTES);
        buffer.split_to(4 + length - HEADER_BYTES).freeze()
    };
    Ok(Some(Frame { kind, service, id, body }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BufMut;

    fn write(out: &mut BytesMut, kind: FrameType, service: u8, id: u64, body: &'static [u8]) {
        super::write(out, kind, service, id, &Bytes::from_static(body)).unwrap();
    }

    #[test]
    fn a_body_that_is_too_long_for_a_frame_is_handed_back() {
        let (mut wire, long) = (BytesMut::from(&b"before"[..]), Bytes::from(vec![7; PART_BYTES_MAX + 1]));
        assert_eq!(super::write(&mut wire, FrameType::Request, 1, 1, &long), Err(long));
        assert_eq!(&wire[..], b"before");
    }

    #[test]
    fn a_small_frame_does_not_keep_a_large_buffer() {
        let mut buffer = BytesMut::with_capacity(1 << 20);
        let place = buffer.as_ptr();
        write(&mut buffer, FrameType::Request, 1, 1, b"small");
        let kept = read(&mut buffer).unwrap().unwrap();
        assert!(buffer.is_empty());
        // The whole buffer can be reused, since no frame references it.
        assert!(buffer.try_reclaim(1 << 20));
        assert_eq!((buffer.as_ptr(), &kept.body[..]), (place, &b"small"[..]));
    }

    #[test]
    fn frames_round_trip_at_any_split() {
        let mut wire = BytesMut::new();
        write(&mut wire, FrameType::Request, 3, 7, b"hello");
        write(&mut wire, FrameType::OneWay, 4, 0, b"");
        write(&mut wire, FrameType::BatchedRequest, 5, 1, b"x");
        for cut in 0..wire.len() {
            let mut buffer = BytesMut::new();
            let mut frames = Vec::new();
            for part in [&wire[..cut], &wire[cut..]] {
                buffer.put_slice(part);
                while let Some(frame) = read(&mut buffer).unwrap() {
                    frames.push(frame);
                }
            }
            assert_eq!(frames.len(), 3);
            assert_eq!((frames[0].id, &frames[0].body[..]), (7, &b"hello"[..]));
            assert_eq!(frames[1].kind, FrameType::OneWay);
            assert_eq!(frames[2].kind, FrameType::BatchedRequest);
        }
    }

    #[test]
    fn lengths_out_of_bounds_are_refused_before_memory_is_taken() {
        for length in [0u32, 9, u32::MAX] {
            let mut buffer = BytesMut::from(&length.to_le_bytes()[..]);
            assert_eq!(read(&mut buffer), Err(MalformedFrame));
            assert!(buffer.capacity() < 1024);
        }
    }
}
