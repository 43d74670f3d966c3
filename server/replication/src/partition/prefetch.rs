//! Prefetches the memory that an entry's next commands will need, before the first of them runs.
//!
//! `executor::prefetch` does the same for a connection's batch (decision 0006). Every replica applies every write, so
//! this is where a cluster spends most of its time on cache misses: an entry's sub-batches come from all connections,
//! and their keys are scattered.

use bytes::Bytes;
use larder_engine::exec::encoded_batch::{BatchCommand, BatchReader};
use larder_engine::internal::transaction::Intent;
use larder_engine::internal::transaction::claims::{self, Claim};
use larder_engine::{CommandSpec, Handler};
use larder_keyspace::Keyspace;
use larder_protocol::{Args, Slot};
use smallvec::SmallVec;

/// Number of commands whose memory is requested together, as in `executor::prefetch`.
const GROUP: usize = 32;

/// Slots and hashes of the keys of an entry's next commands; `None` for a command that does not have exactly one key.
#[derive(Default)]
pub(crate) struct Prefetcher {
    hashes: SmallVec<Option<(Slot, u64)>, GROUP>,
    next: usize,
    /// Whether reads get `None`, too.
    skips_reads: bool,
    /// The position in `hashes` of the first such read.
    first_skipped: Option<usize>,
}

impl Prefetcher {
    /// A replica runs the reads of an entry only if it sends or keeps their replies.
    pub fn new(runs_reads: bool) -> Self {
        Self { skips_reads: !runs_reads, ..Self::default() }
    }

    /// Prefetches for reads, too, from the next command on.
    pub fn include_reads(&mut self) {
        if self.skips_reads {
            self.skips_reads = false;
            self.hashes.truncate(self.first_skipped.map_or(GROUP, |first| first.max(self.next)));
        }
    }

    /// The key hash of the next command in `reader`; `rest` are the encoded batches that follow. Call this once for
    /// each command, in order.
    #[inline]
    pub fn next_hash(&mut self, keyspace: &mut Keyspace, reader: &BatchReader<'_>, rest: &[Bytes]) -> Option<u64> {
        if self.next == self.hashes.len() {
            self.prefetch_group(keyspace, reader.ahead(), rest);
        }
        self.next += 1;
        let (slot, hash) = (*self.hashes.get(self.next - 1)?)?;
        keyspace.note_located((slot, hash));
        Some(hash)
    }

    fn prefetch_group<'a>(&mut self, keyspace: &Keyspace, mut reader: BatchReader<'a>, rest: &'a [Bytes]) {
        self.hashes.clear();
        (self.next, self.first_skipped) = (0, None);
        let (mut rest, mut claimed) = (rest.iter(), Claimed::new());
        while self.hashes.len() < GROUP {
            match reader.next_command_inlined() {
                Ok(Some(BatchCommand { spec, .. }))
                    if self.skips_reads && spec.keys.single() != 0 && matches!(spec.handler, Handler::Read(_)) =>
                {
                    self.first_skipped.get_or_insert(self.hashes.len());
                    self.hashes.push(None);
                }
                Ok(Some(BatchCommand { spec, args, .. })) => {
                    let at = spec.keys.single();
                    self.hashes.push(args.get(at).filter(|_| at != 0).map(|key| keyspace.locate(key)));
                    if at == 0 && Intent::of(spec, args).is_some() {
                        locate_claims(keyspace, spec, args, &mut claimed);
                    }
                }
                Ok(None) => match rest.next() {
                    Some(batch) => reader = BatchReader::new(batch),
                    None => break,
                },
                // The error is reported when the command is read to be run.
                Err(_) => {
                    self.hashes.push(None);
                    break;
                }
            }
        }
        if self.hashes.len() > 1 {
            keyspace.prefetch_items(self.hashes.iter().flatten().chain(&claimed).copied());
        }
    }
}

/// Slots and hashes of the keys in the steps of distributed transactions.
type Claimed = SmallVec<(Slot, u64), GROUP>;

#[inline(never)]
fn locate_claims(keyspace: &Keyspace, spec: &CommandSpec, args: Args<'_>, claimed: &mut Claimed) {
    claims::any(spec, args, &mut |claim| match claim {
        Claim::Key(key) if claimed.len() < GROUP => {
            claimed.push(keyspace.locate(key));
            false
        }
        _ => true,
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::testing::encode;
    use bytes::BytesMut;
    use larder_commands::string;
    use larder_engine::exec::encoded_batch;
    use larder_engine::exec::encoded_batch::CommandOptions;
    use larder_keyspace::HashSeed;

    fn batch(keys: std::ops::Range<usize>) -> Bytes {
        let mut out = BytesMut::new();
        for key in keys {
            let text = format!("SETkey:{key:04}value");
            let ranges = [(0, 3), (3, 11), (11, 16)];
            encoded_batch::encode(
                &mut out,
                &string::set::SET,
                CommandOptions::default(),
                Args::new(text.as_bytes(), &ranges),
            );
        }
        out.freeze()
    }

    #[test]
    fn each_command_gets_its_own_hash_over_blocks_and_groups() {
        let mut keyspace = Keyspace::new(HashSeed([3; 16]));
        let batches = [batch(0..5), batch(5..5), batch(5..100), batch(100..101)];
        let (mut ahead, mut number) = (Prefetcher::default(), 0);
        for (index, batch) in batches.iter().enumerate() {
            let mut reader = BatchReader::new(batch);
            while !reader.is_at_end() {
                let hash = ahead.next_hash(&mut keyspace, &reader, &batches[index + 1..]);
                assert_eq!(hash, Some(keyspace.hash(format!("key:{number:04}").as_bytes())));
                reader.next_command().unwrap();
                number += 1;
            }
        }
        assert_eq!(number, 101);
    }

    #[test]
    fn reads_get_their_hashes_from_wherever_they_are_included() {
        let mut keyspace = Keyspace::new(HashSeed([3; 16]));
        let command = |at: usize| match at % 3 {
            2 => encode(&["get", &at.to_string()]),
            _ => encode(&["set", &at.to_string(), "value"]),
        };
        let batch: Vec<u8> = (0..70).flat_map(command).collect();
        for from in 0..70 {
            let (mut ahead, mut reader) = (Prefetcher::new(false), BatchReader::new(&batch));
            for at in 0..70 {
                if at >= from {
                    ahead.include_reads();
                }
                let expected = (at >= from || at % 3 != 2).then(|| keyspace.hash(format!("{at}").as_bytes()));
                assert_eq!(ahead.next_hash(&mut keyspace, &reader, &[]), expected, "{from} {at}");
                reader.next_command().unwrap();
            }
        }
    }

    #[test]
    fn a_malformed_command_has_no_hash() {
        let mut keyspace = Keyspace::new(HashSeed([3; 16]));
        let whole = batch(0..2);
        let cut = &whole[..whole.len() - 1];
        let mut ahead = Prefetcher::default();
        let mut reader = BatchReader::new(cut);
        assert!(ahead.next_hash(&mut keyspace, &reader, &[]).is_some());
        reader.next_command().unwrap();
        assert_eq!(ahead.next_hash(&mut keyspace, &reader, &[]), None);
        assert!(reader.next_command().is_err());
    }
}
