//! BITOP: <https://redis.io/docs/latest/commands/bitop/>

use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, Work};
use larder_keyspace::Deadline;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static BITOP: CommandSpec = CommandSpec {
    name: "bitop",
    id: 44,
    arity: Arity::AtLeast(4),
    flags: Flags::WRITE.union(Flags::DENYOOM),
    keys: KeySpec::from(2, 1),
    access: &[KeyAccess::OVERWRITE, KeyAccess::READ],
    family: Family::Bitmap,
    since: "2.6.0",
    usage: "<AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE> destkey key ...",
    summary: "Combine strings bit by bit and store the result.",
    complexity: "O(N), N bytes",
    differs: "DIFF, DIFF1, ANDOR and ONE as in Redis 8.2.",
    work: Work::Elements(50),
    event: Event::Named("set"),
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    And,
    Or,
    Xor,
    Not,
    /// The bits set in the first string, but in none of the others.
    Diff,
    /// The bits set in any of the others, but not in the first string.
    Diff1,
    /// The bits set in the first string and in any of the others.
    AndOr,
    /// The bits set in exactly one string.
    One,
}

impl Operation {
    fn parse(word: &[u8], level: FeatureLevel) -> Result<Self, CommandError> {
        let named: [(&[u8], Self); 8] = [
            (b"AND", Self::And),
            (b"OR", Self::Or),
            (b"XOR", Self::Xor),
            (b"NOT", Self::Not),
            (b"DIFF", Self::Diff),
            (b"DIFF1", Self::Diff1),
            (b"ANDOR", Self::AndOr),
            (b"ONE", Self::One),
        ];
        let known = if level < FeatureLevel::LATER_COMMANDS { &named[..4] } else { &named[..] };
        let found = known.iter().find(|(name, _)| word.eq_ignore_ascii_case(name));
        found.map(|(_, operation)| *operation).ok_or(CommandError::Syntax)
    }

    /// Checks that the operation accepts this number of source keys.
    fn check(self, sources: usize) -> Result<(), CommandError> {
        let refused = match self {
            Self::Not if sources != 1 => "ERR BITOP NOT must be called with a single source key.",
            Self::Diff if sources < 2 => "ERR BITOP DIFF must be called with at least two source keys.",
            Self::Diff1 if sources < 2 => "ERR BITOP DIFF1 must be called with at least two source keys.",
            Self::AndOr if sources < 2 => "ERR BITOP ANDOR must be called with at least two source keys.",
            _ => return Ok(()),
        };
        Err(CommandError::text(refused))
    }
}

/// The bitwise operation applied to two strings at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    And,
    Or,
    Xor,
    AndNot,
}

/// Combines `result` with `source`, in place. The shorter of both counts as padded with zeros.
fn combine(step: Step, result: &mut Vec<u8>, source: &[u8]) {
    if source.len() > result.len() {
        result.resize(source.len(), 0);
    }
    let (common, rest) = result.split_at_mut(source.len());
    // Plain loops over two slices of equal length, which the compiler vectorizes.
    match step {
        Step::And => {
            common.iter_mut().zip(source).for_each(|(byte, other)| *byte &= other);
            rest.fill(0);
        }
        Step::Or => common.iter_mut().zip(source).for_each(|(byte, other)| *byte |= other),
        Step::Xor => common.iter_mut().zip(source).for_each(|(byte, other)| *byte ^= other),
        Step::AndNot => common.iter_mut().zip(source).for_each(|(byte, other)| *byte &= !other),
    }
}

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (operation, destination, sources) = (Operation::parse(&args[1], context.level)?, &args[2], args.from(3));
    operation.check(sources.len())?;
    // `aside` is applied at the end. It holds the first string, or the bits set in more than one.
    let (mut result, mut aside) = (Vec::new(), Vec::new());
    for (at, key) in sources.iter().enumerate() {
        let source = context.read_string(key)?.unwrap_or_default();
        match operation {
            Operation::Diff1 | Operation::AndOr if at == 0 => aside.extend_from_slice(source),
            Operation::One => {
                let mut again = source.to_vec();
                combine(Step::And, &mut again, &result);
                combine(Step::Or, &mut aside, &again);
                combine(Step::Or, &mut result, source);
            }
            Operation::Not => result.extend(source.iter().map(|byte| !byte)),
            _ if at == 0 => result.extend_from_slice(source),
            Operation::And => combine(Step::And, &mut result, source),
            Operation::Xor => combine(Step::Xor, &mut result, source),
            Operation::Diff => combine(Step::AndNot, &mut result, source),
            Operation::Or | Operation::Diff1 | Operation::AndOr => combine(Step::Or, &mut result, source),
        }
    }
    match operation {
        Operation::Diff1 | Operation::One => combine(Step::AndNot, &mut result, &aside),
        Operation::AndOr => combine(Step::And, &mut result, &aside),
        _ => {}
    }
    if result.is_empty() {
        context.keyspace.remove(destination);
    } else {
        context.store_string(destination, &result, Deadline::Clear);
    }
    reply.integer(result.len() as i64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn strings_of_any_length_are_combined() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("SET a abcd", "+OK|"),
            ("SET b aB", "+OK|"),
            ("SET d old PX 9", "+OK|"),
            ("BITOP AND d a b", ":4|"),
            ("GET d", "$4|aB\0\0|"),
            ("PTTL d", ":-1|"),
            ("BITOP or d a b x", ":4|"),
            ("GET d", "$4|abcd|"),
            ("BITOP XOR d b a", ":4|"),
            ("GET d", "$4|\0 cd|"),
            ("BITOP AND d a x b", ":4|"),
            ("GET d", "$4|\0\0\0\0|"),
            ("BITOP NOT d a b", "-ERR BITOP NOT must be called with a single source key.|"),
            ("BITOP NAND d a", "-ERR syntax error|"),
            ("BITOP NOT d x", ":0|"),
            ("EXISTS d", ":0|"),
            ("BITOP NOT d a", ":4|"),
            ("BITOP NOT d d", ":4|"),
            ("GET d", "$4|abcd|"),
        ]);
    }

    /// The results are those of Redis 8.8.
    #[test]
    fn diff_diff1_andor_and_one_match_redis() {
        Bench::new().expect(&[
            ("SET a 12", "+OK|"),
            ("SET b a", "+OK|"),
            ("SET c fff", "+OK|"),
            ("BITOP DIFF d a b c", ":3|"),
            ("GET d", "$3|\x10\x10\0|"),
            ("BITOP DIFF1 d a b c", ":3|"),
            ("GET d", "$3|FDf|"),
            ("BITOP ANDOR d a b c", ":3|"),
            ("GET d", "$3|!\"\0|"),
            ("BITOP ONE d a b c", ":3|"),
            ("GET d", "$3|\x16Tf|"),
            ("BITOP ONE d a", ":2|"),
            ("GET d", "$2|12|"),
            ("BITOP DIFF d x a", ":2|"),
            ("GET d", "$2|\0\0|"),
            ("BITOP ONE d x y", ":0|"),
            ("EXISTS d", ":0|"),
            ("BITOP DIFF d a", "-ERR BITOP DIFF must be called with at least two source keys.|"),
            ("BITOP DIFF1 d a", "-ERR BITOP DIFF1 must be called with at least two source keys.|"),
            ("BITOP ANDOR d a", "-ERR BITOP ANDOR must be called with at least two source keys.|"),
        ]);
    }
}
