//! Notices the eviction of keys that look like parts of queues, so that status can advise `maxmemory-protect`.

use larder_base::layout::{PATTERN_BYTES_MAX, Pattern};
use larder_config::protection::{self, QUEUES, SPARED};
use larder_engine::node::protection::EvictedQueues;
use larder_keyspace::ProtectionRules;
use larder_keyspace::collections::CollectionKind;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::{Arc, LazyLock};

const MINUTE_NS: u64 = 60_000_000_000;

type Rules = LazyLock<Option<Arc<ProtectionRules>>>;

/// The patterns that the default policy spares.
pub(super) static SPARED_KEYS: Rules = LazyLock::new(|| ProtectionRules::new(protection::parse(SPARED).ok()?));
static QUEUE_KEYS: Rules = LazyLock::new(|| ProtectionRules::new(protection::parse(QUEUES).ok()?));

fn is_in_preset(key: &[u8]) -> bool {
    QUEUE_KEYS.as_ref().is_some_and(|rules| rules.rule_of(key).is_some())
}

#[derive(Default)]
pub struct QueueEvictions(Mutex<Recent>);

#[derive(Default)]
struct Recent {
    /// The count for each minute of boot time that has any.
    minutes: VecDeque<(u64, u64)>,
    /// The start of the latest key.
    key: Vec<u8>,
}

impl QueueEvictions {
    /// Counts a list, a stream, or any collection of a known queue library: a busy queue stays, and loses its jobs.
    pub(super) fn note(&self, key: &[u8], kind: CollectionKind, now_ns: impl FnOnce() -> u64) {
        if !matches!(kind, CollectionKind::List | CollectionKind::Stream) && !is_in_preset(key) {
            return;
        }
        let (mut recent, minute) = (self.0.lock(), now_ns() / MINUTE_NS);
        match recent.minutes.back_mut() {
            Some((last, count)) if *last >= minute => *count += 1,
            _ => recent.minutes.push_back((minute, 1)),
        }
        key[..key.len().min(PATTERN_BYTES_MAX)].clone_into(&mut recent.key);
    }

    /// Those of the last hour. They are forgotten once `rules` protect the latest, since the advice was taken.
    pub fn recent(&self, rules: Option<&ProtectionRules>, delimiter: &[u8], now_ns: u64) -> EvictedQueues {
        let Recent { minutes, key } = &mut *self.0.lock();
        let is_protected = rules.is_some_and(|rules| rules.rule_of(key).is_some());
        minutes.retain(|(minute, _)| minute + 60 > now_ns / MINUTE_NS && !is_protected);
        let rule = || match (2..=key.len()).find(|end| !delimiter.is_empty() && key[1..*end].ends_with(delimiter)) {
            _ if is_in_preset(key) => QUEUES.to_owned(),
            Some(end) => protection::format(&Pattern::prefix(&key[..end])),
            None => protection::format(&Pattern { is_prefix: key.len() == PATTERN_BYTES_MAX, bytes: key.clone() }),
        };
        EvictedQueues { keys: minutes.iter().map(|(_, count)| count).sum(), rule: (!minutes.is_empty()).then(rule) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_protects_the_key_and_ends_when_it_is_taken_or_an_hour_later() {
        let evictions = QueueEvictions::default();
        evictions.note(b"user:1", CollectionKind::Hash, || 0);
        for (key, kind, advice) in [
            ("rq:job:1", CollectionKind::Hash, "@queues"),
            ("mail:out:1", CollectionKind::List, "mail:*"),
            ("@a b,'", CollectionKind::Stream, r"\x40a\x20b\x2c\x27"),
        ] {
            evictions.note(key.as_bytes(), kind, || 0);
            assert_eq!(
                evictions.recent(None, b":", 59 * MINUTE_NS),
                EvictedQueues { keys: 1, rule: Some(advice.into()) }
            );
            let rules = ProtectionRules::new(protection::parse(advice).unwrap());
            assert_eq!(evictions.recent(rules.as_deref(), b":", 0), EvictedQueues::default());
        }
        evictions.note(b"jobs", CollectionKind::List, || 0);
        assert_eq!(evictions.recent(None, b":", 60 * MINUTE_NS).keys, 0);
    }
}
