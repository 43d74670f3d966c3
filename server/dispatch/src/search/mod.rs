//! Searches across the partitions, outside of transactions (`docs/internals/search-routing.md`).

mod catalog;
mod cursors;
mod deletion;
mod indexer;
mod pacer;
mod rounds;

use crate::batch::{Delivery, Failure, RoutedBatch};
use crate::coordinator::Coordinator;
use crate::placement::KeyPlacement;
use crate::rejection::Rejection;
use crate::router::Router;
use bytes::{Bytes, BytesMut};
use catalog::CatalogClient;
use cursors::{Cursors, Owner};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use indexer::Indexer;
use larder_base::ids::{ClientId, DatabaseNo, PartitionId};
use larder_commands::search::documents::{DROPINDEX, TOUCH_DOCUMENTS, by_partition};
use larder_commands::search::queries::CURSOR;
use larder_commands::search::step::{Step, contain};
use larder_commands::search::{Access, failed};
use larder_engine::exec::cost::{Cost, OFFLOAD_COST};
use larder_engine::exec::encoded_batch::{CommandOptions, encode_words};
use larder_engine::exec::number;
use larder_engine::node::session::Session;
use larder_engine::{CommandError, CommandSpec};
use larder_keyspace::Scope;
use larder_keyspace::key_map::KeyMap;
use larder_protocol::{Args, ReplyBuffer};
use larder_search::results::Finished;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The pause while a node's catalog or a partition's key map is behind.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// How often the background task looks for work.
const MAINTENANCE_PERIOD: Duration = Duration::from_millis(100);
/// How many keys are touched at a time.
const TOUCHED_KEYS_MAX: usize = 256;
/// The cost of decoding or encoding a byte of rows.
const BYTE_COST: Cost = 2;

#[derive(Debug, thiserror::Error)]
enum SearchError {
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error("a partition has not answered")]
    Undelivered(Failure),
}

pub struct Searches {
    router: Arc<Router>,
    coordinator: Arc<Coordinator>,
    placement: Arc<KeyPlacement>,
    pub(crate) indexer: Indexer,
    catalog: CatalogClient,
    cursors: Cursors,
}

impl Searches {
    pub(crate) fn new(router: &Arc<Router>, coordinator: &Arc<Coordinator>, placement: &Arc<KeyPlacement>) -> Self {
        Self {
            router: Arc::clone(router),
            coordinator: Arc::clone(coordinator),
            placement: Arc::clone(placement),
            indexer: Indexer { router: Arc::clone(router), pacer: Default::default() },
            catalog: CatalogClient::default(),
            cursors: Cursors::new(router),
        }
    }

