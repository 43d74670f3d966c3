//! Classifies commands by their effect on the connection and on the data.

use std::ops::Range;

/// Longest name that is looked up.
const NAME_BYTES_MAX: usize = 24;

/// The effect of a command on a shared connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Leaves the connection's state unchanged.
    Plain,
    /// May block, and so delay the commands sent after it.
    Blocking,
    /// WAIT and WAITAOF: they may block, and refer to the writes of their own connection.
    Wait,
    /// MULTI.
    Begin,
    /// EXEC or DISCARD.
    End,
    /// SUBSCRIBE and similar commands.
    Subscription,
    /// Changes how the server lists or treats the connection, without affecting replies.
    Label,
    /// Changes the meaning of later commands on the connection, or their user.
    State,
    /// Changes the reply stream, so that later replies cannot be matched to their commands.
    Stream,
}

impl Kind {
    /// The kind of a command.
    pub fn of<A: AsRef<[u8]>>(command: &[A]) -> Self {
        Self::of_words(command.iter().map(AsRef::as_ref))
    }

    /// Like [`Kind::of`], for an iterator over the arguments.
    pub fn of_words<'a>(mut words: impl Iterator<Item = &'a [u8]>) -> Self {
        let name = words.next().unwrap_or_default();
        // All of these names begin with one of these letters, which most commands do not.
        if !matches!(
            name.first().map(u8::to_ascii_uppercase),
            Some(b'A'..=b'E' | b'H' | b'M' | b'P'..=b'S' | b'U'..=b'X')
        ) {
            return Self::Plain;
        }
        match Upper::new(name).as_slice() {
            b"BLPOP" | b"BRPOP" | b"BLMOVE" | b"BLMPOP" | b"BRPOPLPUSH" | b"BZPOPMIN" | b"BZPOPMAX" | b"BZMPOP" => {
                Self::Blocking
            }
            b"CACHE.GET" if words.by_ref().skip(1).any(|word| word.eq_ignore_ascii_case(b"WAIT")) => Self::Blocking,
            b"WAIT" | b"WAITAOF" => Self::Wait,
            b"XREAD" | b"XREADGROUP" => {
                let mut options = words.take_while(|word| !word.eq_ignore_ascii_case(b"STREAMS"));
                if options.any(|word| word.eq_ignore_ascii_case(b"BLOCK")) { Self::Blocking } else { Self::Plain }
            }
            b"MULTI" => Self::Begin,
            b"EXEC" | b"DISCARD" => Self::End,
            b"SUBSCRIBE" | b"PSUBSCRIBE" | b"SSUBSCRIBE" | b"UNSUBSCRIBE" | b"PUNSUBSCRIBE" | b"SUNSUBSCRIBE" => {
                Self::Subscription
            }
            b"WATCH" | b"UNWATCH" | b"SELECT" | b"AUTH" | b"HELLO" | b"RESET" | b"QUIT" | b"REPLCONF" | b"ASKING"
            | b"READONLY" | b"READWRITE" => Self::State,
            b"MONITOR" | b"SYNC" | b"PSYNC" => Self::Stream,
            b"CLIENT" => match Upper::new(words.next().unwrap_or_default()).as_slice() {
                b"REPLY" => Self::Stream,
                b"TRACKING" | b"CACHING" => Self::State,
                b"SETNAME" | b"NO-TOUCH" | b"NO-EVICT" => Self::Label,
                _ => Self::Plain,
            },
            _ => Self::Plain,
        }
    }
}

/// Whether a command is read-only, and so safe to retry after its reply was lost. False for unknown commands.
pub(crate) fn only_reads<A: AsRef<[u8]>>(command: &[A]) -> bool {
    words_only_read(command.iter().map(AsRef::as_ref))
}

/// Like [`only_reads`], for an iterator over the arguments.
pub(crate) fn words_only_read<'a>(mut words: impl Iterator<Item = &'a [u8]>) -> bool {
    let mut next = || Upper::new(words.next().unwrap_or_default());
    let (name, second) = (next(), next());
    let (name, second) = (name.as_slice(), second.as_slice());
    let is_listed = |list: &[&str], name: &[u8]| list.iter().any(|listed| listed.as_bytes() == name);
    is_listed(READS, name)
        || match name {
            b"OBJECT" => is_listed(&["ENCODING", "FREQ", "IDLETIME", "REFCOUNT"], second),
            b"XINFO" => is_listed(&["CONSUMERS", "GROUPS", "STREAM"], second),
            b"MEMORY" => second == b"USAGE",
            b"SCRIPT" => is_listed(&["EXISTS", "LOAD"], second),
            b"CONFIG" => second == b"GET",
            b"CLUSTER" => is_listed(&["SLOTS", "SHARDS", "NODES", "INFO", "KEYSLOT", "MYID"], second),
            b"PUBSUB" => true,
            _ => false,
        }
}

