//! Keeps keys from expiring while the writes of another server are replayed.
//!
//! That server may renew a key at any time, and the renewal may arrive late. So only its DEL may remove the key. Until
//! the switch-over, every expiry time is stored with an offset of 1,115 years: it is *held*. The true time is thereby
//! part of the item. It is replicated and saved with it, follows RENAME, COPY and KEEPTTL, and keeps its order for GT,
//! LT and `volatile-ttl`. Clients read the true time (`keyspace::held`), and the cluster takes the offset away when
//! the [`Hold`](super::Hold) ends.

use bytes::Bytes;
use larder_base::limits::HELD_EXPIRY_MS;
use larder_rdb::rewrite;

/// The stored (held) form of an expiry time. Times after the year 2527 need no hold; they are only kept out of the
/// range of held ones.
pub(super) fn held(at_ms: u64) -> u64 {
    let shifted = at_ms.saturating_add(HELD_EXPIRY_MS.start);
    if HELD_EXPIRY_MS.contains(&shifted) { shifted } else { at_ms.max(HELD_EXPIRY_MS.end) }
}

/// The unit and the origin of a time argument.
#[derive(Clone, Copy)]
struct Form {
    unit_ms: i64,
    is_relative: bool,
}

const EX: Form = Form { unit_ms: 1000, is_relative: true };
const PX: Form = Form { unit_ms: 1, is_relative: true };
const EXAT: Form = Form { unit_ms: 1000, is_relative: false };
const PXAT: Form = Form { unit_ms: 1, is_relative: false };

impl Form {
    fn of_option(word: &[u8]) -> Option<Self> {
        let forms = [("EX", EX), ("PX", PX), ("EXAT", EXAT), ("PXAT", PXAT)];
        forms.into_iter().find(|(name, _)| word.eq_ignore_ascii_case(name.as_bytes())).map(|(_, form)| form)
    }

    fn of_command(name: &[u8]) -> Option<Self> {
        match name.strip_prefix(b"H").unwrap_or(name) {
            b"EXPIRE" => Some(EX),
            b"PEXPIRE" => Some(PX),
            b"EXPIREAT" => Some(EXAT),
            b"PEXPIREAT" => Some(PXAT),
            _ => None,
        }
    }

    /// The held time in Unix milliseconds. Servers before Redis 7 replicate relative times, which count from `now_ms`.
    fn held(self, time: &[u8], now_ms: u64) -> Option<Bytes> {
        let origin = if self.is_relative { now_ms as i64 } else { 0 };
        let at_ms = number(time)?.saturating_mul(self.unit_ms).saturating_add(origin);
        Some(held(at_ms.max(0) as u64).to_string().into())
    }
}

