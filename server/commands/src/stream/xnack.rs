//! XNACK: <https://redis.io/docs/latest/commands/xnack/>

use super::ids;
use super::shapes::no_key_or_group;
use larder_base::feature_level::FeatureLevel;
use larder_base::text::until_nul;
use larder_engine::exec::events::Event;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate, Work};
use larder_keyspace::collections::stream::{Group, StreamId, StreamRef};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static XNACK: CommandSpec = CommandSpec {
    name: "xnack",
    id: 407,
    level: FeatureLevel::LATER_COMMANDS,
    arity: Arity::AtLeast(7),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::UPDATE],
    family: Family::Stream,
    since: "8.8.0",
    usage: "key group <SILENT | FAIL | FATAL> IDS numids id ... [RETRYCOUNT count] [FORCE]",
    summary: "Release pending entries, so that any consumer of the group may claim them at once.",
    differs: "As in Redis 8.8, but WATCH notices it. DUMP and exports give these entries to a consumer without a name.",
    complexity: "O(N log M), N ids given, M pending",
    work: Work::Pending,
    event: Event::Silent,
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

/// Position of the number of ids.
const COUNT: usize = 5;

/// The effect on the delivery count.
#[derive(Clone, Copy)]
enum Mode {
    /// The last delivery does not count: the consumer did nothing with the entry.
    Silent,
    /// The last delivery counts.
    Fail,
    /// No consumer can process the entry, so the count is set to its maximum.
    Fatal,
}

struct Release {
    mode: Mode,
    ids: Vec<StreamId>,
    deliveries: Option<u64>,
    /// Whether entries that are not pending become so.
    force: bool,
}

impl Release {
    fn parse(args: Args<'_>) -> Result<Self, CommandError> {
        let unknown =
            |word: &[u8]| CommandError::repeating(&[b"ERR Unrecognized XNACK option '", until_nul(word), b"'"]);
        let mode = match &args[3].to_ascii_uppercase()[..] {
            b"SILENT" => Mode::Silent,
            b"FAIL" => Mode::Fail,
            b"FATAL" => Mode::Fatal,
            _ => return Err(CommandError::text("ERR mode must be SILENT, FAIL, or FATAL")),
        };
        if !args[4].eq_ignore_ascii_case(b"IDS") {
            return Err(unknown(&args[4]));
        }
        let count = number::parse_i64(&args[COUNT]).and_then(|count| usize::try_from(count).ok());
        let count = count.filter(|count| *count > 0);
        let count = count.ok_or(CommandError::text("ERR numids must be a positive integer"))?;
        let end = COUNT.saturating_add(1).saturating_add(count);
        if end > args.len() {
            return Err(CommandError::text("ERR number of IDs doesn't match numids"));
        }
        let mut release = Self { mode, ids: Vec::new(), deliveries: None, force: false };
        let mut words = args.from(end).iter();
        while let Some(word) = words.next() {
            if word.eq_ignore_ascii_case(b"FORCE") {
                release.force = true;
            } else if word.eq_ignore_ascii_case(b"RETRYCOUNT")
                && let Some(count) = words.next()
            {
                let count = u64::try_from(number::integer(count)?);
                release.deliveries =
                    Some(count.map_err(|_| CommandError::text("ERR Invalid RETRYCOUNT value, must be >= 0"))?);
            } else {
                return Err(unknown(word));
            }
        }
        release.ids = args.between(COUNT + 1, end).iter().map(|id| ids::strict(id, 0)).collect::<Result<_, _>>()?;
        Ok(release)
    }