/// Read-only commands.
const READS: &[&str] = &[
    "BITCOUNT",
    "BITFIELD_RO",
    "BITPOS",
    "COMMAND",
    "DBSIZE",
    "DIGEST",
    "DUMP",
    "ECHO",
    "EVALSHA_RO",
    "EVAL_RO",
    "EXISTS",
    "EXPIRETIME",
    "FCALL_RO",
    "GEODIST",
    "GEOHASH",
    "GEOPOS",
    "GEORADIUSBYMEMBER_RO",
    "GEORADIUS_RO",
    "GEOSEARCH",
    "GET",
    "GETBIT",
    "GETRANGE",
    "HEXISTS",
    "HEXPIRETIME",
    "HGET",
    "HGETALL",
    "HKEYS",
    "HLEN",
    "HMGET",
    "HPEXPIRETIME",
    "HPTTL",
    "HRANDFIELD",
    "HSCAN",
    "HSTRLEN",
    "HTTL",
    "HVALS",
    "INFO",
    "KEYS",
    "LCS",
    "LINDEX",
    "LLEN",
    "LPOS",
    "LRANGE",
    "MGET",
    "PEXPIRETIME",
    "PFCOUNT",
    "PING",
    "PTTL",
    "RANDOMKEY",
    "SCAN",
    "SCARD",
    "SDIFF",
    "SINTER",
    "SINTERCARD",
    "SISMEMBER",
    "SMEMBERS",
    "SMISMEMBER",
    "SORT_RO",
    "SRANDMEMBER",
    "SSCAN",
    "STRLEN",
    "SUBSTR",
    "SUNION",
    "TIME",
    "TOUCH",
    "TTL",
    "TYPE",
    "XLEN",
    "XPENDING",
    "XRANGE",
    "XREAD",
    "XREVRANGE",
    "ZCARD",
    "ZCOUNT",
    "ZDIFF",
    "ZINTER",
    "ZINTERCARD",
    "ZLEXCOUNT",
    "ZMSCORE",
    "ZRANDMEMBER",
    "ZRANGE",
    "ZRANGEBYLEX",
    "ZRANGEBYSCORE",
    "ZRANK",
    "ZREVRANGE",
    "ZREVRANGEBYLEX",
    "ZREVRANGEBYSCORE",
    "ZREVRANK",
    "ZSCAN",
    "ZSCORE",
    "ZUNION",
];

/// A word in upper case; empty if it is longer than all names.
struct Upper {
    bytes: [u8; NAME_BYTES_MAX],
    length: usize,
}

impl Upper {
    fn new(word: &[u8]) -> Self {
        let (mut bytes, mut length) = ([0; NAME_BYTES_MAX], 0);
        if let Some(room) = bytes.get_mut(..word.len()) {
            room.copy_from_slice(word);
            room.make_ascii_uppercase();
            length = word.len();
        }
        Self { bytes, length }
    }

    fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

/// A part of a pipeline that is sent and retried as a whole: one command, or MULTI to EXEC.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Unit {
    /// The commands' positions.
    pub commands: Range<usize>,
    /// Why none of them may be sent.
    pub refusal: Option<&'static str>,
}

/// The error for a stateful command on a client without a fixed connection.
pub(crate) const STATE: &str =
    "this command changes the state of one connection, which a client may replace at any time: use a Connection";
pub(crate) const SUBSCRIPTION: &str = "messages come to one connection: use Larder::subscribe, or a Connection";
pub(crate) const HALF: &str = "MULTI and EXEC belong in one pipeline: use Larder::transaction, or a Connection";
const INSIDE: &str = "this transaction contains a command that is not allowed in transactions";

