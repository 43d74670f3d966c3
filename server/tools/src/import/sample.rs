//! A sample of a file's items, for verification after the import.

use std::collections::BTreeMap;

/// Sample size per database, and the memory limit of the whole sample.
const ITEMS_MAX: usize = 500;
const BYTES_MAX: usize = 64 << 20;

/// An item as the file has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SampledKey {
    pub key: Vec<u8>,
    pub deadline_ms: Option<u64>,
    pub payload: Vec<u8>,
}

/// An evenly spaced sample of a file's items.
#[derive(Default)]
pub struct Sample {
    databases: BTreeMap<u64, Database>,
    bytes: usize,
}

#[derive(Default)]
struct Database {
    /// The sampled items, each with its position among the database's items.
    items: Vec<(u64, SampledKey)>,
    seen: u64,
    /// One item in 2^`thinned` is kept.
    thinned: u32,
}

impl Sample {
    /// Offers the next item to the sample.
    pub fn offer(&mut self, database: u64, key: &[u8], deadline_ms: Option<u64>, payload: &[u8]) {
        let Database { items, seen, thinned } = self.databases.entry(database).or_default();
        let number = std::mem::replace(seen, *seen + 1);
        if number.trailing_zeros() < *thinned || self.bytes + key.len() + payload.len() > BYTES_MAX {
            return;
        }
        items.push((number, SampledKey { key: key.into(), deadline_ms, payload: payload.into() }));
        self.bytes += key.len() + payload.len();
        if items.len() > 2 * ITEMS_MAX {
            *thinned += 1;
            let gone = items.extract_if(.., |(number, _)| number.trailing_zeros() < *thinned);
            self.bytes -= gone.map(|(_, item)| item.key.len() + item.payload.len()).sum::<usize>();
        }
    }

    /// The items of each database.
    pub fn into_databases(self) -> impl Iterator<Item = (u64, Vec<SampledKey>)> {
        self.databases.into_iter().map(|(number, Database { items, .. })| {
            let count = items.len().max(ITEMS_MAX);
            let is_chosen = |at: usize| at * ITEMS_MAX / count != (at + 1) * ITEMS_MAX / count;
            (
                number,
                items.into_iter().enumerate().filter(|(at, _)| is_chosen(*at)).map(|(_, (_, item))| item).collect(),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_come_from_all_parts_of_each_database() {
        let mut sample = Sample::default();
        for (database, count) in [(0, 100_000u32), (3, 7), (4, 777)] {
            (0..count).for_each(|number| sample.offer(database, &number.to_be_bytes(), None, b"value"));
        }
        sample.offer(5, b"long", None, &vec![0; BYTES_MAX]);
        let databases: BTreeMap<u64, Vec<SampledKey>> = sample.into_databases().collect();
        assert_eq!([0, 3, 4, 5].map(|number| databases[&number].len()), [500, 7, 500, 0]);
        let number = |item: &SampledKey| u32::from_be_bytes(item.key[..].try_into().unwrap());
        let numbers: Vec<u32> = databases[&0].iter().map(number).collect();
        assert!(numbers[0] < 400 && numbers[499] > 99_600 && numbers.windows(2).all(|two| two[1] - two[0] < 400));
    }
}
