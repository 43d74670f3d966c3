//! The arguments that commands on field deadlines share: times, and `FIELDS n field ...`.

use larder_base::clock::UnixMs;
use larder_engine::CommandError;
use larder_engine::exec::number;
use larder_protocol::Args;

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
