//! Frames that released versions sent over their peer links, for the tests of the services.

use bytes::{Buf, Bytes};

/// A frame between nodes.
pub struct Frame {
    /// Whether it expects a reply. Otherwise it is one, or expects none.
    pub is_request: bool,
    pub service: u8,
    pub body: Bytes,
}

/// Each released version, and what it sent.
const RECORDINGS: [(&str, &[u8]); 5] = [
    ("0.1.0", include_bytes!("../../tests/released/0.1.0/frames.bin")),
    ("0.2.0", include_bytes!("../../tests/released/0.2.0/frames.bin")),
    ("0.3.0", include_bytes!("../../tests/released/0.3.0/frames.bin")),
    ("0.4.0", include_bytes!("../../tests/released/0.4.0/frames.bin")),
    ("0.5.0", include_bytes!("../../tests/released/0.5.0/frames.bin")),
];

/// The frames of all released versions.
pub fn frames() -> Vec<Frame> {
    RECORDINGS.into_iter().flat_map(|(_, wire)| parse(wire)).collect()
}

/// The requests that one version sent to a service.
pub fn requests(version: &str, service: u8) -> Vec<Frame> {
    let frames = RECORDINGS.into_iter().filter(|(name, _)| *name == version).flat_map(|(_, wire)| parse(wire));
    frames.filter(|frame| frame.is_request && frame.service == service).collect()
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
