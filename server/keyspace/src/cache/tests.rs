//! Compares keyspaces that sweep at different paces, roll changes back and load snapshots with a naive model.

use super::*;
use crate::collections::CollectionKind;
use crate::collections::set::SetMut;
use crate::key_map::{KeyMap, Ownership};
use crate::{Deadline, HashSeed, Keyspace, SnapshotLoader, ValueRef};
use bytes::BytesMut;
use larder_base::clock::UnixMs;
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_base::random::SplitMix;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const SEED: HashSeed = HashSeed([3; 16]);
const KEYS: usize = 60;
const TAGS: usize = 14;

fn key_of(number: usize) -> Vec<u8> {
    format!("{}:{number}{}", number % 4, if number.is_multiple_of(20) { "-".repeat(300) } else { String::new() })
        .into_bytes()
}

fn tags(numbers: &BTreeSet<u8>) -> Target {
    Target::Tags(numbers.iter().map(|number| Tag::of(SEED, &[*number])).collect())
}

/// Tags of one byte, without tables.
fn annotation<'a>(names: impl IntoIterator<Item = &'a u8>, stale_ms: u64) -> AnnotationBuf {
    let mut lineage = Lineage::default();
    lineage.add_tags(SEED, names.into_iter().map(std::slice::from_ref), false);
    lineage.encode(None, None, stale_ms)
}

#[derive(Debug, Clone)]
struct Value {
    bytes: Vec<u8>,
    tags: BTreeSet<u8>,
    deadline: Option<UnixMs>,
    stale_ms: u64,
}

#[derive(Debug, Clone)]
enum Write {
    Store(Vec<u8>, Value),
    Append(Vec<u8>),
    AddMember(Vec<u8>),
    Delete(Vec<u8>),
    Persist(Vec<u8>),
    Lease(Vec<u8>),
}

impl Write {
    fn random(rng: &mut SplitMix, now: UnixMs) -> Self {
        let key = key_of(rng.below(KEYS));
        match rng.below(10) {
            0 => Self::Append(key),
            1 => Self::AddMember(key),
            2 => Self::Delete(key),
            3 => Self::Persist(key),
            4 => Self::Lease(key),
            _ => {
                let bytes = vec![rng.below(256) as u8; [0, 5, 9, 200, 20_000][rng.below(5)]];
                let tags = (0..rng.below(3)).map(|_| rng.below(TAGS) as u8).collect();
                let deadline = (rng.below(2) == 0).then(|| now + 1 + rng.below(30_000) as u64);
                Self::Store(key, Value { bytes, tags, deadline, stale_ms: rng.below(2) as u64 * 20_000 })
            }
        }
    }

    fn apply(&self, keyspace: &mut Keyspace, now: UnixMs) {
        match self {
            Self::Store(key, value) => {
                let annotation = annotation(&value.tags, value.stale_ms);
                let deadline = value.deadline.map_or(Deadline::Clear, Deadline::At);
                keyspace.set_annotated(key, &value.bytes, &annotation, deadline, None);
            }
            Self::Append(key) => {
                if let Some(item) = keyspace.peek(key, now).filter(|item| item.type_name() == "string") {
                    keyspace.edit_string(key, item.length() + 7, None, |_| {});
                }
            }
            Self::AddMember(key) => {
                _ = keyspace.edit_collection(key, now, CollectionKind::Set, true, None, |edit| SetMut(edit).add(b"m"));
            }
            Self::Delete(key) => _ = keyspace.remove(key),
            Self::Persist(key) => _ = keyspace.peek(key, now).is_some() && keyspace.set_deadline(key, None),
            Self::Lease(key) if keyspace.leased_until(key, now).is_none() => _ = keyspace.grant_lease(key, now, 900, 1),
            Self::Lease(_) => {}
        }
    }
}

/// An item of the model: a string unless `bytes` is `None`.
#[derive(Debug, Clone)]
struct Item {
    bytes: Option<Vec<u8>>,
    tags: BTreeSet<u8>,
    fresh_until: UnixMs,
    stale_ms: u64,
    /// When it stops being stale, once it is invalidated.
    end: Option<UnixMs>,
}

