//! Searches across the partitions, outside of transactions (`docs/internals/search-routing.md`).

mod catalog;
mod cursors;
mod deletion;
mod indexer;
mod local_step;
mod pacer;
mod rounds;

use crate::batch::{Delivery, Failure, RoutedBatch};
use crate::coordinator::Coordinator;
use crate::placement::KeyPlacement;
use crate::rejection::Rejection;
use crate::router::Router;
use bytes::{Bytes, BytesMut};
use catalog::CatalogClient;
use cursors::{Cursors, Opened, Owner};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use indexer::Indexer;
use larder_base::ids::{ClientId, DatabaseNo, PartitionId};
use larder_commands::search::documents::{DROPINDEX, TOUCH_DOCUMENTS, by_partition};
use larder_commands::search::queries::{AGGREGATE, CURSOR, count_cursors};
use larder_commands::search::step::{Step, contain};
use larder_commands::search::{Access, failed};
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::exec::cost::{Cost, OFFLOAD_COST};
use larder_engine::exec::encoded_batch::{CommandOptions, encode_words};
use larder_engine::exec::number;
use larder_engine::node::session::Session;
use larder_engine::{CommandError, CommandSpec};
use larder_keyspace::Scope;
use larder_keyspace::key_map::KeyMap;
use larder_protocol::{Args, CommandBatch, ProtocolVersion, ReplyBuffer};
use larder_search::results::{Finished, Outcome, Search};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The pause while a node's catalog or a partition's key map is behind.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// How often the background task looks for work.
const MAINTENANCE_PERIOD: Duration = Duration::from_millis(100);
/// How long FT.CURSOR DEL waits for the partitions. Otherwise their snapshots expire.
const CLOSING_TIMEOUT: Duration = Duration::from_millis(500);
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
    indexer: Indexer,
    catalog: CatalogClient,
    cursors: Cursors,
}

