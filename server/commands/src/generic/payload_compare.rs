//! Compares the values of two DUMP payloads, regardless of which servers wrote them.

use super::payload::{TimedField, Value};
use super::stream_payload;
use larder_base::clock::UnixMs;
use larder_rdb::PayloadVersions;
use std::borrow::Cow;

/// Whether `other` has the value of `one`; `None` stands for no value. Fields of hashes that have expired at `now` do
/// not count.
pub fn is_same_value(one: &[u8], other: Option<&[u8]>, now: UnixMs) -> bool {
    match (read(one, now), other.map_or(Some(Value::TimedHash(Vec::new())), |other| read(other, now))) {
        (Some(Value::String(one)), Some(Value::String(other))) => one == other,
        (Some(Value::List(one)), Some(Value::List(other))) | (Some(Value::Set(one)), Some(Value::Set(other))) => {
            one == other
        }
        (Some(Value::TimedHash(one)), Some(Value::TimedHash(other))) => one == other,
        (Some(Value::SortedSet(one)), Some(Value::SortedSet(other))) => one == other,
        (Some(Value::Json(one)), Some(Value::Json(other))) => one.text == other.text,
        (Some(Value::Bloom(one)), Some(Value::Bloom(other))) => one == other,
        (Some(Value::Stream(one)), Some(Value::Stream(other))) => {
            let [one, other] = [&one, &other].map(|stream| {
                // DUMP writes the format of Redis 7.0, which knows less about consumers than later ones.
                let mut record = stream_payload::record(stream.view());
                record.groups.iter_mut().for_each(|group| (group.consumers, group.released) = Default::default());
                record
            });
            one == other
        }
        _ => false,
    }
}

/// Decodes a value into a canonical form: unordered elements are sorted, and all hashes have field deadlines.
fn read(payload: &[u8], now: UnixMs) -> Option<Value<'_>> {
    let timed = |mut fields: Vec<TimedField<'_>>| {
        fields.retain(|(.., deadline)| deadline.is_none_or(|deadline| deadline > now));
        fields.sort_unstable();
        let own = |bytes: Cow<'_, [u8]>| Cow::Owned(bytes.into_owned());
        Value::TimedHash(fields.into_iter().map(|(field, value, at)| (own(field), own(value), at)).collect())
    };
    Some(
        match Value::read(larder_rdb::open(payload, PayloadVersions::AnyVersion)?, PayloadVersions::AnyVersion).ok()? {
            Value::Set(mut members) => {
                members.sort_unstable();
                Value::Set(members)
            }
            Value::Hash(pairs) => {
                timed(pairs.chunks_exact(2).map(|pair| (pair[0].clone(), pair[1].clone(), None)).collect())
            }
            Value::TimedHash(fields) => timed(fields),
            Value::SortedSet(mut pairs) => {
                pairs.sort_unstable_by(|one, other| one.0.cmp(&other.0));
                Value::SortedSet(pairs)
            }
            value => value,
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_rdb::Writer;

    fn payload(kind: u8, count: u64, strings: &[&str]) -> Vec<u8> {
        let mut writer = Writer::new(kind);
        writer.length(count);
        strings.iter().for_each(|string| writer.string(string.as_bytes()));
        larder_rdb::seal(writer)
    }

    #[test]
    fn order_counts_only_in_lists() {
        for (kind, count, is_same) in
            [(larder_rdb::TYPE_LIST, 4, false), (larder_rdb::TYPE_SET, 4, true), (larder_rdb::TYPE_HASH, 2, true)]
        {
            let one = payload(kind, count, &["a", "1", "b", "2"]);
            let same_as = |strings| is_same_value(&one, Some(&payload(kind, count, strings)), 0);
            assert!(same_as(&["a", "1", "b", "2"]) && !same_as(&["a", "1", "b", "3"]), "{kind}");
            assert_eq!(same_as(&["b", "2", "a", "1"]), is_same, "{kind}");
            assert!(!is_same_value(&one, None, 0) && !is_same_value(&one, Some(b"no payload"), 0), "{kind}");
        }
        assert!(!is_same_value(
            &payload(larder_rdb::TYPE_LIST, 1, &["a"]),
            Some(&payload(larder_rdb::TYPE_SET, 1, &["a"])),
            0
        ));
    }
}