impl Item {
    fn is_fresh(&self, now: UnixMs) -> bool {
        self.end.is_none() && now < self.fresh_until
    }

    fn invalidate(&mut self, keeps_stale: bool, now: UnixMs) {
        self.end = Some(match self.end {
            _ if !keeps_stale || self.bytes.is_none() => 0,
            Some(end) => end,
            None if self.stale_ms == 0 => self.fresh_until.min(now + 60_000),
            None => self.fresh_until.min(now) + self.stale_ms,
        });
    }
}

#[derive(Default)]
struct Model(BTreeMap<Vec<u8>, Item>);

impl Model {
    fn apply(&mut self, write: &Write, now: UnixMs) {
        let new = |bytes, tags, fresh_until, stale_ms| Item { bytes, tags, fresh_until, stale_ms, end: None };
        match write.clone() {
            Write::Store(key, Value { bytes, tags, deadline, stale_ms }) => {
                self.0.insert(key, new(Some(bytes), tags, deadline.unwrap_or(UnixMs::MAX), stale_ms));
            }
            Write::Append(key) => {
                self.fresh(&key, now).into_iter().flat_map(|it| &mut it.bytes).for_each(|it| it.extend([0; 7]))
            }
            Write::AddMember(key) if self.fresh(&key, now).is_none() => {
                self.0.insert(key, new(None, BTreeSet::new(), UnixMs::MAX, 0));
            }
            Write::Delete(key) => _ = self.0.remove(&key),
            Write::Persist(key) => self.fresh(&key, now).into_iter().for_each(|item| item.fresh_until = UnixMs::MAX),
            Write::AddMember(_) | Write::Lease(_) => {}
        }
    }

    fn fresh(&mut self, key: &[u8], now: UnixMs) -> Option<&mut Item> {
        self.0.get_mut(key).filter(|item| item.is_fresh(now))
    }

    fn invalidate(&mut self, rng: &mut SplitMix, now: UnixMs) -> Invalidation {
        let (names, key) = (BTreeSet::from([0, 0].map(|_| rng.below(TAGS) as u8)), key_of(rng.below(KEYS)));
        let (keeps_stale, kind, prefix) = (rng.below(2) == 0, rng.below(12), key[..2 + rng.below(2)].to_vec());
        let covers = |name: &Vec<u8>, item: &Item| match kind {
            0 => !item.tags.is_empty(),
            1 | 2 => name.starts_with(&prefix),
            3 | 4 => *name == key,
            _ => !item.tags.is_disjoint(&names),
        };
        self.0
            .iter_mut()
            .filter(|(name, item)| covers(name, item))
            .for_each(|(_, item)| item.invalidate(keeps_stale, now));
        let target = match kind {
            0 => Target::Tagged,
            1 | 2 => Target::Prefix(prefix),
            3 | 4 => Target::Keys([key].into()),
            _ => tags(&names),
        };
        Invalidation::new(target, keeps_stale)
    }

    fn check(&self, keyspace: &mut Keyspace, now: UnixMs, seed: u64) {
        for key in (0..KEYS).map(key_of) {
            let expected = match self.0.get(&key) {
                Some(item) if item.is_fresh(now) => {
                    Freshness::Fresh(Some(item.fresh_until).filter(|it| *it < UnixMs::MAX))
                }
                Some(item) if now < item.end.unwrap_or(item.fresh_until.saturating_add(item.stale_ms)) => {
                    Freshness::Stale
                }
                _ => Freshness::Absent,
            };
            assert_eq!(keyspace.freshness(&key, now), expected, "seed {seed}, {}", key.escape_ascii());
            assert_eq!(keyspace.get(&key, now, None).is_some(), matches!(expected, Freshness::Fresh(_)), "seed {seed}");
            if let Some(bytes) =
                self.0.get(&key).and_then(|item| item.bytes.as_ref()).filter(|_| expected != Freshness::Absent)
            {
                assert_eq!(
                    keyspace.get(&key, 0, None).map(|item| item.value),
                    Some(ValueRef::String(bytes)),
                    "seed {seed}"
                );
            }
        }
    }
}