impl Searches {
    pub(crate) fn new(router: &Arc<Router>, coordinator: &Arc<Coordinator>, placement: &Arc<KeyPlacement>) -> Self {
        Self {
            router: Arc::clone(router),
            coordinator: Arc::clone(coordinator),
            placement: Arc::clone(placement),
            indexer: Indexer::new(router),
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
                    this.catalog.propose_fields(&this.router, &this.indexer.regular_fields(&catalog).await);
                    drop(this);
                    (env.sleep)((env.until_relaxed_tick)(MAINTENANCE_PERIOD)).await;
                }
            }
        })
    }

    /// Executes FT.SEARCH, FT.AGGREGATE, FT.INFO, FT.TAGVALS, FT.CURSOR or FT.DROPINDEX.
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
        let id = self.cursors.next_id();
        loop {
            self.catalog.await_index(&self.router, &access).await?;
            let step = contain(|| Step::begin(spec, &access, access.args))?;
            step.note_fields(access.node, 1);
            if step.request.has_cursor() {
                self.cursors.admit(None)?;
            }
            let search = Search::new(Arc::clone(&step.request), id, self.bytes_max());
            // On `None`, the index was dropped or its alias has moved, so resolve the name again.
            let Some((Finished { used, cursor }, reply)) = self.complete(session, &step, search).await? else {
                continue;
            };
            if let Some(cursor) = cursor {
                // An alias may be moved while the cursor is open.
                let (mut command, mut words) = (CommandBatch::default(), Vec::from_iter(access.args.iter()));
                words[1] = &step.record.name;
                command.push(&words);
                let opened = Opened { cursor, command };
                if let Err(refusal) = self.cursors.admit(Some(&opened)) {
                    Box::pin(self.close(&step, opened.cursor)).await;
                    return Err(refusal.into());
                }
                self.cursors.keep(id, Owner::of(session, step.record.id), opened);
            }
            self.touch(session, used).await;
            return Ok(reply);
        }
    }

    fn bytes_max(&self) -> usize {
        request_bytes_max(self.router.node.settings().live())
    }

    /// Runs the rounds of a search, and writes its reply. `None` if the index is gone, or its alias has moved.
    async fn complete(
        &self,
        session: &Session,
        step: &Step<'_>,
        mut search: Search,
    ) -> Result<Option<(Finished, Bytes)>, SearchError> {
        loop {
            let Some(answered) = self.ask_partitions(step, search).await? else { return Ok(None) };
            let (node, index, mut reply) = (Arc::clone(&self.router.node), step.record.id, reply_buffer(session));
            let cost = answered.finish_cost();
            let finish = move || {
                Ok((answered.finish(&|| count_cursors(&*node, index), &mut reply).map_err(failed)?, reply.take()))
            };
            match self.compute(cost, finish).await? {
                (Outcome::Finished(finished), reply) => return Ok(Some((finished, reply))),
                (Outcome::Continued(next), _) => search = *next,
            }
        }
    }

    /// Frees a cursor, and what the partitions keep for it.
    async fn close(&self, step: &Step<'_>, cursor: larder_search::results::Cursor) {
        if let Some(search) = Search::closing(&cursor) {
            self.router.env.timeout(CLOSING_TIMEOUT, self.ask_partitions(step, search)).await;
        }
        larder_keyspace::reclaim::later(cursor);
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
        let owner = Owner::of(session, record.id);
        let Opened { mut cursor, command } = self.cursors.take(id, owner)?;
        let step = contain(|| Step::begin(&AGGREGATE, &Access { user: None, ..access }, command.args(&[], 0)))?;
        if is(1, "del") {
            self.close(&step, cursor).await;
            return Ok(Bytes::from_static(b"+OK\r\n"));
        }
        let (count, bytes_max, mut reply) = ((count > 0).then_some(count), self.bytes_max(), reply_buffer(session));
        let cost = cursor.turn_cost(count);
        let resume = move || {
            cursor.turn_page(count);
            Ok((Search::resume(cursor, bytes_max, &mut reply).map_err(failed)?, reply.take()))
        };
        let (Finished { used, cursor }, reply) = match self.compute(cost, resume).await? {
            (Outcome::Finished(finished), reply) => (finished, reply),
            (Outcome::Continued(search), _) => {
                self.complete(session, &step, *search).await?.ok_or_else(|| access.unknown_index(&args[2]))?
            }
        };
        if let Some(cursor) = cursor {
            self.cursors.keep(id, owner, Opened { cursor, command });
        }
        self.touch(session, used).await;
        Ok(reply)
    }

    /// Counts the keys of a reply as used.
    async fn touch(&self, session: &Session, used: Vec<Bytes>) {
        for keys in used.chunks(TOUCHED_KEYS_MAX).filter(|_| !session.no_touch) {
            let (map, router) = (self.router.routes.key_map(), Arc::clone(&self.router));
            let touch = |(id, keys): (_, Vec<_>)| self.read_step(&map, id, session.database, &TOUCH_DOCUMENTS, &keys);
            let mut steps: Vec<_> = by_partition(&map, keys).into_iter().map(touch).collect();
            steps.iter_mut().for_each(|step| step.batch.is_brief = true);
            let all = async move { drop(join_all(steps.iter().map(|it| router.deliver(it, router.now()))).await) };
            // The reply does not wait for the final, partial chunk, which saves most searches a round trip.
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
        self.router.memory.note_large_search();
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
        // A keyed step completes a pending change of mode.
        step.batch.keyed = true;
        step
    }
}

/// Valkey GLIDE reads these replies only in the form of RESP2, whichever protocol it has chosen.
fn reply_buffer(session: &Session) -> ReplyBuffer {
    let is_glide = session.version == ProtocolVersion::Resp3 && session.client.is_library("Glide");
    ReplyBuffer::new(if is_glide { ProtocolVersion::Resp2 } else { session.version })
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
