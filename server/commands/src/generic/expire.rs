//! EXPIRE, PEXPIRE, EXPIREAT and PEXPIREAT: <https://redis.io/docs/latest/commands/expire/>

use larder_base::text::until_nul;
use larder_engine::exec::events::Event;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

/// The fields common to the specs below.
const ROW: CommandSpec = CommandSpec {
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::UPDATE],
    family: Family::Generic,
    ..CommandSpec::BASE
};

pub static EXPIRE: CommandSpec = CommandSpec {
    name: "expire",
    id: 69,
    since: "1.0.0",
    usage: "key seconds [NX | XX | GT | LT]",
    summary: "Set the TTL of a key in seconds.",
    handler: Handler::Write(|context, args, reply| apply(context, args, reply, SECONDS, Base::Now, "expire")),
    ..ROW
};

pub static PEXPIRE: CommandSpec = CommandSpec {
    name: "pexpire",
    id: 70,
    since: "2.6.0",
    usage: "key milliseconds [NX | XX | GT | LT]",
    summary: "Set the TTL of a key in milliseconds.",
    event: Event::Named("expire"),
    handler: Handler::Write(|context, args, reply| apply(context, args, reply, MILLISECONDS, Base::Now, "pexpire")),
    ..ROW
};

pub static EXPIREAT: CommandSpec = CommandSpec {
    name: "expireat",
    id: 71,
    since: "1.2.0",
    usage: "key unix-time-seconds [NX | XX | GT | LT]",
    summary: "Set the expiry time of a key as a Unix time in seconds.",
    event: Event::Named("expire"),
    handler: Handler::Write(|context, args, reply| apply(context, args, reply, SECONDS, Base::Epoch, "expireat")),
    ..ROW
};

pub static PEXPIREAT: CommandSpec = CommandSpec {
    name: "pexpireat",
    id: 72,
    since: "2.6.0",
    usage: "key unix-time-milliseconds [NX | XX | GT | LT]",
    summary: "Set the expiry time of a key as a Unix time in milliseconds.",
    event: Event::Named("expire"),
    handler: Handler::Write(|context, args, reply| apply(context, args, reply, MILLISECONDS, Base::Epoch, "pexpireat")),
    ..ROW
};

/// Milliseconds in one unit of the argument.
const SECONDS: i64 = 1000;
const MILLISECONDS: i64 = 1;

/// The origin that the time argument is relative to.
#[derive(Debug, Clone, Copy)]
enum Base {
    Now,
    Epoch,
}

const WITH_NX: CommandError = CommandError::text("ERR NX and XX, GT or LT options at the same time are not compatible");
const GT_WITH_LT: CommandError = CommandError::text("ERR GT and LT options at the same time are not compatible");

/// NX, XX, GT and LT as they were given.
#[derive(Debug, Default, Clone, Copy)]
struct Conditions {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl Conditions {
    fn parse(args: Args<'_>) -> Result<Self, CommandError> {
        let mut conditions = Self::default();
        for word in args.iter() {
            let options: [(&[u8], &mut bool); 4] = [
                (b"NX", &mut conditions.nx),
                (b"XX", &mut conditions.xx),
                (b"GT", &mut conditions.gt),
                (b"LT", &mut conditions.lt),
            ];
            let Some((_, given)) = options.into_iter().find(|(name, _)| word.eq_ignore_ascii_case(name)) else {
                // A C string in Redis: it ends at the first NUL.
                let shown = until_nul(word);
                return Err(CommandError::repeating(&[b"ERR Unsupported option ", shown]));
            };
            *given = true;
        }
        let Self { nx, xx, gt, lt } = conditions;
        match () {
            () if nx && (xx || gt || lt) => Err(WITH_NX),
            () if gt && lt => Err(GT_WITH_LT),
            () => Ok(conditions),
        }
    }

    /// Whether the deadline may be changed from `old` to `new`. A missing deadline counts as infinitely late.
    fn allow(self, old: Option<u64>, new: i64) -> bool {
        let old = old.map(|at| i64::try_from(at).unwrap_or(i64::MAX));
        !(self.nx && old.is_some()
            || self.xx && old.is_none()
            || self.gt && old.is_none_or(|old| new <= old)
            || self.lt && old.is_some_and(|old| new >= old))
    }
}

fn apply(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    unit: i64,
    base: Base,
    command: &'static str,
) -> Result<(), CommandError> {
    let key = &args[1];
    let conditions = Conditions::parse(args.from(3))?;
    let value = number::integer(&args[2])?;
    let base = match base {
        Base::Now => context.now,
        Base::Epoch => 0,
    };
    // Negative deadlines are valid: they delete the key.
    let at = value.checked_mul(unit).and_then(|value| value.checked_add_unsigned(base));
    let at = at.ok_or(CommandError::InvalidExpire(command))?;
    let Some(old) = context.deadline_for_write(key) else {
        reply.integer(0);
        return Ok(());
    };
    let allowed = conditions.allow(old, at);
    if allowed {
        context.store_deadline(key, u64::try_from(at).unwrap_or(0));
    }
    reply.integer(i64::from(allowed));
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn all_four_units() {
        Bench::new().expect(&[
            ("EXPIRE k 1", ":0|"),
            ("SET k v", "+OK|"),
            ("EXPIRE k 10", ":1|"),
            ("PTTL k", ":10000|"),
            ("PEXPIRE k 10", ":1|"),
            ("PTTL k", ":10|"),
            ("EXPIREAT k 1700000001", ":1|"),
            ("PTTL k", ":1000|"),
            ("PEXPIREAT k 1700000000007", ":1|"),
            ("PTTL k", ":7|"),
        ]);
    }

    #[test]
    fn conditions() {
        Bench::new().expect(&[
            ("SET k v", "+OK|"),
            ("EXPIRE k 10 XX", ":0|"),
            ("EXPIRE k 10 GT", ":0|"),
            ("EXPIRE k 10 NX", ":1|"),
            ("EXPIRE k 20 NX", ":0|"),
            ("EXPIRE k 10 GT", ":0|"),
            ("EXPIRE k 20 xx gt", ":1|"),
            ("EXPIRE k 20 LT", ":0|"),
            ("EXPIRE k 10 LT", ":1|"),
            ("PERSIST k", ":1|"),
            ("EXPIRE k 10 LT", ":1|"),
            ("EXPIRE k 10 NX GT", "-ERR NX and XX, GT or LT options at the same time are not compatible|"),
            ("EXPIRE k 10 GT LT", "-ERR GT and LT options at the same time are not compatible|"),
            ("EXPIRE k a FOO", "-ERR Unsupported option FOO|"),
        ]);
    }

    #[test]
    fn the_past_deletes_and_overflow_is_refused() {
        Bench::new().expect(&[
            ("SET k v", "+OK|"),
            ("EXPIRE k 9223372036854775807", "-ERR invalid expire time in 'expire' command|"),
            ("PEXPIRE k 9223372036854775807", "-ERR invalid expire time in 'pexpire' command|"),
            ("EXPIREAT k -9223372036854775808", "-ERR invalid expire time in 'expireat' command|"),
            ("PEXPIREAT k 9223372036854775807", ":1|"),
            ("PEXPIREAT k -9223372036854775808", ":1|"),
            ("DBSIZE", ":0|"),
            ("SET k v", "+OK|"),
            ("EXPIRE k 0", ":1|"),
            ("DBSIZE", ":0|"),
        ]);
    }
}
