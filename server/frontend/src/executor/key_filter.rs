//! A filter of the keys that the commands of a sub-batch use. It may report other keys, too, but misses none.

use larder_engine::CommandSpec;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::internal::transaction::claims::{self, Claim};
use larder_protocol::Args;
use rustc_hash::FxBuildHasher;
use std::hash::BuildHasher;

const WORDS: usize = 64;

#[derive(Debug)]
pub(super) struct KeyFilter {
    bits: [u64; WORDS],
    /// How many bytes of the sub-batch it covers.
    covered: usize,
}

impl Default for KeyFilter {
    fn default() -> Self {
        Self { bits: [0; WORDS], covered: 0 }
    }
}

/// The word and the mask of a key. Keys that collide only lose an optimization, so the hash needs no secret.
fn position(key: &[u8]) -> (usize, u64) {
    let hash = FxBuildHasher.hash_one(key);
    ((hash / 64) as usize % WORDS, 1 << (hash % 64))
}

impl KeyFilter {
    /// Whether a command may use a key of `sub_batch`, which can only have grown since the last call.
    pub fn overlaps(&mut self, sub_batch: &[u8], spec: &CommandSpec, args: Args<'_>) -> bool {
        if self.covered < sub_batch.len() {
            self.cover(sub_batch);
        }
        any_key(spec, args, |key| {
            let (word, mask) = position(key);
            self.bits[word] & mask != 0
        })
    }

    fn cover(&mut self, sub_batch: &[u8]) {
        let mut reader = BatchReader::starting_at(sub_batch, std::mem::replace(&mut self.covered, sub_batch.len()));
        while let Ok(Some(command)) = reader.next_command() {
            let add = |key: &[u8]| {
                let (word, mask) = position(key);
                self.bits[word] |= mask;
                false
            };
            if any_key(command.spec, command.args, add) {
                self.bits = [u64::MAX; WORDS];
            }
        }
    }
}

/// Visits the keys of a command until `visit` returns true. True at once if it may use keys that it does not name.
#[inline]
fn any_key(spec: &CommandSpec, args: Args<'_>, mut visit: impl FnMut(&[u8]) -> bool) -> bool {
    match spec.keys.single() {
        _ if spec.runs_scripts || spec.reaches.is_some() => true,
        0 => claims::any(spec, args, &mut |claim| !matches!(claim, Claim::Key(key) if !visit(key))),
        at => args.get(at).is_none_or(visit),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BytesMut;
    use larder_dispatch::arguments::Commands;
    use larder_engine::exec::encoded_batch::{self, CommandOptions};
    use larder_engine::spec::lookup::Lookup;

    #[derive(Default)]
    struct SubBatch(BytesMut, KeyFilter);

    fn with_command<T>(line: &str, call: impl FnOnce(&'static CommandSpec, Args<'_>) -> T) -> T {
        let words = Commands::one(line.split(' ').map(str::as_bytes));
        call(Lookup::global().find(words.get(0)).unwrap().spec, words.get(0))
    }

    impl SubBatch {
        fn push(&mut self, line: &str) {
            with_command(line, |spec, args| encoded_batch::encode(&mut self.0, spec, CommandOptions::default(), args));
        }

        fn overlaps(&mut self, line: &str) -> bool {
            with_command(line, |spec, args| self.1.overlaps(&self.0, spec, args))
        }
    }

    #[test]
    fn every_key_is_found_and_few_others() {
        let mut sub_batch = SubBatch::default();
        for number in 0..50 {
            sub_batch.push(&format!("mset a:{number} value b:{number} value"));
            assert!(sub_batch.overlaps(&format!("mget other b:{number}")));
        }
        assert!((0..50).all(|number| sub_batch.overlaps(&format!("get a:{number}"))));
        let others = (0..1000).filter(|number| sub_batch.overlaps(&format!("get c:{number}"))).count();
        assert!(others < 50, "{others}");
    }

    #[test]
    fn a_command_with_unnamed_keys_overlaps_all() {
        for line in ["eval script 0", "eval script 1 a", "sort a by weight:* store b"] {
            let mut sub_batch = SubBatch::default();
            sub_batch.push(line);
            assert!(sub_batch.overlaps("get other"), "{line}");
        }
    }
}
