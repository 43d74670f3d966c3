//! Decides whether two servers have the same state of a key. Encodings, and whatever has expired, never count.

use crate::endpoint::model::{Item, Tolerance};
use larder_base::limits::true_expiry_ms;
use larder_client::Value;
use larder_commands::generic::CanonicalValue;
use larder_rdb::rewrite::portable;
use siphasher::sip::SipHasher13;
use std::hash::{BuildHasher, BuildHasherDefault, Hash};

/// Expiry times that were transferred as relative TTLs, as before Redis 7, differ by less than this.
const TTL_TOLERANCE_MS: u64 = 1000;

/// The parameters of a comparison.
#[derive(Debug, Clone, Copy)]
pub struct Equality {
    pub tolerance: Tolerance,
    pub now_ms: u64,
}

/// Whether copying one over the other would change nothing. `None` is an absent key.
pub fn is_same(one: Option<&Item>, other: Option<&Item>, now_ms: u64) -> bool {
    Equality { tolerance: Tolerance::Exact, now_ms }.is_same(one, other)
}

impl Equality {
    /// Compares two states of a key. `None` is an absent key.
    pub fn is_same(self, one: Option<&Item>, other: Option<&Item>) -> bool {
        match [one, other].map(|item| item.filter(|item| self.is_live(item))) {
            [Some(one), Some(other)] => {
                self.is_same_deadline(one.deadline_ms, other.deadline_ms) && self.is_same_value(one, other)
            }
            [one, other] => one.is_none() && other.is_none(),
        }
    }

    /// Whether neither the key nor all of its fields have expired.
    pub fn is_live(self, item: &Item) -> bool {
        let may_have_field_ttls = matches!(
            item.payload.first().copied(),
            Some(larder_rdb::TYPE_HASH_METADATA_PRE_GA..=larder_rdb::TYPE_HASH_LISTPACK_EX | larder_rdb::KEY_METADATA)
        );
        let is_empty = || self.decode(item, |value| *value == CanonicalValue::Hash(Vec::new())) == Some(true);
        self.is_ahead(item.deadline_ms) && !(may_have_field_ttls && is_empty())
    }

    pub fn is_same_deadline(self, one: Option<u64>, other: Option<u64>) -> bool {
        let is_near = |one, other| self.true_time(one).abs_diff(self.true_time(other)) < TTL_TOLERANCE_MS;
        one == other || self.tolerance != Tolerance::Exact && one.zip(other).is_some_and(|(a, b)| is_near(a, b))
    }

    /// Compares everything but the keys' expiry times. Attributes count only if both sides have them.
    pub fn is_same_value(self, one: &Item, other: &Item) -> bool {
        let decoded = || self.decode(one, |one| self.decode(other, |other| self.is_same_decoded(one, other)));
        one.attributes.zip(other.attributes).is_none_or(|(one, other)| one == other)
            && (one.payload == other.payload || decoded() == Some(Some(true)))
    }

    /// A hash of the decoded value. The raw payload can change without a write, as when a hash table is resized.
    pub fn digest(self, item: &Item) -> u64 {
        self.decode(item, |value| digest(value)).unwrap_or_else(|| digest(&item.payload))
    }

    fn is_same_decoded(self, one: &CanonicalValue<'_>, other: &CanonicalValue<'_>) -> bool {
        match (one, other) {
            (CanonicalValue::Hash(one), CanonicalValue::Hash(other)) if one.len() == other.len() => {
                one.iter().zip(other).all(|(a, b)| (&a.0, &a.1) == (&b.0, &b.1) && self.is_same_deadline(a.2, b.2))
            }
            (CanonicalValue::Json(one), CanonicalValue::Json(other)) if self.tolerance != Tolerance::Exact => {
                is_similar_document(one, other)
            }
            _ => one == other,
        }
    }