/// A snapshot that is read while its keyspace changes, with the digest that it must have.
struct Transfer(SnapshotLoader, u64);

fn advance(transfer: Option<Transfer>, source: &mut Keyspace, seed: u64) -> Option<Transfer> {
    let Some(Transfer(mut loader, digest)) = transfer else {
        source.open_snapshot();
        return Some(Transfer(SnapshotLoader::new(SEED), source.digest()));
    };
    let mut part = BytesMut::new();
    let has_more = source.read_snapshot_part(9000, &mut part);
    loader.load(&part, 1).unwrap();
    if has_more {
        return Some(Transfer(loader, digest));
    }
    drop(source.close_snapshot());
    assert_eq!(loader.finish().unwrap().digest(), digest, "seed {seed}");
    None
}

#[test]
fn replicas_agree_with_the_model_however_they_sweep() {
    for seed in 0..12 {
        let (mut rng, mut now, mut model, mut transfer) = (SplitMix::new(seed), 1 << 40, Model::default(), None);
        let mut replicas = [(); 2].map(|()| Keyspace::new(SEED));
        for step in 0..1200 {
            now += rng.below(500) as u64;
            match rng.below(12) {
                0 => {
                    let invalidation = model.invalidate(&mut rng, now);
                    replicas.iter_mut().for_each(|replica| replica.invalidate(&invalidation, None, now));
                }
                1 => _ = replicas[0].sweep(20),
                2 => {
                    for (_, key) in replicas[0].expired_keys(now, 5) {
                        replicas.iter_mut().for_each(|replica| _ = replica.remove_expired(&key, now));
                    }
                }
                3 => {
                    replicas[step % 2].savepoint();
                    (0..8).for_each(|_| Write::random(&mut rng, now).apply(&mut replicas[step % 2], now));
                    replicas[step % 2].rollback();
                }
                4 | 5 => transfer = advance(transfer, &mut replicas[seed as usize % 2], seed),
                _ => {
                    let write = Write::random(&mut rng, now);
                    model.apply(&write, now);
                    replicas.iter_mut().for_each(|replica| write.apply(replica, now));
                }
            }
            if step % 8 == 0 {
                assert_eq!(replicas[0].digest(), replicas[1].digest(), "seed {seed}");
                replicas.iter_mut().for_each(|replica| model.check(replica, now, seed));
                replicas.iter_mut().for_each(Keyspace::check_invariants);
            }
        }
        let mut moved = Keyspace::new(SEED);
        for key in (0..KEYS).map(key_of) {
            replicas[1].export(&key).inspect(|exported| moved.import(&key, exported, None).unwrap());
        }
        model.check(&mut moved, now, seed);
    }
}

fn store(keyspace: &mut Keyspace, key: &[u8], names: &[u8]) {
    let annotation = annotation(names, 0);
    keyspace.set_annotated(key, b"value", &annotation, Deadline::Clear, None);
}

fn removal(target: Target) -> Invalidation {
    Invalidation::new(target, false)
}

#[test]
fn a_sweep_leads_to_expiry_and_leaves_no_state() {
    let mut keyspace = Keyspace::new(SEED);
    (0..5000u32).for_each(|number| store(&mut keyspace, &number.to_le_bytes(), &[(number % 2) as u8]));
    keyspace.invalidate(&removal(tags(&[0].into())), None, 9);
    assert_eq!(keyspace.expired_keys(9, 1), []);
    while keyspace.sweep(100).visited > 0 {}
    assert!(!keyspace.has_pending_invalidations());
    keyspace.expired_keys(9, usize::MAX).iter().for_each(|(_, key)| _ = keyspace.remove_expired(key, 9));
    assert_eq!(keyspace.len(), 2500);
}

