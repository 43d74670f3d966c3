//! Visits items in memory order, which is much cheaper than hash order.
//!
//! Items move when others are removed, so one may be missed or visited twice while the keyspace changes. That is good
//! enough for statistics.

use crate::StoredItem;

/// A callback that receives each key, its item, and their memory usage.
pub type Visit<'a> = dyn FnMut(&[u8], StoredItem<'_>, usize) + 'a;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Deadline, HashSeed};
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn each_item_is_visited_once_with_its_size(
            lengths in proptest::collection::vec(prop_oneof![8 => 0usize..300, 1 => 300usize..40_000], 0..400),
            removed in 0usize..10,
            count in 1usize..100,
        ) {
            let mut keyspace = Keyspace::new(HashSeed([7; 16]));
            let mut expected = BTreeMap::new();
            for (number, length) in lengths.iter().enumerate() {
                let deadline = if number % 7 == 0 { Deadline::At(1) } else { Deadline::Clear };
                keyspace.set_string(format!("key{number}").as_bytes(), &vec![b'x'; *length], deadline, None);
            }
            for (number, length) in lengths.iter().enumerate() {
                let key = format!("key{number}").into_bytes();
                if number % 10 < removed {
                    keyspace.remove(&key);
                } else if number % 7 != 0 {
                    expected.insert(key, *length);
                }
            }
            let (mut from, mut found) = (Some(0), BTreeMap::new());
            while let Some(position) = from {
                from = keyspace.survey(position, count, 5, &mut |key, item, bytes| {
                    let length = if let crate::ValueRef::String(value) = item.plain().unwrap() { value.len() } else { 0 };
                    assert_eq!(Some(bytes), keyspace.item_bytes(key));
                    assert_eq!(found.insert(key.to_vec(), length), None);
                });
            }
            prop_assert_eq!(found, expected);
        }
    }
}