/// Splits a pipeline into its units. `is_stateful` means that one connection carries this pipeline and later ones for
/// as long as it lives. Stateful commands are then allowed, and a transaction may span pipelines.
pub(crate) fn units<C, A>(commands: &[C], is_stateful: bool) -> Vec<Unit>
where
    C: AsRef<[A]>,
    A: AsRef<[u8]>,
{
    let kind = |index: usize| Kind::of(commands[index].as_ref());
    let mut units = Vec::with_capacity(commands.len());
    let mut next = 0;
    while next < commands.len() {
        let start = next;
        next += 1;
        let refusal = match kind(start) {
            Kind::Plain | Kind::Blocking | Kind::Wait | Kind::Label => None,
            Kind::State | Kind::End if is_stateful => None,
            Kind::State | Kind::Stream => Some(STATE),
            Kind::Subscription => Some(SUBSCRIPTION),
            Kind::End => Some(HALF),
            Kind::Begin => match (next..commands.len()).find(|&index| kind(index) == Kind::End) {
                Some(end) => {
                    let is_sound = |index: usize| {
                        !commands[index].as_ref().is_empty()
                            && (matches!(kind(index), Kind::Plain | Kind::Blocking | Kind::Wait | Kind::Label)
                                || (is_stateful && kind(index) == Kind::State))
                    };
                    let refusal = if (next..end).all(is_sound) { None } else { Some(INSIDE) };
                    next = end + 1;
                    refusal
                }
                None if is_stateful => None,
                // What follows was meant to be in the transaction.
                None => {
                    next = commands.len();
                    Some(HALF)
                }
            },
        };
        units.push(Unit { commands: start..next, refusal });
    }
    units
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(command: &str) -> Kind {
        Kind::of(&command.split(' ').collect::<Vec<_>>())
    }

    #[test]
    fn commands_are_classified_by_name_and_options() {
        for (command, expected) in [
            ("GET k", Kind::Plain),
            ("blpop k 0", Kind::Blocking),
            ("cache.get k LEASE 5 wait 5", Kind::Blocking),
            ("CACHE.GET wait LEASE 5", Kind::Plain),
            ("XREAD COUNT 2 BLOCK 0 STREAMS s 0", Kind::Blocking),
            ("XREAD STREAMS block 0", Kind::Plain),
            ("wait 1 0", Kind::Wait),
            ("multi", Kind::Begin),
            ("Exec", Kind::End),
            ("pSubscribe a*", Kind::Subscription),
            ("SELECT 1", Kind::State),
            ("CLIENT REPLY OFF", Kind::Stream),
            ("client caching yes", Kind::State),
            ("client no-evict on", Kind::Label),
            ("CLIENT LIST", Kind::Plain),
            ("CLIENT", Kind::Plain),
            ("A-NAME-THAT-IS-LONGER-THAN-ALL-OTHERS", Kind::Plain),
        ] {
            assert_eq!(kind(command), expected, "{command}");
        }
        assert_eq!(Kind::of::<&str>(&[]), Kind::Plain);
    }

    #[test]
    fn only_known_commands_are_sent_again() {
        let reads = |command: &str| only_reads(&command.split(' ').collect::<Vec<_>>());
        for command in ["get k", "MGET a b", "object encoding k", "TTL k", "script load x"] {
            assert!(reads(command), "{command}");
        }
        for command in ["SET k v", "GETDEL k", "GETEX k", "EVAL x 0", "object", "SCRIPT FLUSH", "UNHEARDOF", ""] {
            assert!(!reads(command), "{command}");
        }
    }

    #[test]
    fn whole_transactions_are_units_and_halves_are_refused() {
        let split = |pipeline: &str, is_stateful| {
            let commands: Vec<Vec<&str>> =
                pipeline.split(',').map(|command| command.split_whitespace().collect()).collect();
            let units = units(&commands, is_stateful).into_iter();
            units.map(|unit| (unit.commands.len(), unit.refusal)).collect::<Vec<_>>()
        };
        let units = |pipeline| split(pipeline, false);
        assert_eq!(units("GET a,MULTI,SET a 1,EXEC,GET a"), [(1, None), (3, None), (1, None)]);
        assert_eq!(units("GET a,MULTI,SET a 1,GET a"), [(1, None), (3, Some(HALF))]);
        assert_eq!(units("EXEC,GET a"), [(1, Some(HALF)), (1, None)]);
        assert_eq!(units("MULTI,SUBSCRIBE c,EXEC"), [(3, Some(INSIDE))]);
        assert_eq!(units("MULTI,,EXEC"), [(3, Some(INSIDE))]);
        assert_eq!(units("SELECT 1,MULTI,DISCARD"), [(1, Some(STATE)), (2, None)]);

        let kept = |pipeline| split(pipeline, true);
        assert_eq!(kept("WATCH a,MULTI,SELECT 1,EXEC,GET a"), [(1, None), (3, None), (1, None)]);
        assert_eq!(kept("EXEC,MULTI,SET a 1"), [(1, None); 3]);
        assert_eq!(kept("MONITOR,SUBSCRIBE c"), [(1, Some(STATE)), (1, Some(SUBSCRIPTION))]);
    }
}