#[test]
fn a_tag_or_table_takes_at_most_eight_bytes() {
    let bytes = |count: u8| {
        let mut keyspace = Keyspace::new(SEED);
        let (mut lineage, names) = (Lineage::default(), Vec::from_iter((0..count).map(|row| [b't', b':', row])));
        lineage.add_tags(SEED, names.iter().map(|name| &name[..]), true);
        keyspace.set_annotated(b"key:1234567", b"value", &lineage.encode(None, Some(1), 0), Deadline::Clear, None);
        keyspace.item_bytes(b"key:1234567").unwrap()
    };
    (1..=TAGS_MAX as u8).for_each(|count| assert!(bytes(count) <= bytes(0) + 8 * usize::from(count + 1), "{count}"));
}

#[test]
fn tokens_are_void_after_what_they_must_not_overwrite() {
    let tagged = annotation(&[1], 0);
    let is_valid_after = |event: &dyn Fn(&mut Keyspace)| {
        let mut keyspace = Keyspace::new(SEED);
        let token = keyspace.grant_lease(b"key", 10, 100, 7).unwrap();
        event(&mut keyspace);
        keyspace.redeem(b"key", Token::parse(token.to_string().as_bytes()).unwrap(), &tagged, 20)
    };
    let after = |target: Target| is_valid_after(&|keyspace| keyspace.invalidate(&removal(target.clone()), None, 15));
    assert!(after(tags(&[2].into())) && after(Target::Prefix(b"other".to_vec())));
    assert!(!after(tags(&[1].into())) && !after(Target::Tagged) && !after(Target::Prefix(b"k".to_vec())));
    assert!(!after(Target::Keys([b"key".to_vec()].into())));
    // The table of tags overflows, and cannot tell any more.
    assert!(!after(tags(&(2..40).collect())));
    assert!(!is_valid_after(&|keyspace| _ = keyspace.remove(b"key")));
    assert!(!is_valid_after(&|keyspace| store(keyspace, b"key", &[])));
    assert!(!is_valid_after(&|keyspace| drop(keyspace.clear())));
    assert!(!is_valid_after(&|keyspace| {
        keyspace.select(DatabaseNo(1));
        drop(keyspace.clear_all());
        keyspace.select(DatabaseNo::FIRST);
    }));
    assert!(!is_valid_after(&|keyspace| keyspace.swap_databases(DatabaseNo(3), DatabaseNo::FIRST)));
    assert!(!is_valid_after(&|keyspace| _ = keyspace.drop_tagged()));
    assert!(is_valid_after(&|keyspace| _ = keyspace.grant_lease(b"key", 200, 100, 8)));
    assert!(is_valid_after(&|keyspace| _ = keyspace.remove_expired(b"key", 60_000)));
    assert!(!is_valid_after(&|keyspace| {
        keyspace.expired_keys(61_000, 9).iter().for_each(|(_, key)| _ = keyspace.remove_expired(key, 61_000));
    }));
}

#[test]
fn an_open_invalidation_refuses_tokens_and_arrivals_until_it_is_closed_or_abandoned() {
    for is_closed in [true, false] {
        let mut keyspace = Keyspace::new(SEED);
        let tagged = annotation(&[1], 0);
        keyspace.invalidate(&removal(tags(&[1].into())), Some(5), 10);
        let during = [b"a", b"b"].map(|key| keyspace.grant_lease(key, 11, 100, 7).unwrap());
        assert!(!keyspace.redeem(b"a", during[0], &tagged, 12));
        store(&mut keyspace, b"moved", &[1]);
        keyspace.invalidate_arrival(b"moved", 12);
        assert!(keyspace.peek(b"moved", 12).is_none());
        let later = if is_closed { 13 } else { 10 + OPEN_MS_MAX };
        assert!(!is_closed || keyspace.close_invalidation(5, later));
        assert!(!keyspace.redeem(b"b", during[1], &tagged, later));
        let token = keyspace.grant_lease(b"b", later, 100, 7).unwrap();
        assert!(keyspace.redeem(b"b", token, &tagged, later));
        assert!(!keyspace.close_invalidation(5, later));
    }
}

