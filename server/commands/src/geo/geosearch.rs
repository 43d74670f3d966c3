//! GEOSEARCH and GEOSEARCHSTORE: <https://redis.io/docs/latest/commands/geosearch/>

use super::query::Query;
use super::search;
use larder_base::feature_level::FeatureLevel;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, Work};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static GEOSEARCH: CommandSpec = CommandSpec {
    name: "geosearch",
    id: 456,
    arity: Arity::AtLeast(7),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::Geo,
    since: "6.2.0",
    usage: "key [FROMMEMBER member | FROMLONLAT longitude latitude] <BYRADIUS radius <M | KM | FT | MI> | BYBOX width height <M | KM | FT | MI> | BYPOLYGON num-vertices <longitude latitude> ...> [ASC | DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]",
    summary: "Find the members within a circle, a box or a polygon.",
    differs: "BYPOLYGON is from Valkey. It takes no centre, and gives distances in metres from the mean of the vertices. Edges do not cross the 180th meridian.",
    complexity: "O(N + log M), N members nearby, M stored",
    work: Work::Part,
    handler: Handler::Read(read),
    ..CommandSpec::BASE
};

pub static GEOSEARCHSTORE: CommandSpec = CommandSpec {
    name: "geosearchstore",
    id: 457,
    arity: Arity::AtLeast(8),
    flags: Flags::WRITE.union(Flags::DENYOOM),
    keys: KeySpec::Range { first: 1, last: 2, step: 1 },
    access: &[KeyAccess::OVERWRITE, KeyAccess::READ],
    family: Family::Geo,
    since: "6.2.0",
    usage: "destination source [FROMMEMBER member | FROMLONLAT longitude latitude] <BYRADIUS radius <M | KM | FT | MI> | BYBOX width height <M | KM | FT | MI> | BYPOLYGON num-vertices <longitude latitude> ...> [ASC | DESC] [COUNT count [ANY]] [STOREDIST]",
    summary: "Find the members within a circle, a box or a polygon, and store them.",
    complexity: "O(N + log M), N members nearby, M stored",
    differs: "STOREDIST stores the same digits on every machine; in Redis the last one depends on the C library.",
    work: Work::Part,
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

fn read(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let set = context.read_sorted_set(&args[1])?;
    let query = Query::search(set, args, None, args.from(2), true)?;
    let found = set.map(|set| search::find(set, &query)).unwrap_or_default();
    search::show(&found, &query, reply);
    Ok(())
}

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let takes_polygon = context.level >= FeatureLevel::LATER_OPTIONS;
    let set = context.read_sorted_set(&args[2])?;
    let query = Query::search(set, args, Some(&args[1]), args.from(3), takes_polygon)?;
    let found = set.map(|set| search::find(set, &query)).unwrap_or_default();
    search::store(context, &args[1], &found, &query, reply);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::FeatureLevel;
    use crate::testing::Bench;

    #[test]
    fn areas_are_searched() {
        Bench::new().expect(&[
            ("GEOADD g 13.361389 38.115556 Palermo 15.087269 37.502669 Catania 12.758489 38.788135 edge1", ":3|"),
            ("GEOSEARCH g FROMLONLAT 15 37 BYRADIUS 200 km ASC", "*2|$7|Catania|$7|Palermo|"),
            ("GEOSEARCH g FROMLONLAT 15 37 BYBOX 400 400 km ASC WITHDIST COUNT 1", "*1|*2|$7|Catania|$7|56.4413|"),
            ("GEOSEARCH g FROMMEMBER Palermo BYRADIUS 1 m WITHHASH", "*1|*2|$7|Palermo|:3479099956230698|"),
            ("GEOSEARCH x FROMMEMBER Palermo BYRADIUS 1 m", "*0|"),
            ("GEOSEARCH g FROMMEMBER none BYRADIUS 1 m", "-ERR could not decode requested zset member|"),
            (
                "geoSEARCH g BYRADIUS 1 m ASC ASC ASC",
                "-ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for geoSEARCH|",
            ),
            ("GEOSEARCH g FROMMEMBER a BYRADIUS 1 m STOREDIST", "-ERR could not decode requested zset member|"),
        ]);
    }

    #[test]
    fn results_are_stored() {
        Bench::new().expect(&[
            ("GEOADD g 13.361389 38.115556 Palermo 15.087269 37.502669 Catania", ":2|"),
            ("GEOSEARCHSTORE d g FROMLONLAT 15 37 BYRADIUS 100 km", ":1|"),
            ("ZRANGE d 0 -1 WITHSCORES", "*2|$7|Catania|$16|3479447370796909|"),
            ("GEOSEARCHSTORE d g FROMMEMBER Palermo BYRADIUS 100 km STOREDIST", ":1|"),
            ("ZRANGE d 0 -1 WITHSCORES", "*2|$7|Palermo|$1|0|"),
            ("GEOSEARCHSTORE d x FROMMEMBER Palermo BYRADIUS 100 km", ":0|"),
            ("EXISTS d", ":0|"),
            (
                "GEOSEARCHSTORE d g FROMMEMBER Palermo BYRADIUS 100 km WITHDIST",
                "-ERR GEOSEARCHSTORE is not compatible with WITHDIST, WITHHASH and WITHCOORD options|",
            ),
        ]);
    }

    #[test]
    fn polygons_are_searched() {
        let store = "GEOSEARCHSTORE d g BYPOLYGON 3 0 0 4 0 3 4";
        Bench::new().expect(&[
            ("GEOADD g 1 1 a 2 2 b 5 5 c", ":3|"),
            ("GEOSEARCH g BYPOLYGON 3 0 0 4 0 3 4 WITHDIST ASC", "*2|*2|$1|b|$10|82841.1454|*2|$1|a|$11|152801.0033|"),
            ("GEOSEARCH g BYPOLYGON 5 0 0 6 0 6 6 4 6 3 1", "*1|$1|c|"),
            ("GEOSEARCH g BYPOLYGON 4 -180 0 180 0 180 1.5 -180 1.5", "*1|$1|a|"),
            (store, ":2|"),
            ("GEOSEARCH g BYPOLYGON 4 0 0 4 0 3 4", "-ERR GEOSEARCH BYPOLYGON must have at least 3 vertices|"),
            ("GEOSEARCH g BYPOLYGON x 0 0 4 0 3 4", "-ERR invalid number of vertices|"),
            ("GEOSEARCH g FROMMEMBER a BYPOLYGON 3 0 0 4 0 3 4", "-ERR syntax error|"),
            ("GEOSEARCH g BYPOLYGON 3 0 0 4 0 3 4 BYRADIUS 1 m", "-ERR syntax error|"),
        ]);
        Bench::at_level(FeatureLevel::SECOND).expect(&[(store, "-ERR syntax error|")]);
    }
}
