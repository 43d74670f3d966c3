//! One step of SCAN in one partition.

use crate::arguments::Commands;
use larder_base::limits::SCAN_COUNT_MAX;
use larder_commands::generic::scan::COUNT_DEFAULT;
use larder_engine::internal::transaction::reads::string_of;
use larder_protocol::{Args, scan};

/// The SCAN command for one step, from `position`. `keys_left` is appended as COUNT: the last one wins, so the steps
/// together return no more keys than a single step may.
pub fn scan_step(args: Args<'_>, position: u64, keys_left: Option<usize>) -> Commands {
    let (cursor, count) = (position.to_string(), keys_left.map(|left| left.to_string()));
    let words = args.iter().enumerate().map(|(at, arg)| if at == 1 { cursor.as_bytes() } else { arg });
    Commands::one(words.chain(count.iter().flat_map(|count| [&b"COUNT"[..], count.as_bytes()])))
}

/// The value of COUNT, or the default if it does not parse; the handler refuses it then.
pub fn scan_count(args: Args<'_>) -> usize {
    let given = (2..args.len().saturating_sub(1)).step_by(2).rfind(|at| args[*at].eq_ignore_ascii_case(b"count"));
    let number = given.and_then(|at| std::str::from_utf8(&args[at + 1]).ok()?.parse().ok());
    number.unwrap_or(COUNT_DEFAULT).clamp(1, SCAN_COUNT_MAX)
}

/// The reply of one partition to one step of SCAN.
pub struct Step<'a> {
    pub position: u64,
    pub count: usize,
    pub keys: &'a [u8],
}

impl<'a> Step<'a> {
    pub fn each_key(&self) -> impl Iterator<Item = &'a [u8]> {
        let mut rest = self.keys;
        std::iter::from_fn(move || string_of(rest.split_off(..scan::reply_len(rest).ok()??)?))
    }
}

pub fn parse_step(reply: &[u8]) -> Option<Step<'_>> {
    let mut elements = scan::elements(reply).ok()?;
    let cursor = elements.next()?.ok()?;
    let array = elements.next()?.ok()?;
    let digits = cursor.strip_suffix(b"\r\n")?.rsplit(|byte| *byte == b'\n').next()?;
    let position = std::str::from_utf8(digits).ok()?.parse().ok()?;
    let (mut count, mut length) = (0, 0);
    for key in scan::elements(array).ok()? {
        count += 1;
        length += key.ok()?.len();
    }
    Some(Step { position, count, keys: &array[array.len() - length..] })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_parse() {
        let step = parse_step(b"*2\r\n$2\r\n17\r\n*2\r\n$1\r\na\r\n$1\r\nb\r\n").unwrap();
        assert_eq!((step.position, step.count, step.keys), (17, 2, &b"$1\r\na\r\n$1\r\nb\r\n"[..]));
        assert!(parse_step(b"*1\r\n$2\r\n17\r\n").is_none() && parse_step(b"+OK\r\n").is_none());
    }
}