#[test]
fn an_invalidation_of_keys_fails_if_one_of_them_migrates_between_its_phases() {
    let place = |keyspace: &mut Keyspace, key: &[u8], partition| {
        let map =
            KeyMap { version: 1, pins: [(key.to_vec(), PartitionId(partition))].into(), ..KeyMap::initial(1, SEED) };
        keyspace.set_ownership(Ownership { partition: PartitionId(0), map: Arc::new(map) });
    };
    let closes_after = |change: &dyn Fn(&mut Keyspace)| {
        let mut keyspace = Keyspace::new(SEED);
        keyspace.invalidate(&removal(Target::Keys([b"a".to_vec(), b"b".to_vec()].into())), Some(5), 10);
        change(&mut keyspace);
        let closes = keyspace.close_invalidation(5, 12);
        assert!(!keyspace.has_open_invalidations());
        closes
    };
    let leave_and_return = |keyspace: &mut Keyspace, key: &[u8]| {
        place(keyspace, key, 1);
        keyspace.abandon_invalidations_of_migrated_keys(11);
        place(keyspace, key, 0);
    };
    assert!(closes_after(&|keyspace| place(keyspace, b"other", 1)));
    assert!(closes_after(&|keyspace| leave_and_return(keyspace, b"other")));
    assert!(!closes_after(&|keyspace| place(keyspace, b"b", 1)));
    assert!(!closes_after(&|keyspace| leave_and_return(keyspace, b"b")));
}

fn heartbeat(position: UnixMs) -> Heartbeat<'static> {
    Heartbeat { name: b"feed", progress: Some(Progress { position, lag_max_ms: 50 }), ..Heartbeat::default() }
}

#[test]
fn a_lagging_feed_hides_the_tagged_items_of_its_database() {
    let mut keyspace = Keyspace::new(SEED);
    assert!(keyspace.set_feed(&heartbeat(100)));
    drop(keyspace.clear());
    store(&mut keyspace, b"tagged", &[1]);
    store(&mut keyspace, b"plain", &[]);
    let visible = |keyspace: &Keyspace, now| [&b"tagged"[..], b"plain"].map(|key| keyspace.peek(key, now).is_some());
    assert_eq!([149, 150].map(|now| visible(&keyspace, now)), [[true, true], [false, true]]);
    assert_eq!(keyspace.freshness(b"tagged", 150), Freshness::Absent);
    keyspace.grant_lease(b"tagged", 140, 60, 1).unwrap();
    assert_eq!([149, 150].map(|now| keyspace.leased_until(b"tagged", now)), [Some(200), None]);
    keyspace.set_feed(&heartbeat(140));
    assert_eq!(visible(&keyspace, 150), [true, true]);
    keyspace.swap_databases(DatabaseNo::FIRST, DatabaseNo(1));
    keyspace.select(DatabaseNo(1));
    assert_eq!(visible(&keyspace, 999), [true, true]);
}

#[test]
fn an_item_without_tables_belongs_to_all() {
    let mut keyspace = Keyspace::new(SEED);
    store(&mut keyspace, b"key", &[1]);
    for (state, is_served) in [(TableState::Uncovered, false), (TableState::Covered, true)] {
        keyspace.set_feed(&Heartbeat { source: b"s", tables: vec![(b"other", state)], ..heartbeat(100) });
        assert_eq!(keyspace.peek(b"key", 100).is_some(), is_served);
    }
    keyspace.invalidate(&removal(Target::tables(SEED, [&b"other"[..]].into_iter())), None, 100);
    assert!(keyspace.peek(b"key", 100).is_none());
}

#[test]
fn a_feed_remembers_only_the_last_dropped_tables() {
    let mut keyspace = Keyspace::new(SEED);
    for table in 0..20u8 {
        let tables = vec![(std::slice::from_ref(&table), TableState::Covered)];
        keyspace.set_feed(&Heartbeat { source: b"s", tables, ..heartbeat(table.into()) });
    }
    let is_listed = |table: &u8| keyspace.own.feeds.of(DatabaseNo::FIRST).unwrap().lists(Tag::table(SEED, &[*table]));
    assert_eq!(Vec::from_iter((0..20).filter(is_listed)), [15, 16, 17, 18, 19]);
}

