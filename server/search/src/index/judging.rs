//! Evaluates a query on a shard incrementally, and records the results in the search's memo. Each function stops when
//! the meter's budget is spent; a later call resumes.

use super::evaluation::{Evaluation, Scope};
use super::memo::{Expansion, Memo};
use super::meter::Meter;
use super::scoring::{self, Statistics};
use super::shard::Shard;
use super::words::{Pin, Text};
use crate::query::Query;
use crate::text::excerpt;
use crate::{Error, Result};
use larder_base::clock::UnixMs;
use larder_keyspace::derived::View;
use roaring::RoaringBitmap;

/// A text scan of up to this size continues even if working memory is exhausted.
const SMALL_SCAN_BYTES: usize = 64 << 10;
/// How long a larger text scan waits for other searches to free memory before it fails.
const MEMORY_WAIT_MS: u64 = 500;
/// Factor by which a chunk of documents shrinks after it has exceeded the budget.
const CHUNK_DIVISOR: u64 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Texts {
    Ready,
    Unfinished,
    /// The search must wait for memory, or for [another search's scan](super::words::Words::choose).
    Awaited,
}

/// Indexes or scans the query's TEXT fields in the shard. With `scores`, also counts the document lengths.
pub fn provide_texts(
    shard: &mut Shard,
    memo: &mut Memo,
    items: View<'_>,
    query: &Query,
    scores: bool,
    now: UnixMs,
    meter: &Meter,
) -> Result<Texts> {
    let mut pins = Vec::with_capacity(query.sought.len());
    for sought in &query.sought {
        match shard.words.choose(sought, !meter.is_unlimited(), now, &shard.schema, &shard.documents) {
            Some(pin) => pins.push(pin),
            None => return Ok(Texts::Awaited),
        }
    }
    if !pins.iter().map(Pin::as_ptr).eq(memo.pins.iter().map(Pin::as_ptr)) {
        memo.expansions.clear();
    }
    memo.pins = pins;
    if scores {
        shard.words.begin_lengths(&shard.documents);
    }
    let is_selected = |text: &Text| text.is_among(&memo.pins);
    loop {
        let texts = shard.words.texts.iter().filter(|text| is_selected(text)).map(|text| &text.unfilled);
        let lengths = shard.words.lengths.iter().filter(|_| scores).map(|lengths| &lengths.unfilled);
        let Some(no) = texts.chain(lengths).filter_map(RoaringBitmap::min).min() else { return Ok(Texts::Ready) };
        if meter.is_spent() {
            return meter.check_time().map(|()| Texts::Unfinished);
        }
        // An eighth of the readers' memory is reserved for cursors, so that a text scan does not evict their snapshots.
        let memory = shard.charge.memory();
        let is_large = |text: &&Text| !text.is_whole() && is_selected(text) && text.bytes() > SMALL_SCAN_BYTES;
        let large = shard.words.texts.iter().find(is_large).filter(|_| !memory.fits_readers(memory.readers_max() / 8));
        match large {
            None => memo.short_since = None,
            Some(_) if !meter.is_unlimited() && now < *memo.short_since.get_or_insert(now) + MEMORY_WAIT_MS => {
                return Ok(Texts::Awaited);
            }
            Some(text) => {
                return Err(Error(format!(
                    "OOM the TEXT field `{}` has no index, and its matches do not fit in the working memory: search for \
                     rarer words, or raise maxmemory",
                    excerpt(&shard.schema.fields[text.field].name)
                )));
            }
        }
        meter.spend(shard.fill(items, no, &is_selected, scores));
        shard.recharge();
    }
}

/// Expands the query's broad patterns into terms. Returns whether all expansions are complete.
pub fn expand(scope: Scope<'_>, memo: &mut Memo) -> bool {
    if memo.expansions.is_empty() {
        memo.expansions
            .extend(scope.query.broad.iter().map(|(field, pattern)| Expansion::new(*field, pattern.clone())));
    }
    memo.expansions.iter_mut().all(|it| it.walk(scope.terms(&memo.pins, it.field), scope.meter))
}

/// Runs an evaluation among some documents, unless the work for them exceeds the `allowance`. Returns its result, and
/// the cost of that work.
pub fn attempt<T>(
    scope: Scope<'_>,
    memo: &mut Memo,
    among: &RoaringBitmap,
    allowance: u64,
    work: impl FnOnce(&mut Evaluation<'_>) -> T,
) -> Result<Option<(T, u64)>> {
    let outcome = scope.meter.attempt(allowance, || {
        memo.expansions.iter_mut().for_each(|it| it.refresh(scope.terms(&memo.pins, it.field), among, scope.meter));
        let mut evaluation = Evaluation::new(scope, memo);
        (work(&mut evaluation), evaluation.figures)
    })?;
    Ok(outcome.map(|((result, figures), cost)| {
        memo.figures.extend(figures);
        (result, cost)
    }))
}

/// Continues evaluating the filter on the visible documents that the memo has not judged, in chunks of about one slice.
/// Returns whether the pass is complete. With `statistics`, also scores the matches.
pub fn judge(
    scope: Scope<'_>,
    memo: &mut Memo,
    visible: &RoaringBitmap,
    statistics: Option<&Statistics>,
) -> Result<bool> {
    let (meter, mut unjudged) = (scope.meter, visible - &memo.judged);
    // With KNN, only the nearest documents are scored, once they are known.
    let statistics = statistics.filter(|_| scope.query.nearest.is_none());
    loop {
        unjudged.remove_range(..memo.next);
        let Some(last) = unjudged.select(memo.chunk - 1).or(unjudged.max()) else {
            memo.next = 0;
            return Ok(true);
        };
        if meter.is_spent() {
            return meter.check_time().map(|()| false);
        }
        let mut chunk = unjudged.clone();
        chunk.remove_range(last + 1..);
        let allowance = if chunk.len() == 1 { u64::MAX } else { meter.budget() };
        let outcome = attempt(scope, memo, &chunk, allowance, |evaluation| {
            let found = evaluation.matching(&scope.query.filter, &chunk);
            statistics.into_iter().for_each(|statistics| scoring::score(evaluation, &found, statistics));
            found
        })?;
        let Some((found, cost)) = outcome else {
            memo.chunk = (chunk.len() / CHUNK_DIVISOR).max(1) as u32;
            continue;
        };
        memo.matched |= found;
        memo.judged |= chunk;
        memo.next = last + 1;
        if cost < meter.budget() / CHUNK_DIVISOR {
            memo.chunk = memo.chunk.saturating_mul(2);
        }
    }
}
