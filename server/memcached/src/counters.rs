//! The counters of `stats`. A request is counted when it is answered, so once, and on its client's node.

use crate::reply::Reply;

/// The values of all counters, or what to add to them.
pub type Counts = [u64; NAMES.len()];

/// The counters that the connections of a node share.
pub trait Counters {
    fn add(&mut self, counts: &Counts);
    fn totals(&self) -> Counts;
}

impl Counters for Counts {
    fn add(&mut self, counts: &Counts) {
        self.iter_mut().zip(counts).for_each(|(total, count)| *total += count);
    }

    fn totals(&self) -> Counts {
        *self
    }
}

macro_rules! counters {
    ($($counter:ident $name:literal,)*) => {
        #[derive(Clone, Copy)]
        enum Counter { $($counter),* }
        pub(crate) const NAMES: &[&str] = &[$($name),*];
    };
}

counters! {
    CmdGet "cmd_get",
    CmdSet "cmd_set",
    CmdFlush "cmd_flush",
    CmdTouch "cmd_touch",
    GetHits "get_hits",
    GetMisses "get_misses",
    DeleteHits "delete_hits",
    DeleteMisses "delete_misses",
    IncrHits "incr_hits",
    IncrMisses "incr_misses",
    DecrHits "decr_hits",
    DecrMisses "decr_misses",
    CasHits "cas_hits",
    CasMisses "cas_misses",
    CasBadval "cas_badval",
    TouchHits "touch_hits",
    TouchMisses "touch_misses",
    StoreTooLarge "store_too_large",
    StoreNoMemory "store_no_memory",
    TotalItems "total_items",
}

/// What a request, or one key of it, counts as.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Counted {
    #[default]
    Nothing,
    Get,
    Touch,
    /// `mg` with `T`: a touch if it hits, and a get if it misses.
    TouchOrGet,
    Set,
    Cas,
    TooLarge,
    Delete,
    /// `md` with `I`, of which memcached counts only the misses.
    Invalidate,
    Incr,
    Decr,
    Flush,
}

impl Counted {
    #[inline]
    pub fn count(self, reply: &Reply<'_>, counts: &mut Counts) {
        use Counter::*;
        let counters: &[Counter] = match (self, reply) {
            (Self::TooLarge, _) => &[StoreTooLarge],
            (Self::Set | Self::Cas, Reply::Error(error)) if error.starts_with(b"OOM") => &[StoreNoMemory],
            (Self::Nothing, _) | (_, Reply::Error(_)) | (Self::Invalidate, Reply::Status(b"OK")) => &[],
            (Self::Get | Self::TouchOrGet, Reply::Null) => &[CmdGet, GetMisses],
            (Self::Get, _) => &[CmdGet, GetHits],
            (Self::Touch, Reply::Null) => &[CmdTouch, TouchMisses],
            (Self::Touch | Self::TouchOrGet, _) => &[CmdTouch, TouchHits],
            (Self::Set, Reply::Integer(_)) => &[CmdSet, TotalItems],
            (Self::Set, _) => &[CmdSet],
            (Self::Cas, Reply::Integer(_)) => &[CmdSet, CasHits, TotalItems],
            (Self::Cas, Reply::Status(b"EXISTS")) => &[CmdSet, CasBadval],
            (Self::Cas, _) => &[CmdSet, CasMisses],
            (Self::Delete, Reply::Status(b"OK")) => &[DeleteHits],
            (Self::Delete | Self::Invalidate, _) => &[DeleteMisses],
            (Self::Incr | Self::Decr, Reply::Item(item)) if item.state == b"N" => &[TotalItems],
            (Self::Incr, Reply::Item(_)) => &[IncrHits],
            (Self::Decr, Reply::Item(_)) => &[DecrHits],
            (Self::Incr, Reply::Status(b"NOT_FOUND")) => &[IncrMisses],
            (Self::Decr, Reply::Status(b"NOT_FOUND")) => &[DecrMisses],
            (Self::Incr | Self::Decr, _) => &[],
            (Self::Flush, _) => &[CmdFlush],
        };
        counters.iter().for_each(|counter| counts[*counter as usize] += 1);
    }
}