fn number(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Rewrites the expiry times in a write as held times. A malformed write stays as it is, and the cluster refuses it.
pub(super) fn hold_write(write: &mut Vec<Bytes>, now_ms: u64) {
    rewrite_times(write, now_ms);
}

fn rewrite_times(write: &mut Vec<Bytes>, now_ms: u64) -> Option<()> {
    let name = write.first()?.to_ascii_uppercase();
    if let Some(form) = Form::of_command(&name) {
        write[2] = form.held(write.get(2)?, now_ms)?;
        write[0] = if name.starts_with(b"H") { "HPEXPIREAT" } else { "PEXPIREAT" }.into();
        return Some(());
    }
    let mut at = match name.as_slice() {
        b"SET" => 3,
        b"GETEX" | b"INCREX" | b"HSETEX" | b"HGETEX" => 2,
        b"MSETEX" => usize::try_from(number(write.get(1)?)?).ok()?.checked_mul(2)?.checked_add(2)?,
        b"SETEX" | b"PSETEX" => {
            let [_, key, time, value] = write.as_slice() else { return None };
            let time = if name == b"SETEX" { EX } else { PX }.held(time, now_ms)?;
            *write = vec!["SET".into(), key.clone(), value.clone(), "PXAT".into(), time];
            return Some(());
        }
        b"RESTORE" | b"RESTORE-ASKING" => return hold_restore(write, now_ms),
        _ => return None,
    };
    loop {
        let word = write.get(at)?;
        if let Some(form) = Form::of_option(word) {
            write[at + 1] = form.held(write.get(at + 1)?, now_ms)?;
            write[at] = "PXAT".into();
            return Some(());
        }
        at += match word.to_ascii_uppercase().as_slice() {
            b"FIELDS" => return None,
            // Skip the operand of these options, which could look like an option itself.
            b"IFEQ" | b"IFNE" | b"IFDEQ" | b"IFDNE" => 2,
            _ => 1,
        };
    }
}

fn hold_restore(write: &mut Vec<Bytes>, now_ms: u64) -> Option<()> {
    let is_absolute = write.get(4..)?.iter().any(|word| word.eq_ignore_ascii_case(b"ABSTTL"));
    if number(&write[2])? > 0 {
        write[2] = if is_absolute { PXAT } else { PX }.held(&write[2], now_ms)?;
        if !is_absolute {
            write.push("ABSTTL".into());
        }
    }
    write[3] = rewrite::with_field_expiry(&write[3], held)?.into();
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::limits::true_expiry_ms;

    #[test]
    fn held_times_keep_their_order_and_come_back() {
        let times = [0, 1, 1_800_000_000_000, (1 << 44) - 1, 1 << 44, 1 << 45, 1 << 46, u64::MAX];
        assert!(times.map(held).is_sorted());
        for at_ms in times {
            assert_eq!(true_expiry_ms(held(at_ms)), Some(at_ms).filter(|at_ms| *at_ms < 1 << 44));
        }
        assert_eq!(true_expiry_ms(1_800_000_000_000), None, "a second release changes nothing");
    }

    #[test]
    fn every_way_to_set_a_ttl_is_held() {
        // `@` is the held time of 7,000 ms; it is 2,000 ms now.
        for (write, expected) in [
            ("expire k 5", "PEXPIREAT k @"),
            ("PEXPIRE k 5000 GT", "PEXPIREAT k @ GT"),
            ("EXPIREAT k 7", "PEXPIREAT k @"),
            ("SETEX k 5 v", "SET k v PXAT @"),
            ("PSETEX k 5000 v", "SET k v PXAT @"),
            ("SET k ex nx ex 5", "SET k ex nx PXAT @"),
            ("SET k v IFEQ px PXAT 7000", "SET k v IFEQ px PXAT @"),
            ("GETEX k EXAT 7", "GETEX k PXAT @"),
            ("MSETEX 2 ex 1 px 2 PXAT 7000", "MSETEX 2 ex 1 px 2 PXAT @"),
            ("RESTORE k 5000 payload", "RESTORE k @ payload ABSTTL"),
            ("RESTORE k 7000 payload absttl", "RESTORE k @ payload absttl"),
            ("HPEXPIREAT h 7000 NX FIELDS 1 f", "HPEXPIREAT h @ NX FIELDS 1 f"),
            ("HSETEX h FNX PXAT 7000 FIELDS 1 f v", "HSETEX h FNX PXAT @ FIELDS 1 f v"),
        ] {
            let mut words: Vec<Bytes> = write.split(' ').map(Bytes::from).collect();
            hold_write(&mut words, 2000);
            assert_eq!(words.join(&b' '), expected.replace('@', &held(7000).to_string()).into_bytes(), "{write}");
        }
        for write in
            ["SET k v", "HSETEX h FIELDS 1 ex 5", "RESTORE k 0 x", "RESTORE k", "EXPIRE k", "SET k v EX", "MSETEX -1"]
        {
            let mut words: Vec<Bytes> = write.split(' ').map(Bytes::from).collect();
            hold_write(&mut words, 2000);
            assert_eq!(words.join(&b' '), write.as_bytes());
        }
    }
}
