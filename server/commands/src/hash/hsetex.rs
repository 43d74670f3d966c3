//! HSETEX: <https://redis.io/docs/latest/commands/hsetex/>

use super::field_deadlines::{Expiry, NOT_YET, Syntax, unknown, words};
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate};
use larder_keyspace::changes;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static HSETEX: CommandSpec = CommandSpec {
    name: "hsetex",
    id: 155,
    arity: Arity::AtLeast(6),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::UPDATE],
    family: Family::Hash,
    since: "8.0.0",
    usage: "key [NX | XX] [FNX | FXX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL] FIELDS numfields <field value> ...",
    summary: "Store fields of a hash and set their TTL.",
    complexity: "O(N), N fields given",
    differs: "NX and XX, which test the key, are from Valkey.",
    event: Event::Silent,
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

const SYNTAX: Syntax = Syntax { name: "hsetex", width: 2, keyword: ("KEEPTTL", Expiry::Keep) };

/// What must exist already (`true`), or must not (`false`).
#[derive(Default)]
struct Conditions {
    /// XX or NX.
    key: Option<bool>,
    /// FXX or FNX, for all given fields.
    fields: Option<bool>,
}

impl Conditions {
    fn add(&mut self, word: &[u8], level: FeatureLevel) -> Result<(), CommandError> {
        let upper = word.to_ascii_uppercase();
        let must_exist = upper.ends_with(b"XX");
        match upper.as_slice() {
            b"FNX" | b"FXX" if self.fields.is_some() => {
                return Err(CommandError::text("ERR Only one of FXX or FNX arguments can be specified"));
            }
            b"FNX" | b"FXX" => self.fields = Some(must_exist),
            b"NX" | b"XX" if level < FeatureLevel::LATER_OPTIONS => return Err(NOT_YET),
            b"NX" | b"XX" if self.key == Some(!must_exist) => return Err(CommandError::Syntax),
            b"NX" | b"XX" => self.key = Some(must_exist),
            _ => return Err(unknown(word)),
        }
        Ok(())
    }
}

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (now, level, database, key) = (context.now, context.level, context.keyspace.database(), &args[1]);
    let mut conditions = Conditions::default();
    let (expiry, pairs) = SYNTAX.parse(args, now, level, |word| conditions.add(word, level))?;
    let expiry = expiry.unwrap_or(Expiry::Remove);
    let fields = || words(args, &pairs).step_by(2);
    let create = if [conditions.key, conditions.fields].contains(&Some(true)) { OrCreate::No } else { OrCreate::Yes };
    let set = context.edit_hash(key, create, |hash| {
        let is_new = hash.read().is_empty();
        let all_are = |there: bool| fields().all(|field| hash.read().get(field).is_some() == there);
        if conditions.key == Some(is_new) || !conditions.fields.is_none_or(all_are) {
            return Ok(false);
        }
        let mut has_removed = false;
        for (field, value) in fields().zip(words(args, &pairs).skip(1).step_by(2)) {
            match expiry {
                Expiry::Remove => drop(hash.set(field, value)),
                Expiry::Keep => drop(hash.set_keeping(field, value)),
                Expiry::At(deadline) if deadline <= now => has_removed |= hash.remove(field),
                Expiry::At(deadline) => {
                    hash.set_keeping(field, value);
                    hash.set_deadline(field, Some(deadline));
                }
            }
        }
        let events: &[&str] = match expiry {
            Expiry::Remove | Expiry::Keep => &["new", "hset"],
            Expiry::At(deadline) if deadline > now => &["new", "hset", "hexpire"],
            Expiry::At(_) if level >= FeatureLevel::FIELD_EVENTS => &["new", "hset", "hdel", "del"],
            // Older replicas store these events in the stream of notifications.
            Expiry::At(_) if has_removed => &["hset", "hexpire"],
            Expiry::At(_) => &[],
        };
        // The deletion of a key that existed before is recorded with the change of the hash.
        for event in events.iter().filter(|event| is_new || !["new", "del"].contains(event)) {
            changes::note_fields(database, key, event, fields());
        }
        Ok(true)
    })?;
    reply.integer(i64::from(set == Some(true)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::FeatureLevel;
    use crate::testing::Bench;

    #[test]
    fn values_and_deadlines_together() {
        Bench::new().expect(&[
            ("HSETEX h EX 10 FIELDS 2 a 1 b 2", ":1|"),
            ("HTTL h FIELDS 2 a b", "*2|:10|:10|"),
            ("HSETEX h KEEPTTL FIELDS 1 a 3", ":1|"),
            ("HSETEX h FIELDS 1 b 4", ":1|"),
            ("HTTL h FIELDS 2 a b", "*2|:10|:-1|"),
            ("HSETEX h FNX FIELDS 2 c 1 a 9", ":0|"),
            ("HSETEX h FXX FIELDS 2 c 1 a 9", ":0|"),
            ("HSETEX h fxx px 5000 FIELDS 2 b 1 a 9", ":1|"),
            ("HMGET h a b c", "*3|$1|9|$1|1|$-1|"),
            ("HPTTL h FIELDS 2 a b", "*2|:5000|:5000|"),
            ("HSETEX h EXAT 1 FIELDS 2 a 1 b 1", ":1|"),
            ("EXISTS h", ":0|"),
            ("HSETEX x FXX FIELDS 1 a 1", ":0|"),
            ("HSETEX x PXAT 1 FIELDS 1 a 1", ":1|"),
            ("EXISTS x", ":0|"),
            ("HSETEX x FNX FIELDS 1 a 1", ":1|"),
        ]);
    }

    #[test]
    fn invalid_arguments_are_refused() {
        Bench::new().expect(&[
            (
                "HSETEX h EX 10 PX 10 FIELDS 1 a 1",
                "-ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified|",
            ),
            ("HSETEX h FNX FXX FIELDS 1 a 1", "-ERR Only one of FXX or FNX arguments can be specified|"),
            ("HSETEX h FOO FIELDS 1 a 1", "-ERR unknown argument: FOO|"),
            ("HSETEX h EX x FIELDS 1 a 1", "-ERR value is not an integer or out of range|"),
            ("HSETEX h EX -1 FIELDS 1 a 1", "-ERR invalid expire time, must be >= 0|"),
            ("HSETEX h FIELDS 0 a 1", "-ERR invalid number of fields|"),
            ("HSETEX h FIELDS 2 a 1", "-ERR wrong number of arguments|"),
            ("HSETEX h EX 10 FIELDS 1", "-ERR wrong number of arguments|"),
            ("HSETEX h KEEPTTL FNX 1 EX", "-ERR unknown argument: 1|"),
        ]);
    }

    #[test]
    fn conditions_on_the_key_and_options_behind_the_fields() {
        Bench::new().expect(&[
            ("HSETEX h XX FIELDS 1 a 1", ":0|"),
            ("HSETEX h NX FXX FIELDS 1 a 1", ":0|"),
            ("EXISTS h", ":0|"),
            ("HSETEX h NX NX FIELDS 1 a 1", ":1|"),
            ("HSETEX h NX FIELDS 1 b 1", ":0|"),
            ("HSETEX h FIELDS 1 EX 1 xx FNX EX 10", ":1|"),
            ("HGETEX h FIELDS 1 a EX 20", "*1|$1|1|"),
            ("HEXPIRE h 30 FIELDS 2 a EX LT LT", "*2|:0|:0|"),
            ("HTTL h FIELDS 3 a EX b", "*3|:20|:10|:-2|"),
            ("HSETEX h NX XX FIELDS 1 a 1", "-ERR syntax error|"),
            ("HSETEX h FIELDS 1 a 1 EX", "-ERR missing expire time|"),
            ("HSETEX h FIELDS 1 a 1 FIELDS 1 a 1", "-ERR FIELDS keyword specified multiple times|"),
        ]);
    }

    #[test]
    fn later_options_wait_for_the_end_of_an_upgrade() {
        let mut bench = Bench::at_level(FeatureLevel::SECOND);
        bench.expect(&[("HSETEX h FNX EX 10 FIELDS 1 a 1", ":1|"), ("HEXPIRE h 20 GT FIELDS 1 a", "*1|:1|")]);
        for line in [
            "HSETEX h XX FIELDS 1 a 2",
            "HSETEX h FIELDS 1 a 2 EX 5",
            "HGETEX h FIELDS 1 a PERSIST",
            "HEXPIRE h 5 FIELDS 1 a XX",
            "HEXPIRE h 5 XX XX FIELDS 1 a",
        ] {
            assert_eq!(bench.run(line), "-ERR these options are not available until the upgrade is finished|");
        }
        assert_eq!(bench.events("HSETEX h EXAT 1 FIELDS 1 b 1"), "");
        assert_eq!(bench.events("HSETEX h EXAT 1 FIELDS 1 a 1"), "hset h, hexpire h, del h");
    }
}
