//! Frames that released versions sent over their peer links, for the tests of the services.

use bytes::{Buf, Bytes};

/// A frame between nodes.
pub struct Frame {
    /// Whether it expects a reply. Otherwise it is one, or expects none.
    pub is_request: bool,
    pub service: u8,
    pub body: Bytes,
}

/// The frames of all released versions.
pub fn frames() -> Vec<Frame> {
    let older = [
        &include_bytes!("../../tests/released/0.1.0/frames.bin")[..],
        include_bytes!("../../tests/released/0.2.0/frames.bin"),
    ];
    older.into_iter().flat_map(parse).chain(frames_of_last_release()).collect()
}

/// The frames of the version that may run beside this one.
pub fn frames_of_last_release() -> Vec<Frame> {
    parse(include_bytes!("../../tests/released/0.3.0/frames.bin"))
}

fn parse(wire: &'static [u8]) -> Vec<Frame> {
    let mut wire = Bytes::from_static(wire);
    let mut frames = Vec::new();
    while wire.has_remaining() {
        let mut frame = {
            let length = wire.get_u32_le() as usize;
            wire.split_to(length)
        };
        let (kind, service) = (frame.get_u8(), frame.get_u8());
        frame.advance(8);
        frames.push(Frame { is_request: kind == 1 || kind == 4, service, body: frame });
    }
    frames
}