    /// The background task that indexes keys and closes idle cursors, until the node shuts down.
    pub fn maintain(self: &Arc<Self>) -> BoxFuture<'static, ()> {
        let (this, env) = (Arc::downgrade(self), self.router.env);
        Box::pin(async move {
            while let Some(this) = Weak::upgrade(&this) {
                let catalog = this.router.node.search_catalog();
                this.cursors.expire(&catalog);
                if catalog.is_default() || !this.indexer.run_pass(&catalog).await {
                    this.catalog.propose_words(&this.router, &this.indexer.align_words(&catalog).await);
                    drop(this);
                    (env.sleep)((env.until_relaxed_tick)(MAINTENANCE_PERIOD)).await;
                }
            }
        })
    }

    /// Executes FT.SEARCH, FT.AGGREGATE, FT.INFO, FT.CURSOR or FT.DROPINDEX.
    pub fn run<'a>(
        &'a self,
        session: &'a Session,
        spec: &'static CommandSpec,
        args: Args<'a>,
        out: &'a mut ReplyBuffer,
    ) -> BoxFuture<'a, Result<(), Rejection>> {
        Box::pin(async move {
            let access = Access::of(&*self.router.node, session, spec.name, args);
            let reply = match () {
                () if std::ptr::eq(spec, &DROPINDEX) => Box::pin(self.drop_index(access)).await,
                () if std::ptr::eq(spec, &CURSOR) => Box::pin(self.use_cursor(session, access)).await,
                () => self.search(session, spec, access).await,
            };
            match reply {
                Ok(reply) => self.router.write_off_core(reply.len(), out, |out| out.raw_owned(reply)).await,
                Err(SearchError::Command(error)) => error.write(out),
                Err(SearchError::Undelivered(failure)) => return Err(self.router.rejection(failure, 0)),
            }
            Ok(())
        })
    }

    async fn search(&self, session: &Session, spec: &CommandSpec, access: Access<'_>) -> Result<Bytes, SearchError> {
        let (index, search) = loop {
            self.catalog.await_index(&self.router, &access).await?;
            let step = contain(|| Step::begin(spec, &access, access.args))?;
            // Otherwise the name no longer means this index.
            if let Some(search) = self.ask_partitions(&step).await? {
                break (step.record.id, search);
            }
        };
        let (id, mut reply) = (self.cursors.next_id(), ReplyBuffer::new(session.version));
        let cost = search.finish_cost();
        let finish = move || Ok((search.finish(id, &mut reply).map_err(failed)?, reply.take()));
        let (finished, reply) = self.compute(cost, finish).await?;
        finished.cursor.iter().try_for_each(|cursor| self.cursors.admit(cursor))?;
        self.conclude(session, index, id, finished).await;
        Ok(reply)
    }

    async fn use_cursor(&self, session: &Session, access: Access<'_>) -> Result<Bytes, SearchError> {
        let args = access.args;
        let is = |at: usize, word: &str| args[at].eq_ignore_ascii_case(word.as_bytes());
        let count = match args.len() {
            4 if is(1, "read") || is(1, "del") => 0,
            6 if is(1, "read") && is(4, "count") => number::not_negative(&args[5], CommandError::NotPositive)?,
            _ => return Err(CommandError::Syntax.into()),
        };
        let (record, _) = access.resolve(&self.router.node.search_catalog(), &args[2])?;
        let id = number::not_negative(&args[3], CommandError::InvalidCursor)? as u64;
        let cursor = self.cursors.take(id, Owner::of(session, record.id))?;
        if is(1, "del") {
            larder_keyspace::reclaim::later(cursor);
            return Ok(Bytes::from_static(b"+OK\r\n"));
        }
        let (cost, mut reply) = (cursor.bytes() as Cost * BYTE_COST, ReplyBuffer::new(session.version));
        let read = move || Ok((cursor.read((count > 0).then_some(count), id, &mut reply), reply.take()));
        let (finished, reply) = self.compute(cost, read).await?;
        self.conclude(session, record.id, id, finished).await;
        Ok(reply)
    }

    /// Keeps the rows that are left under the cursor `id`, and touches the keys of the reply.
    async fn conclude(&self, session: &Session, index: u64, id: u64, finished: Finished) {
        if let Some(cursor) = finished.cursor {
            self.cursors.keep(id, Owner::of(session, index), cursor);
        }
        for keys in finished.used.chunks(TOUCHED_KEYS_MAX).filter(|_| !session.no_touch) {
            let (map, router) = (self.router.routes.key_map(), Arc::clone(&self.router));
            let touch = |(id, keys): (_, Vec<_>)| self.read_step(&map, id, session.database, &TOUCH_DOCUMENTS, &keys);
            let mut steps: Vec<_> = by_partition(&map, keys).into_iter().map(touch).collect();
            steps.iter_mut().for_each(|step| step.batch.is_brief = true);
            let all = async move { drop(join_all(steps.iter().map(|it| router.deliver(it, router.now()))).await) };
            // The reply does not wait for the last of them, which saves most searches a round trip.
            match keys.len() {
                TOUCHED_KEYS_MAX => self.indexer.pacer.run(&self.router.env, all.boxed()).await,
                _ => self.router.detach(all.boxed()),
            }
        }
    }

    /// Does work that needs no partition: on another thread if it is expensive.
    async fn compute<T: Send + 'static>(
        &self,
        cost: Cost,
        work: impl FnOnce() -> Result<T, CommandError> + Send + 'static,
    ) -> Result<T, CommandError> {
        if cost <= OFFLOAD_COST / 2 {
            return self.indexer.pacer.run(&self.router.env, async { contain(work) }).await;
        }
        let result = self.router.env.off_core(|| contain(work)).await;
        result.unwrap_or(Err(CommandError::text("ERR the node is shutting down")))
    }

    /// A read of all keys of a partition, which fails with [`Failure::KeysMoved`] unless the mode is that of `map`.
    fn read_step(
        &self,
        map: &KeyMap,
        id: PartitionId,
        database: DatabaseNo,
        spec: &CommandSpec,
        words: &[&[u8]],
    ) -> RoutedBatch {
        let (mut bytes, scope) = (BytesMut::new(), scope_of(map));
        encode_words(&mut bytes, spec, CommandOptions { database, scope, ..Default::default() }, words.iter().copied());
        let mut step = self.router.step(id, bytes, ClientId::NONE);
        // It completes a change of mode that holds it up.
        step.batch.keyed = true;
        step
    }
}

fn scope_of(map: &KeyMap) -> Scope {
    if map.is_single { Scope::All } else { Scope::OwnOnly }
}

/// The reply to a step; `None` if the mode has changed.
fn reply_of(delivery: Delivery) -> Result<Option<Bytes>, SearchError> {
    match delivery {
        Delivery::Applied(replies) => Ok(Some(replies.bytes)),
        Delivery::Failed(Failure::KeysMoved) | Delivery::Dirty => Ok(None),
        Delivery::Failed(failure) => Err(SearchError::Undelivered(failure)),
    }
}