    /// Calls `inspect` with the canonical value, stripped of what the comparison ignores. `None` if decoding fails.
    fn decode<T>(self, item: &Item, inspect: impl FnOnce(&CanonicalValue<'_>) -> T) -> Option<T> {
        let rewritten = portable(&item.payload);
        let mut value = CanonicalValue::of(rewritten.as_deref().unwrap_or(&item.payload))?;
        match &mut value {
            CanonicalValue::Hash(fields) => fields.retain(|(.., deadline)| self.is_ahead(*deadline)),
            CanonicalValue::Stream { bookkeeping, .. } if self.tolerance == Tolerance::Replayed => bookkeeping.clear(),
            _ => {}
        }
        Some(inspect(&value))
    }

    fn is_ahead(self, deadline_ms: Option<u64>) -> bool {
        deadline_ms.is_none_or(|at_ms| self.true_time(at_ms) > self.now_ms)
    }

    fn true_time(self, at_ms: u64) -> u64 {
        true_expiry_ms(at_ms).filter(|_| self.tolerance == Tolerance::Replayed).unwrap_or(at_ms)
    }
}

/// A hash for noticing changes. Equality is never decided by it.
pub fn digest(value: impl Hash) -> u64 {
    BuildHasherDefault::<SipHasher13>::default().hash_one(value)
}

/// Whether two JSON texts differ at most in spelling, in the order of members, and in Redis's rounding.
pub fn is_similar_document(one: &[u8], other: &[u8]) -> bool {
    let parse = |text| serde_json::from_slice(text).ok();
    one == other || parse(one).zip(parse(other)).is_some_and(|(one, other)| same_json(&one, &other))
}

/// JSON equality that ignores member order and float rounding in arrays: Redis reorders members when one is deleted,
/// and prints the low-precision floats of its arrays rounded.
fn same_json(one: &serde_json::Value, other: &serde_json::Value) -> bool {
    use serde_json::Value::{Array, Object};
    match (one, other) {
        (Object(one), Object(other)) => {
            one.len() == other.len()
                && one.iter().all(|(key, one)| other.get(key).is_some_and(|other| same_json(one, other)))
        }
        (Array(one), Array(other)) if one.len() == other.len() => one.iter().zip(other).all(|(one, other)| {
            let floats = one.as_f64().zip(other.as_f64()).filter(|_| one.is_f64() && other.is_f64());
            same_json(one, other) || floats.is_some_and(|(one, other)| rounds_to(one, other) || rounds_to(other, one))
        }),
        _ => one == other,
    }
}

/// Whether `short` is a shorter decimal for the number `exact` in bfloat16, or in a float of 16 or 32 bits.
fn rounds_to(exact: f64, short: f64) -> bool {
    let exponent = short.abs().log2().floor();
    let steps = [exponent - 7.0, exponent.max(-14.0) - 10.0, exponent - 23.0].map(f64::exp2);
    format!("{short:e}").len() < format!("{exact:e}").len()
        && steps.iter().any(|step| (short / step).round_ties_even() * step == exact)
}

/// Normalizes the notation of a number, which differs between servers. Other text is unchanged.
pub fn same_number(text: Vec<u8>) -> Vec<u8> {
    let number = std::str::from_utf8(&text).ok().and_then(|text| text.parse::<f64>().ok());
    // Adding 0 turns -0 into 0.
    number.map_or(text, |number| (number + 0.0).to_string().into_bytes())
}

/// Appends the scalar values of a reply to `out`, depth first.
pub fn flatten(value: &Value, out: &mut Vec<Vec<u8>>) {
    match (value.as_slice(), value.as_bytes()) {
        (Some(values), _) => values.iter().for_each(|value| flatten(value, out)),
        (None, Some(text)) => out.push(text.to_vec()),
        (None, None) => out.push(format!("{value:?}").into_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::model::Attributes;
    use larder_base::limits::HELD_EXPIRY_MS;
    use larder_rdb::Writer;

    fn item(writer: Writer) -> Item {
        Item { payload: larder_rdb::seal(writer).into(), ..Item::default() }
    }

    /// A hash with these fields and expiry times; 0 means no TTL.
    fn hash(fields: &[(&str, u64)]) -> Item {
        let mut writer = Writer::new(larder_rdb::TYPE_HASH_METADATA_PRE_GA);
        writer.length(fields.len() as u64);
        for (name, deadline) in fields {
            writer.length(*deadline);
            writer.string(name.as_bytes());
            writer.string(b"value");
        }
        item(writer)
    }

    #[test]
    fn what_has_expired_does_not_count() {
        let brief = Item { deadline_ms: Some(10), ..hash(&[("a", 0)]) };
        for (one, other) in
            [(brief, None), (hash(&[("a", 10)]), None), (hash(&[("b", 10), ("a", 0)]), Some(hash(&[("a", 0)])))]
        {
            assert_eq!([9, 11].map(|now_ms| is_same(Some(&one), other.as_ref(), now_ms)), [false, true]);
        }
    }

    #[test]
    fn a_copy_is_skipped_only_without_any_tolerance() {
        let json =
            |text: &str| item(Writer::module(larder_rdb::module::JSON, 3, |out| out.module_string(text.as_bytes())));
        let timed = |at_ms| hash(&[("a", at_ms)]);
        let flagged =
            |memcached_flags| Item { attributes: Some(Attributes { memcached_flags, is_blessed: false }), ..timed(0) };
        let corrupt = |text: &'static str| Item { payload: text.into(), ..Item::default() };
        for (one, other, expected) in [
            (json("[299.75]"), json("[299.8]"), [false, true, true]),
            (timed(5000), timed(5001), [false, true, true]),
            (timed(5000), timed(5000 + HELD_EXPIRY_MS.start), [false, false, true]),
            (timed(5000), timed(6000), [false; 3]),
            (timed(5000), timed(0), [false; 3]),
            (flagged(1), flagged(2), [false; 3]),
            (flagged(1), timed(0), [true; 3]),
            (corrupt("a"), corrupt("b"), [false; 3]),
        ] {
            let same = |tolerance| Equality { tolerance, now_ms: 0 }.is_same_value(&one, &other);
            let found = [is_same(Some(&one), Some(&other), 0), same(Tolerance::Copied), same(Tolerance::Replayed)];
            assert_eq!(found, expected, "{one:?} {other:?}");
        }
    }

    #[test]
    fn documents_may_differ_in_order_and_in_the_rounding_of_arrays() {
        let same = |a, b| same_json(&serde_json::from_str(a).unwrap(), &serde_json::from_str(b).unwrap());
        assert!(same(r#"{"b":[299.75],"c":3}"#, r#"{"c":3,"b":[299.8]}"#));
        assert!(!same("[52.5]", "[52.6]") && !same("[1000.0]", "[1003.5]"));
        for (one, other) in [("299.75", "299.8"), ("[1000]", "[1001]"), ("[0.5]", "[0.6]"), ("{}", r#"{"a":1}"#)] {
            assert!(!same(one, other), "{one}");
        }
    }

    #[test]
    fn a_score_is_the_same_number_in_each_notation() {
        let same = |a: &str, b: &str| same_number(a.into()) == same_number(b.into());
        assert!(same("0.1", "0.10000000000000001") && same("1e3", "1000") && same("inf", "inf") && same("-0", "0"));
        assert!(!same("0.1", "0.10000000000000002") && !same("one", "two"));
    }
}