    /// Releases the entries, and returns how many these were.
    fn execute(&self, group: &mut Group, stream: StreamRef<'_>) -> usize {
        let release = |id: &&StreamId| {
            let before = match group.pending(**id) {
                Some(pending) => pending.deliveries,
                None if self.force && stream.entry(**id).is_some() => 0,
                None => return false,
            };
            let deliveries = match self.mode {
                Mode::Silent => before.saturating_sub(1),
                Mode::Fail => before,
                Mode::Fatal => u64::MAX,
            };
            group.release(**id, self.deliveries.unwrap_or(deliveries));
            true
        };
        self.ids.iter().filter(release).count()
    }
}

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (key, group) = (&args[1], &args[2]);
    if context.peek_stream(key)?.is_none_or(|stream| stream.group(group).is_none()) {
        return Err(no_key_or_group(key, group, ""));
    }
    let release = Release::parse(args)?;
    let released = context.edit_stream(key, OrCreate::No, |stream| {
        let released = stream.edit_group(group, |group, stream| release.execute(group, stream)).unwrap_or(0);
        if released > 0 {
            stream.wake_consumers();
        }
        Ok(released)
    })?;
    reply.integer(released.unwrap_or(0) as i64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::stream::xgroup::CREATE;
    use crate::testing::Bench;

    /// A stream of three entries, all pending for `a`.
    fn delivered() -> Bench {
        let mut bench = Bench::new();
        (1..=3).for_each(|n| drop(bench.run(&format!("XADD s {n} f v"))));
        bench.call(&CREATE, "XGROUP CREATE s g 0");
        bench.run("XREADGROUP GROUP g a STREAMS s >");
        bench
    }

    #[test]
    fn released_entries_have_no_owner() {
        delivered().expect(&[
            ("XNACK s g SILENT IDS 1 1", ":1|"),
            ("XNACK s g FAIL IDS 2 2 9", ":1|"),
            ("XNACK s g FATAL IDS 1 3", ":1|"),
            (
                "XPENDING s g IDLE 50 - + 9",
                "*3|*4|$3|1-0|$0||:-1|:0|*4|$3|2-0|$0||:-1|:1|*4|$3|3-0|$0||:-1|:9223372036854775807|",
            ),
            ("XPENDING s g", "*4|:3|$3|1-0|$3|3-0|*0|"),
            ("XCLAIM s g b 1000 3", "*1|*2|$3|3-0|*2|$1|f|$1|v|"),
            ("XPENDING s g - + 9 b", "*1|*4|$3|3-0|$1|b|:0|:9223372036854775807|"),
            ("XNACK s g FAIL IDS 1 3 RETRYCOUNT 7", ":1|"),
            ("XACK s g 1 2", ":2|"),
            ("XPENDING s g - + 9", "*1|*4|$3|3-0|$0||:-1|:7|"),
            ("XADD s 4 f v", "$3|4-0|"),
            ("XNACK s g FAIL IDS 2 4 5", ":0|"),
            ("XNACK s g FAIL IDS 2 4 5 FORCE", ":1|"),
            ("XPENDING s g (3 + 9", "*1|*4|$3|4-0|$0||:-1|:0|"),
        ]);
    }

    #[test]
    fn entries_are_claimed_in_release_order() {
        delivered().expect(&[
            ("XNACK s g FAIL IDS 2 3 2", ":2|"),
            (
                "XREADGROUP GROUP g b COUNT 2 CLAIM 1 STREAMS s >",
                "*1|*2|$1|s|*2|*4|$3|3-0|*2|$1|f|$1|v|:1700000000000|:1|*4|$3|2-0|*2|$1|f|$1|v|:1700000000000|:1|",
            ),
        ]);
    }

    #[test]
    fn replicas_have_the_same_order() {
        delivered().expect(&[
            ("XNACK s g FAIL IDS 2 3 1", ":2|"),
            ("COPY s t", ":1|"),
            ("XPENDING t g - + 9", "*3|*4|$3|1-0|$0||:-1|:1|*4|$3|2-0|$1|a|:0|:1|*4|$3|3-0|$0||:-1|:1|"),
            (
                "XREADGROUP GROUP g b COUNT 1 CLAIM 1 STREAMS t >",
                "*1|*2|$1|t|*1|*4|$3|3-0|*2|$1|f|$1|v|:1700000000000|:1|",
            ),
        ]);
    }

    #[test]
    fn errors_are_those_of_redis() {
        delivered().expect(&[
            ("XNACK s x FAIL IDS 1 1", "-NOGROUP No such key 's' or consumer group 'x'|"),
            ("XNACK s g FOO IDS 0 x", "-ERR mode must be SILENT, FAIL, or FATAL|"),
            ("XNACK s g FAIL IDZ 1 1", "-ERR Unrecognized XNACK option 'IDZ'|"),
            ("XNACK s g FAIL IDS 0 1", "-ERR numids must be a positive integer|"),
            ("XNACK s g FAIL IDS 2 1", "-ERR number of IDs doesn't match numids|"),
            ("XNACK s g FAIL IDS 1 x FOO", "-ERR Unrecognized XNACK option 'FOO'|"),
            ("XNACK s g FAIL IDS 1 x", "-ERR Invalid stream ID specified as stream command argument|"),
            ("XNACK s g FAIL IDS 1 1 2", "-ERR Unrecognized XNACK option '2'|"),
            ("XNACK s g FAIL IDS 1 1 RETRYCOUNT", "-ERR Unrecognized XNACK option 'RETRYCOUNT'|"),
            ("XNACK s g FAIL IDS 1 1 RETRYCOUNT -1", "-ERR Invalid RETRYCOUNT value, must be >= 0|"),
            ("XNACK s g FAIL IDS 1 1 RETRYCOUNT x", "-ERR value is not an integer or out of range|"),
        ]);
    }
}
