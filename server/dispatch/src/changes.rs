//! LARDER CHANGES: the change feed of the whole cluster, for mirrors. The node keeps no state for it.
//!
//! ```text
//! POLL cursor                --> cluster id, losses, cursor, is complete, has a gap, records
//! READ [database key ...]    --> cluster id, losses, an item for each key
//! FETCH [database key ...]   --> the same, but a large item is only named as such
//! SLICE database key cursor  --> cluster id, losses, an item with the next slice or patch of a large value
//! ADVANCE mirror position    --> the mirror's next position; 0 if the cluster is behind this one, or keeps none
//! ```
//! A cursor has a position in the change log of each partition. One that does not answer keeps its position, and makes
//! the reply incomplete.

use crate::batch::{Delivery, RoutedBatch};
use crate::router::Router;
use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use futures::future::join_all;
use larder_base::byte_reader::ByteReader;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{ClientId, DatabaseNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_commands::cluster::larder::changes::{
    DEFERRED, DUMP_ITEMS, FETCH_ITEMS, LIST_CHANGES, Listing, MARK_CHANGES, READ_SLICE,
};
use larder_engine::CommandSpec;
use larder_engine::client::PortKind;
use larder_engine::exec::encoded_batch::{CommandOptions, encode_words};
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::node::session::Session;
use larder_keyspace::Scope;
use larder_keyspace::change_log::Position;
use larder_metadata::{Applied, MetadataCommand};
use larder_protocol::{Args, ReplyBuffer, scan};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long one partition may delay the changes of the others.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between marks in a change log. It is short while replicas move, since a new replica may soon lead.
const MARK_PERIOD_NS: u64 = 1_000_000_000;
const MARK_PERIOD_MOVING_NS: u64 = 10_000_000;
/// Limits of a READ. Its first item may be of any size; the first item of each other partition and database may take up
/// to `READ_BYTES`.
const READ_KEYS_MAX: usize = 16_384;
const READ_BYTES: u64 = 4 << 20;
/// The byte limit of a FETCH. It is lower, since one partition may have to serialize all of it under its lock.
const FETCH_BYTES: u64 = 1 << 20;
const CURSOR_BYTES_MAX: usize = 1 << 20;
const NO_DATABASE: &str = "ERR DB index is out of range";

pub struct Changes {
    pub(crate) router: Arc<Router>,
}

impl Changes {
    /// Executes LARDER CHANGES.
    pub async fn run(&self, session: &Session, args: Args<'_>, out: &mut ReplyBuffer) {
        let is = |name: &str| args[2].eq_ignore_ascii_case(name.as_bytes());
        let result = if session.user().is_some_and(|user| !user.reads_prefix(b"") || user.is_bound_to_databases()) {
            Err("NOPERM the change feed needs the permission to read all keys")
        } else if session.port != PortKind::Client {
            Err("ERR the change feed needs the client port")
        } else if self.cluster_id().is_none() {
            Err("LOADING this node has not joined its cluster yet")
        } else if is("poll") && args.len() == 4 {
            self.poll(&args[3], out).await
        } else if is("read") && args.len() % 2 == 1 {
            self.read(&DUMP_ITEMS, READ_BYTES, args.from(3), out).await
        } else if is("fetch") && args.len() % 2 == 1 {
            self.read(&FETCH_ITEMS, FETCH_BYTES, args.from(3), out).await
        } else if is("slice") && args.len() == 6 {
            self.slice(args.from(3), out).await
        } else if is("advance") && args.len() == 5 {
            self.advance(args.from(3), out).await
        } else {
            Err("ERR syntax error")
        };
        result.unwrap_or_else(|error| out.error(error));
    }

    fn step(&self, id: PartitionId, spec: &CommandSpec, options: CommandOptions, words: &[&[u8]]) -> RoutedBatch {
        let mut bytes = BytesMut::new();
        encode_words(&mut bytes, spec, options, words.iter().copied());
        let mut step = self.router.step(id, bytes, ClientId::NONE);
        // The step completes a pending change of mode, but does not wait for an election.
        (step.batch.keyed, step.batch.is_brief) = (true, true);
        step
    }

    /// The reply to a step; empty if there is none.
    async fn ask(&self, step: RoutedBatch) -> Bytes {
        match self.router.deliver(&step, self.router.now()).await {
            Delivery::Applied(replies) => replies.bytes,
            _ => Bytes::new(),
        }
    }

    fn cluster_id(&self) -> Option<[u8; 20]> {
        Some(self.router.routes.metadata()?.state().cluster.as_ref()?.id)
    }

    fn begin_reply(&self, losses: u64, elements: usize, out: &mut ReplyBuffer) {
        out.array_header(2 + elements);
        out.bulk(&self.cluster_id().unwrap_or_default());
        out.integer(losses.max(self.router.node.losses()) as i64);
    }

    /// `None` while a partition has no replicas.
    fn mark_period_ns(&self, id: PartitionId) -> Option<u64> {
        let state = self.router.routes.metadata()?.state();
        let record = state.partitions.get(id.index()).filter(|record| !record.voters.is_empty())?;
        let is_placed = |no: &_| record.voters.iter().any(|voter| voter.node == *no && !state.is_dead(record, *voter));
        let is_stable = record.planned.is_none() && record.target.iter().all(is_placed);
        Some(if is_stable { MARK_PERIOD_NS } else { MARK_PERIOD_MOVING_NS })
    }

    /// Reads the change logs of a partition, whose regions have these `positions`.
    async fn list(&self, id: PartitionId, scope: Scope, positions: &[Position]) -> Bytes {
        let Some(period_ns) = self.mark_period_ns(id) else { return Bytes::new() };
        let options = CommandOptions { scope, ..CommandOptions::default() };
        let step = self.step(id, &LIST_CHANGES, options, &[&Position::encode(positions), &period_ns.to_le_bytes()]);
        let reply = self.router.env.timeout(POLL_TIMEOUT, self.ask(step)).await.unwrap_or_default();
        if string_of(&reply).and_then(Listing::decode).is_some_and(|listing| listing.needs_mark) {
            let step = self.step(id, &MARK_CHANGES, options, &[&self.router.next_seed().to_le_bytes()]);
            let router = Arc::clone(&self.router);
            self.router.detach(async move { drop(router.deliver(&step, router.now()).await) }.boxed());
        }
        reply
    }

    async fn poll(&self, cursor: &[u8], out: &mut ReplyBuffer) -> Result<(), &'static str> {
        let routes = &self.router.routes;
        let mut positions = match cursor {
            b"0" => Vec::new(),
            _ if cursor.len() > CURSOR_BYTES_MAX => return Err("ERR invalid cursor"),
            _ => Position::decode(&mut ByteReader::new(cursor)).ok_or("ERR invalid cursor")?,
        };
        let (known, initial) = (routes.partitions().len(), routes.partitions().initial().len());
        positions.resize(known.max(positions.len()), Position::default());
        // A log moves with its region, so its position stays valid in the other mode.
        let is_merged = routes.is_switched();
        let lists = (0..known).filter(|at| !is_merged || *at == 0 || *at >= initial).map(|at| {
            let (scope, regions) = match is_merged {
                false => (Scope::OwnOnly, 1),
                true if at == 0 => (Scope::All, initial),
                true => (Scope::Nothing, 1),
            };
            self.list(PartitionId(at as u16), scope, &positions[at..at + regions]).map(move |reply| (at, reply))
        });
        let replies = join_all(lists).await;
        let (mut answered, mut in_use, mut losses, mut has_gap, mut records) = (known, initial, 0, false, Vec::new());
        for (at, reply) in replies {
            let Some(listing) = string_of(&reply).and_then(Listing::decode) else {
                answered = answered.min(at);
                continue;
            };
            // A later partition has no keys before it has a key map.
            has_gap |= listing.has_gap && (at < initial || listing.partitions > 0);
            (in_use, losses) = (in_use.max(listing.partitions as usize), losses.max(listing.losses));
            positions[at..].iter_mut().zip(listing.positions).for_each(|(old, new)| *old = new);
            records.extend_from_slice(listing.records);
        }
        self.begin_reply(losses, 4, out);
        out.bulk(&Position::encode(&positions));
        out.integer((answered >= in_use).into());
        out.integer((has_gap && (cursor == b"0" || !planted(Bug::ChangeGapIsIgnored))).into());
        out.bulk(&records);
        Ok(())
    }

    async fn read(
        &self,
        spec: &CommandSpec,
        bytes_max: u64,
        pairs: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), &'static str> {
        let (count, map) = (pairs.len() / 2, self.router.routes.key_map());
        if count > READ_KEYS_MAX {
            return Err("ERR at most 16384 keys can be read at once");
        }
        let mut groups = BTreeMap::<_, Vec<usize>>::new();
        for at in 0..count {
            let database = parse(&pairs[2 * at]).ok_or(NO_DATABASE)?;
            groups.entry((map.partition_of(&pairs[2 * at + 1]), database)).or_default().push(at);
        }
        let mut asked = Vec::new();
        for (&(id, database), places) in &groups {
            let bytes = (bytes_max * places.len() as u64 / count as u64).to_le_bytes();
            let first_bytes = if places[0] == 0 { u64::MAX } else { bytes_max }.to_le_bytes();
            let options = CommandOptions { database: DatabaseNo(database), scope: map.scope(), ..Default::default() };
            asked.push(async move {
                let mut words = vec![&bytes[..], &first_bytes];
                places.iter().for_each(|at| words.push(&pairs[2 * at + 1]));
                match self.ask(self.step(id, spec, options, &words)).await {
                    // The error does not name the unreadable key, so retry with only the first key.
                    reply if reply.starts_with(b"-ERR") => self.ask(self.step(id, spec, options, &words[..3])).await,
                    reply => reply,
                }
            });
        }
        self.answer(count, groups.values().zip(&join_all(asked).await), out);
        Ok(())
    }

    async fn advance(&self, words: Args<'_>, out: &mut ReplyBuffer) -> Result<(), &'static str> {
        const UNAVAILABLE: &str = "TRYAGAIN the metadata group cannot record the position of the mirror";
        let (mirror, seen) = parse(&words[0]).zip(parse(&words[1])).ok_or("ERR invalid position")?;
        let metadata = self.router.routes.metadata().ok_or(UNAVAILABLE)?;
        if metadata.state().level < FeatureLevel::MIRROR_POSITIONS {
            out.integer(0);
            return Ok(());
        }
        let Ok(Applied::MirrorPosition(position)) =
            metadata.propose(MetadataCommand::AdvanceMirror { mirror, seen }).await
        else {
            return Err(UNAVAILABLE);
        };
        out.integer(position as i64);
        Ok(())
    }

    async fn slice(&self, words: Args<'_>, out: &mut ReplyBuffer) -> Result<(), &'static str> {
        let (database, key) = (DatabaseNo(parse(&words[0]).ok_or(NO_DATABASE)?), &words[1]);
        let cursor: u64 = parse(&words[2]).ok_or("ERR invalid cursor")?;
        let map = self.router.routes.key_map();
        let options = CommandOptions { database, scope: map.scope(), ..Default::default() };
        let reply =
            self.ask(self.step(map.partition_of(key), &READ_SLICE, options, &[key, &cursor.to_le_bytes()])).await;
        self.answer(1, std::iter::once((&vec![0], &reply)), out);
        Ok(())
    }

    /// Writes the reply, with the items from the partitions in the order of the request.
    fn answer<'a>(
        &self,
        count: usize,
        replies: impl Iterator<Item = (&'a Vec<usize>, &'a Bytes)>,
        out: &mut ReplyBuffer,
    ) {
        let (mut items, mut losses) = (vec![None; count], 0);
        for (places, reply) in replies {
            if reply.starts_with(b"-ERR") {
                items[places[0]] = Some(&reply[..]);
            } else if let Ok(elements) = scan::elements(reply) {
                let mut elements = elements.map_while(Result::ok);
                let known = elements.next().and_then(string_of).and_then(|bytes| ByteReader::new(bytes).u64());
                losses = losses.max(known.unwrap_or(0));
                places.iter().zip(elements).for_each(|(at, item)| items[*at] = Some(item));
            }
        }
        self.begin_reply(losses, count, out);
        for item in items {
            match item {
                Some(b"$-1\r\n") => out.null(),
                Some(item) => out.raw(item),
                None => out.integer(DEFERRED),
            }
        }
    }
}

fn parse<T: std::str::FromStr>(word: &[u8]) -> Option<T> {
    std::str::from_utf8(word).ok()?.parse().ok()
}
