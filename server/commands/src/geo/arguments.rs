//! Parses and writes coordinates, units and distances.

use super::hash::{Coordinates, LATITUDES, LONGITUDES};
use crate::sorted_set::score;
use larder_engine::CommandError;
use larder_protocol::ReplyBuffer;

/// Parses a longitude and a latitude.
///
/// # Errors
/// If one is no number, or lies outside of [`LONGITUDES`] or [`LATITUDES`].
pub(super) fn place(longitude: &[u8], latitude: &[u8]) -> Result<Coordinates, CommandError> {
    let (longitude, latitude) = (score::score(longitude)?, score::score(latitude)?);
    if !(LONGITUDES.min..=LONGITUDES.max).contains(&longitude) || !(LATITUDES.min..=LATITUDES.max).contains(&latitude) {
        let text = format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}");
        return Err(CommandError::Other(text.into()));
    }
    Ok(Coordinates { longitude, latitude })
}

/// The length of a unit in metres.
///
/// # Errors
/// If the unit is unknown.
pub(super) fn unit(name: &[u8]) -> Result<f64, CommandError> {
    const UNITS: [(&[u8], f64); 4] = [(b"m", 1.0), (b"km", 1000.0), (b"ft", 0.3048), (b"mi", 1609.34)];
    const UNKNOWN: CommandError = CommandError::text("ERR unsupported unit provided. please use M, KM, FT, MI");
    UNITS.iter().find(|(unit, _)| unit.eq_ignore_ascii_case(name)).map(|(_, metres)| *metres).ok_or(UNKNOWN)
}

/// Parses a number, or fails with the text `error`.
pub(super) fn number(text: &[u8], error: &'static str) -> Result<f64, CommandError> {
    score::parse(text).ok_or(CommandError::text(error))
}

/// Writes a distance with four decimals. It is a bulk string, even in RESP3.
pub(super) fn write_distance(distance: f64, reply: &mut ReplyBuffer) {
    let scaled = (distance * 10_000.0).round_ties_even();
    if scaled.abs() < 9e18 {
        let (whole, rest) = (scaled.abs() as u64 / 10_000, scaled.abs() as u64 % 10_000);
        let sign = if scaled < 0.0 { "-" } else { "" };
        reply.bulk(format!("{sign}{whole}.{rest:04}").as_bytes());
    } else {
        reply.bulk(format!("{distance:.4}").as_bytes());
    }
}

pub(super) fn write_place(place: Coordinates, reply: &mut ReplyBuffer) {
    reply.array_header(2);
    reply.double(place.longitude);
    reply.double(place.latitude);
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_protocol::ProtocolVersion;

    #[test]
    fn distances_have_four_digits() {
        for (distance, text) in
            [(0.0, "0.0000"), (1.0, "1.0000"), (166_274.151_56, "166274.1516"), (0.000_04, "0.0000")]
        {
            let mut reply = ReplyBuffer::new(ProtocolVersion::Resp3);
            write_distance(distance, &mut reply);
            assert_eq!(reply.as_slice(), format!("${}\r\n{text}\r\n", text.len()).as_bytes());
        }
    }

    #[test]
    fn units_are_four() {
        assert_eq!(unit(b"KM"), Ok(1000.0));
        assert!(unit(b"yd").is_err() && unit(b"").is_err());
    }
}
