//! The options of the MC commands.

use larder_base::clock::UnixMs;
use larder_engine::CommandError;
use larder_engine::exec::number;
use larder_keyspace::Deadline;
use larder_protocol::Args;

/// A greater expiry time is a Unix time, not a number of seconds from now.
const RELATIVE_SECONDS_MAX: i64 = 30 * 24 * 3600;

/// An expiry time in memcached's terms.
#[derive(Debug, Clone, Copy)]
pub(super) struct Exptime(i64);

impl Exptime {
    pub fn parse(text: &[u8]) -> Result<Self, CommandError> {
        number::integer(text).map(|seconds| Self(seconds.min(u32::MAX.into())))
    }

    /// `UnixMs::MAX` stands for never.
    pub fn end(self, now: UnixMs) -> UnixMs {
        match self.0 {
            0 => UnixMs::MAX,
            ..0 => now,
            seconds @ ..=RELATIVE_SECONDS_MAX => now + seconds as u64 * 1000,
            seconds => seconds as u64 * 1000,
        }
    }

    /// Whether it is a time, and later than `at`.
    pub fn is_after(self, at: UnixMs, now: UnixMs) -> bool {
        self.0 != 0 && self.end(now) > at
    }

    pub fn deadline(self, now: UnixMs) -> Deadline {
        if self.0 == 0 { Deadline::Clear } else { Deadline::At(self.end(now)) }
    }
}

pub(super) fn unsigned<T: std::str::FromStr>(text: &[u8]) -> Result<T, CommandError> {
    std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(CommandError::NotInteger)
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Mode {
    #[default]
    Set,
    Add,
    Replace,
    Append,
    Prepend,
}

#[derive(Debug, Default)]
pub(super) struct Options {
    pub mode: Mode,
    pub cas: Option<u64>,
    pub ttl: Option<Exptime>,
    pub lease: Option<Exptime>,
    pub refresh: Option<Exptime>,
    pub initial: Option<(u64, Exptime)>,
    pub bytes_max: Option<usize>,
    pub with_cas: bool,
    pub stale: bool,
    pub decrements: bool,
    pub with_fetched: bool,
    pub no_value: bool,
    pub no_touch: bool,
    pub no_claim: bool,
    /// Whether the reply has the TTL from before the option TTL.
    pub old_ttl: bool,
}

impl Options {
    /// Reads options, which must be among the `known` ones.
    #[inline]
    pub fn parse(args: Args<'_>, known: &[&str]) -> Result<Self, CommandError> {
        let (mut options, mut words) = (Self::default(), args.iter());
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(CommandError::Syntax);
            match *known.iter().find(|name| word.eq_ignore_ascii_case(name.as_bytes())).unwrap_or(&"") {
                "ADD" => options.mode = Mode::Add,
                "REPLACE" => options.mode = Mode::Replace,
                "APPEND" => options.mode = Mode::Append,
                "PREPEND" => options.mode = Mode::Prepend,
                "CAS" => options.cas = Some(unsigned(value()?)?),
                "TTL" => options.ttl = Some(Exptime::parse(value()?)?),
                "LEASE" => options.lease = Some(Exptime::parse(value()?)?),
                "REFRESH" => options.refresh = Some(Exptime::parse(value()?)?),
                "INITIAL" => options.initial = Some((unsigned(value()?)?, Exptime::parse(value()?)?)),
                "MAXLEN" => options.bytes_max = Some(unsigned(value()?)?),
                "WITHCAS" => options.with_cas = true,
                "WITHFETCHED" => options.with_fetched = true,
                "STALE" => options.stale = true,
                "DECR" => options.decrements = true,
                "NOVALUE" => options.no_value = true,
                "NOTOUCH" => options.no_touch = true,
                "OLDTTL" => options.old_ttl = true,
                "NOCLAIM" => options.no_claim = true,
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(options)
    }
}
