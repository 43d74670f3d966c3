//! A search in a coordinator-run transaction. All partitions are locked, so no key migrates. Each answers its step in
//! a dry run, after the transaction's writes so far.

use super::{Call, Command, Run, Stop};
use crate::coordinator::supply::Demand;
use bytes::Bytes;
use larder_commands::search::documents::{TOUCH_DOCUMENTS, by_partition};
use larder_commands::search::failed;
use larder_commands::search::queries::{AtomicCaller, finish_at_once};
use larder_commands::search::step::{Answer, SEARCH_STEP, contain};
use larder_engine::CommandError;
use larder_engine::exec::cost::Cost;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::internal::transaction::program::Step;
use larder_engine::node::node_of;
use larder_protocol::ReplyBuffer;
use larder_search::results::Search;
use std::sync::Arc;

/// Ends the command, or the whole run.
enum Interruption {
    Error(CommandError),
    Stop(Stop),
}

impl From<CommandError> for Interruption {
    fn from(error: CommandError) -> Self {
        Self::Error(error)
    }
}

impl From<Stop> for Interruption {
    fn from(stop: Stop) -> Self {
        Self::Stop(stop)
    }
}

pub(super) async fn call(run: &mut Run<'_>, call: Call<'_>) -> Result<Bytes, Stop> {
    let mut out = ReplyBuffer::new(call.options.version);
    match search(run, call, &mut out).await {
        Ok(()) => {}
        Err(Interruption::Stop(stop)) => return Err(stop),
        Err(Interruption::Error(error)) => {
            out.truncate(0);
            error.write(&mut out);
        }
    }
    Ok(out.take())
}

async fn search(
    run: &mut Run<'_>,
    Call { spec, options, args }: Call<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Interruption> {
    let (setup, origin) = (run.setup, run.databases.origin(options.database));
    let node = node_of(&setup.scripts).ok_or(Stop::Cancelled)?;
    let caller = AtomicCaller { node: &*node, user: options.user, client: setup.client, database: options.database };
    let step = contain(|| caller.begin(spec, args))?;
    let mut search = Search::new(Arc::clone(&step.request), 0, setup.bytes_max);
    loop {
        let command = step.with_words(&setup.env, &[], &search.header(&|_| true), 0, |words| {
            Command::new(&SEARCH_STEP, options, words.iter().copied())
        });
        let replies = if origin.is_some() {
            let written = run.written()?;
            run.read_partitions(command.call(), &written).await?
        } else {
            // All keys of a database that was flushed are in the scratch keyspace.
            vec![run.execute(command.call(), &[], 0, None)?.0]
        };
        for reply in replies {
            // If a node's catalog differs, the transaction releases its locks and starts again.
            let rows = Answer::decode(&reply)?.rows.ok_or(Stop::Cancelled)?;
            run.spend(rows.len() as Cost)?;
            contain(|| search.absorb(rows).map_err(failed))?;
        }
        if !search.end_round() {
            break;
        }
    }
    run.spend(search.finish_cost())?;
    let used = contain(|| finish_at_once(&*node, &step, search, out))?;
    if let Some(database) = origin.filter(|_| !options.no_touch && !used.is_empty()) {
        let (options, mut demand) = (CommandOptions { database, ..options }, Demand::default());
        let touch = Step { spec: &TOUCH_DOCUMENTS, options, seed: 0, now: run.inputs.now, wants_reply: true };
        by_partition(&setup.map, &used).into_iter().for_each(|(id, keys)| touch.encode_words(demand.dry_run(id), keys));
        run.demand(demand).await?;
    }
    Ok(())
}