/// Grants a lease and voids it. Returns its token, and the ticket of those who came meanwhile.
fn void_lease(keyspace: &mut Keyspace, key: &[u8], seed: u64) -> (Token, Ticket) {
    keyspace.grant_lease(key, 10, 100, seed).unwrap();
    let both = (keyspace.advance_token(key).unwrap(), keyspace.ticket(key, None).unwrap());
    keyspace.remove(key);
    both
}

#[test]
fn a_value_is_shared_only_with_those_who_waited_before_its_token() {
    let mut keyspace = Keyspace::new(SEED);
    let [first, second, third] = [1, 2, 3].map(|seed| void_lease(&mut keyspace, b"key", seed));
    let foreign = void_lease(&mut Keyspace::new(SEED), b"key", 4);
    for (token, value) in [(second.0, b"2"), (first.0, b"1"), (foreign.0, b"f")] {
        keyspace.share(b"key", token, value, 20);
    }
    let offered = [first, second, third, foreign].map(|(_, ticket)| keyspace.shared_value(b"key", ticket));
    assert_eq!(offered, [Some(&b"2"[..]), None, None, None]);
    assert!(keyspace.drop_tagged());
    let after_loss = void_lease(&mut keyspace, b"key", 5);
    keyspace.share(b"key", third.0, b"3", 20);
    assert_eq!([first, after_loss].map(|(_, ticket)| keyspace.shared_value(b"key", ticket)), [None; 2]);
}

#[test]
fn shared_values_take_bounded_memory_for_a_bounded_time() {
    let mut keyspace = Keyspace::new(SEED);
    let ((_, ticket), before) = (void_lease(&mut keyspace, b"key", 1), keyspace.memory_bytes());
    for (key, length) in (0..100u8).zip([100, 100, 5000].into_iter().cycle()) {
        let (token, _) = void_lease(&mut keyspace, &[key], 1);
        keyspace.share(&[key], token, &vec![key; length], 20);
        assert_eq!(keyspace.shared_value(&[key], ticket), Some(&vec![key; length][..]));
        assert!((length..length + 1024).contains(&(keyspace.memory_bytes() - before)));
    }
    keyspace.expire_shared_values(2020);
    assert_eq!(keyspace.memory_bytes(), before);
}

#[test]
fn a_flush_of_strings_spares_the_others_also_when_they_arrive_or_lose_their_blessing() {
    use crate::collections::list::{End, ListMut};
    let mut keyspace = Keyspace::new(SEED);
    let list = keyspace.build(CollectionKind::List, |edit| ListMut(edit).push(End::Left, b"job"));
    keyspace.store_collection(b"list", list, Deadline::Clear, None);
    let keys = ["list", "blessed", "kept:1", "rewritten", "cached"].map(str::as_bytes);
    keys[1..].iter().for_each(|key| keyspace.set_string(key, b"v", Deadline::Clear, None));
    keyspace.set_blessed(b"blessed", true);
    let (flush, mut encoded) = (removal(Target::strings([larder_base::layout::Pattern::prefix(b"kept:")])), Vec::new());
    flush.encode(&mut encoded);
    assert_eq!(Invalidation::read(&mut larder_base::byte_reader::ByteReader::new(&encoded)).as_ref(), Some(&flush));

    keyspace.invalidate(&flush, Some(1), 10);
    keys[..3].iter().for_each(|key| keyspace.invalidate_arrival(key, 10));
    keyspace.set_blessed(b"blessed", false);
    keyspace.set_string(b"rewritten", b"w", Deadline::Clear, None);
    let (digest, left) = (keyspace.digest(), [true, true, true, true, false]);
    assert_eq!(keys.map(|key| keyspace.freshness(key, 11) != Freshness::Absent), left);
    while keyspace.has_pending_invalidations() {
        keyspace.sweep(100);
    }
    assert_eq!(keys.map(|key| keyspace.freshness(key, 11) != Freshness::Absent), left);
    assert_eq!(keyspace.digest(), digest);
}
