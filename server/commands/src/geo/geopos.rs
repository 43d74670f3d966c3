//! GEOPOS and GEOHASH: <https://redis.io/docs/latest/commands/geopos/>

use super::arguments::write_place;
use super::hash::{ALL_LATITUDES, Cell, Coordinates, STEPS_MAX, place_of};
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static GEOHASH: CommandSpec = CommandSpec {
    name: "geohash",
    id: 450,
    arity: Arity::AtLeast(2),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::Geo,
    since: "3.2.0",
    usage: "key [member ...]",
    summary: "Get the geohashes of members.",
    complexity: "O(N), N members given",
    handler: Handler::Read(geohash),
    ..CommandSpec::BASE
};

pub static GEOPOS: CommandSpec = CommandSpec {
    name: "geopos",
    id: 451,
    arity: Arity::AtLeast(2),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::Geo,
    since: "3.2.0",
    usage: "key [member ...]",
    summary: "Get the longitudes and latitudes of members.",
    complexity: "O(N), N members given",
    handler: Handler::Read(geopos),
    ..CommandSpec::BASE
};

fn geohash(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let set = context.read_sorted_set(&args[1])?;
    reply.array_header(args.len() - 2);
    for member in args.iter().skip(2) {
        match set.and_then(|set| set.score(member)) {
            Some(score) => reply.bulk(&text(place_of(score))),
            None => reply.null(),
        }
    }
    Ok(())
}

/// The standard geohash, which covers all latitudes, in base 32. The 52 bits suffice for ten of the eleven characters;
/// the last one is always 0.
fn text(place: Coordinates) -> [u8; 11] {
    const ALPHABET: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
    let bits = Cell::within(ALL_LATITUDES, place, STEPS_MAX).bits();
    let mut text = [ALPHABET[0]; 11];
    for (at, character) in text.iter_mut().take(10).enumerate() {
        *character = ALPHABET[(bits >> (47 - 5 * at) & 31) as usize];
    }
    text
}

fn geopos(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let set = context.read_sorted_set(&args[1])?;
    reply.array_header(args.len() - 2);
    for member in args.iter().skip(2) {
        match set.and_then(|set| set.score(member)) {
            Some(score) => write_place(place_of(score), reply),
            None => reply.null_array(),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;
    use larder_protocol::ProtocolVersion;

    #[test]
    fn members_have_places_and_names() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("GEOADD g 13.361389 38.115556 Palermo", ":1|"),
            ("GEOHASH g Palermo x", "*2|$11|sqc8b49rny0|$-1|"),
            ("GEOHASH x Palermo", "*1|$-1|"),
            ("GEOHASH g", "*0|"),
            ("GEOPOS g Palermo x", "*2|*2|$18|13.361389338970184|$16|38.1155563954963|*-1|"),
            ("GEOPOS x a", "*1|*-1|"),
        ]);
        bench.version = ProtocolVersion::Resp3;
        bench.expect(&[("GEOPOS g Palermo x", "*2|*2|,13.361389338970184|,38.1155563954963|_|")]);
    }
}
