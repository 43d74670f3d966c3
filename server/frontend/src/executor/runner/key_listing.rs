//! KEYS and DBSIZE, which see each command whole or not at all, and take no locks. The partitions answer at different
//! moments, and their [key histories](larder_keyspace::key_history) say how to correct that.

use super::Runner;
use bytes::{Bytes, BytesMut};
use larder_base::ids::ClientId;
use larder_commands::generic::dbsize::DBSIZE;
use larder_commands::generic::keys::{KEYS, KeyFilter};
use larder_dispatch::batch::{Delivery, Failure, RoutedBatch};
use larder_dispatch::fragments::Fragment;
use larder_dispatch::rejection::Rejection;
use larder_dispatch::replies::is_busy;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::internal::key_history::{CLOSE, KEY_HISTORY, MARK, OPEN};
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::spec::DataFn;
use larder_engine::spec::lookup::CommandEntry;
use larder_keyspace::Scope;
use larder_keyspace::key_history::Cut;
use larder_protocol::{ReplyBuffer, scan};
use std::sync::Arc;

/// How often a command starts again after a history was lost, before it runs as a transaction.
pub(super) const RETRIES_MAX: usize = 2;

/// Whether a command on these partitions needs their histories. Even in one, a long KEYS lets other commands run.
pub(super) fn needs_histories(runner: &Runner, entry: &CommandEntry, fragments: &[Fragment]) -> bool {
    (entry.spec.id == KEYS.id && !fragments.is_empty() || entry.spec.id == DBSIZE.id && fragments.len() > 1)
        && runner.dispatcher.node.level() >= KEY_HISTORY.level
}

/// Answers KEYS or DBSIZE. Fails with [`Rejection::HistoryLost`] after a change of leader or a flush, or if too many
/// keys came and went.
pub(super) async fn answer(
    runner: &mut Runner,
    entry: &CommandEntry,
    run: DataFn,
    fragments: &[Fragment],
    out: &mut ReplyBuffer,
) -> Result<(), Rejection> {
    let id = runner.dispatcher.router.next_seed();
    let marked = match step(runner, fragments, id, OPEN).await {
        Ok(_) => step(runner, fragments, id, MARK).await,
        failed => failed,
    };
    if let Err(rejection) = marked {
        // A partition that has failed once is not waited for again.
        let (dispatcher, steps) = (Arc::clone(&runner.dispatcher), steps(runner, fragments, id, CLOSE));
        let close = async move { drop(dispatcher.router.deliver_all(&steps, dispatcher.now()).await) };
        runner.dispatcher.router.detach(Box::pin(close));
        return Err(rejection);
    }
    let is_keys = entry.spec.id == KEYS.id;
    let lists = if is_keys { runner.run_fragments(entry, run, fragments).await } else { Vec::new() };
    let closed = step(runner, fragments, id, CLOSE).await?;
    let lists: Result<Vec<Bytes>, _> = lists.into_iter().collect();
    let lists = lists.map_err(|failure| runner.dispatcher.router.rejection(failure, fragments[0].slot))?;
    if let Some(error) = lists.iter().find(|list| list.starts_with(b"-")) {
        out.raw(error);
        return Ok(());
    }
    let pattern = is_keys.then(|| fragments[0].command.get(0)[1].to_vec());
    let bytes = lists.iter().chain(&closed).map(Bytes::len).sum();
    let write = move |out: &mut ReplyBuffer| {
        let histories: Vec<&[u8]> = closed.iter().map(|reply| string_of(reply)).collect::<Option<_>>()?;
        let cut = Cut::of(histories.into_iter())?;
        match pattern {
            Some(pattern) => write_keys(&lists, &cut, &KeyFilter::new(&pattern), out)?,
            None => out.integer(cut.len as i64),
        }
        Some(())
    };
    runner.dispatcher.router.write_off_core(bytes, out, write).await.ok_or(Rejection::HistoryLost)
}

fn steps(runner: &Runner, fragments: &[Fragment], id: u64, step: &[u8]) -> Vec<RoutedBatch> {
    let scope = if runner.cached.map.is_single { runner.options().scope } else { Scope::OwnOnly };
    let options = CommandOptions { scope, database: runner.session.database, ..CommandOptions::default() };
    let mut bytes = BytesMut::new();
    encoded_batch::encode_words(&mut bytes, &KEY_HISTORY, options, [&id.to_le_bytes()[..], step]);
    fragments.iter().map(|it| runner.dispatcher.router.step(it.partition, bytes.clone(), ClientId::NONE)).collect()
}

/// Takes a step in all partitions, and returns their replies.
async fn step(runner: &mut Runner, fragments: &[Fragment], id: u64, step: &[u8]) -> Result<Vec<Bytes>, Rejection> {
    runner.recorder.stop();
    let steps = steps(runner, fragments, id, step);
    let delivered = runner.dispatcher.router.deliver_all(&steps, runner.dispatcher.now()).await;
    runner.read_clocks();
    let reply = |(delivery, fragment): (Delivery, &Fragment)| match delivery {
        Delivery::Applied(replies) if is_busy(&replies) => Err(Rejection::Busy),
        Delivery::Applied(replies) => Ok(replies.bytes),
        Delivery::Failed(failure) => Err(runner.dispatcher.router.rejection(failure, fragment.slot)),
        Delivery::Dirty => Err(runner.dispatcher.router.rejection(Failure::Down, fragment.slot)),
    };
    delivered.into_iter().zip(fragments).map(reply).collect()
}

/// Writes the keys of the partitions' replies. For those that have come or gone, the cut decides instead.
fn write_keys(lists: &[Bytes], cut: &Cut<'_>, filter: &KeyFilter<'_>, out: &mut ReplyBuffer) -> Option<()> {
    let (mut keys, mut count) = (out.nested(), 0);
    for list in lists {
        for element in scan::elements(list).ok()? {
            let element = element.ok()?;
            if cut.changed.is_empty() || !cut.changed.contains_key(string_of(element)?) {
                keys.raw(element);
                count += 1;
            }
        }
    }
    for (key, _) in cut.changed.iter().filter(|(key, exists)| **exists && filter.allows(key)) {
        keys.bulk(key);
        count += 1;
    }
    out.array_header(count);
    out.append(keys);
    Some(())
}
