//! The arguments that commands on field deadlines share: times, and `FIELDS n field ...`.

use larder_base::clock::UnixMs;
use larder_base::feature_level::FeatureLevel;
use larder_base::text::until_nul;
use larder_engine::CommandError;
use larder_engine::exec::number;
use larder_protocol::Args;
use std::ops::Range;

/// The latest deadline that a field can have.
pub(super) const DEADLINE_MAX: UnixMs = (1 << 46) - 1;

/// The unit and origin of a time argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TimeForm {
    /// In seconds, else in milliseconds.
    pub(super) seconds: bool,
    /// Counted from the instant of the command, else from 1970.
    pub(super) relative: bool,
}

impl TimeForm {
    /// The form of the time that follows EX, PX, EXAT or PXAT; `None` for any other word.
    pub(super) fn of_option(word: &[u8]) -> Option<Self> {
        let form = |seconds, relative| Some(Self { seconds, relative });
        match word.to_ascii_uppercase().as_slice() {
            b"EX" => form(true, true),
            b"PX" => form(false, true),
            b"EXAT" => form(true, false),
            b"PXAT" => form(false, false),
            _ => None,
        }
    }

    /// Parses a time into an absolute deadline, which may have passed already.
    ///
    /// # Errors
    /// If the time is no number, is negative, or lies beyond [`DEADLINE_MAX`].
    pub(super) fn deadline(self, text: &[u8], now: UnixMs, command: &'static str) -> Result<UnixMs, CommandError> {
        const NEGATIVE: CommandError = CommandError::text("ERR invalid expire time, must be >= 0");
        let time = u64::try_from(number::integer(text)?).map_err(|_| NEGATIVE)?;
        let ms = if self.seconds { time.checked_mul(1000) } else { Some(time) };
        let at = ms.and_then(|ms| ms.checked_add(if self.relative { now } else { 0 }));
        at.filter(|at| *at <= DEADLINE_MAX).ok_or(CommandError::InvalidExpire(command))
    }
}

/// The error for a number of fields that is not above 0.
pub(super) const NOT_POSITIVE: &str = "ERR Number of fields must be a positive integer";

/// The fields of `FIELDS n field ...`, which must begin at the argument `at` and end the command.
///
/// # Errors
/// If FIELDS is not there, if `n` is not above 0 (`not_positive`), or if it differs from the number of fields.
pub(super) fn fields<'a>(args: Args<'a>, at: usize, not_positive: &'static str) -> Result<Args<'a>, CommandError> {
    const MISSING: CommandError =
        CommandError::text("ERR Mandatory argument FIELDS is missing or not at the right position");
    const MISMATCH: CommandError =
        CommandError::text("ERR The `numfields` parameter must match the number of arguments");
    if !args.get(at).is_some_and(|word| word.eq_ignore_ascii_case(b"FIELDS")) {
        return Err(MISSING);
    }
    let count = number::key_count_or(args.get(at + 1).unwrap_or_default(), CommandError::text(not_positive))?;
    let fields = args.from(at + 2);
    if fields.len() == count { Ok(fields) } else { Err(MISMATCH) }
}

/// The error for options that the older replicas of an upgrade would refuse.
pub(super) const NOT_YET: CommandError =
    CommandError::text("ERR these options are not available until the upgrade is finished");
pub(super) const NO_FIELDS: CommandError = CommandError::text("ERR missing FIELDS argument");
pub(super) const FIELDS_TWICE: CommandError = CommandError::text("ERR FIELDS keyword specified multiple times");

pub(super) fn unknown(word: &[u8]) -> CommandError {
    // Redis prints this as a C string, which ends at the first NUL.
    CommandError::repeating(&[b"ERR unknown argument: ", until_nul(word)])
}

/// The arguments of `n` fields, each of `width` words, where `n` is the argument `at`. Options may follow them.
///
/// # Errors
/// `invalid` if `n` is no positive 32-bit number; another if there are too few arguments.
pub(super) fn counted(
    args: Args<'_>,
    at: usize,
    width: usize,
    invalid: &'static str,
) -> Result<Range<usize>, CommandError> {
    let count = number::narrow(&args[at]).ok().and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
    let end = at + 1 + width * count.ok_or(CommandError::text(invalid))?;
    if end <= args.len() { Ok(at + 1..end) } else { Err(CommandError::text("ERR wrong number of arguments")) }
}

/// The arguments at these positions.
pub(super) fn words<'a>(args: Args<'a>, positions: &Range<usize>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    args.from(positions.start).iter().take(positions.len())
}

/// What HGETEX and HSETEX do to the deadlines of the fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expiry {
    Remove,
    Keep,
    At(UnixMs),
}

/// The syntax of HGETEX or HSETEX, whose options may stand before and behind the fields.
pub(super) struct Syntax {
    pub(super) name: &'static str,
    /// The words for each field.
    pub(super) width: usize,
    /// The alternative to a time, and its meaning.
    pub(super) keyword: (&'static str, Expiry),
}

impl Syntax {
    /// Returns the expiry option and the positions of the fields. `other` gets all words that are neither.
    pub(super) fn parse(
        &self,
        args: Args<'_>,
        now: UnixMs,
        level: FeatureLevel,
        mut other: impl FnMut(&[u8]) -> Result<(), CommandError>,
    ) -> Result<(Option<Expiry>, Range<usize>), CommandError> {
        let (mut expiry, mut fields, mut at) = (None, None, 2);
        while let Some(word) = args.get(at) {
            at += 1;
            let form = TimeForm::of_option(word);
            if word.eq_ignore_ascii_case(b"FIELDS") {
                if fields.is_some() {
                    return Err(FIELDS_TWICE);
                }
                if at == args.len() {
                    return Err(CommandError::Arity(self.name.into()));
                }
                at = fields.insert(counted(args, at, self.width, "ERR invalid number of fields")?).end;
            } else if form.is_none() && !word.eq_ignore_ascii_case(self.keyword.0.as_bytes()) {
                other(word)?;
            } else if expiry.is_some() {
                let text =
                    format!("ERR Only one of EX, PX, EXAT, PXAT or {} arguments can be specified", self.keyword.0);
                return Err(CommandError::Other(text.into()));
            } else if let Some(form) = form {
                let time = args.get(at).ok_or(CommandError::text("ERR missing expire time"))?;
                expiry = Some(Expiry::At(form.deadline(time, now, self.name)?));
                at += 1;
            } else {
                expiry = Some(self.keyword.1);
            }
        }
        let fields = fields.ok_or(NO_FIELDS)?;
        if fields.end < args.len() && level < FeatureLevel::LATER_OPTIONS {
            return Err(NOT_YET);
        }
        Ok((expiry, fields))
    }
}
