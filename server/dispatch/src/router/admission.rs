//! The checks that a sub-batch passes where it runs: memory, CLIENT PAUSE, and the scripts that it names.

use super::Router;
use crate::batch::EncodedBatch;
use crate::clock::ClockReading;
use crate::rejection::Rejection;
use crate::watched_keys::WatchedKeys;
use larder_commands::scripting::eval::unknown_digest;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::scripting::propagation;
use larder_engine::spec::read_only_scripts;
use larder_engine::spec::table::FIRST_INTERNAL_ID;
use larder_replication::partition::{Partition, Refusal, SubBatchOutcome, growing_databases};
use std::sync::Arc;

impl Router {
    /// Whether CLIENT PAUSE for writes holds back an encoded batch.
    pub fn is_held_by_pause(&self, batch: &EncodedBatch) -> bool {
        let clients = self.node.clients();
        let mut reader = BatchReader::new(&batch.bytes);
        while let Ok(Some(command)) = reader.next_command() {
            let writes = command.spec.handler.data().is_some_and(|(_, writes)| writes);
            if writes
                && command.spec.id < FIRST_INTERNAL_ID
                && !read_only_scripts::is_declared(&clients.scripts, command.spec, command.args)
            {
                return true;
            }
        }
        false
    }

    pub(crate) async fn admit_and_run(
        &self,
        partition: &Arc<Partition>,
        batch: &EncodedBatch,
        watched: Option<&WatchedKeys>,
        now: ClockReading,
    ) -> SubBatchOutcome {
        let admitted = !(batch.denyoom || batch.scripts) || self.has_memory_for(partition, batch);
        if batch.denyoom && !admitted {
            return SubBatchOutcome::Refused(Refusal::OutOfMemory);
        }
        if !batch.scripts {
            return self.run_in_turn(partition, batch, watched, now).await;
        }
        Box::pin(async {
            self.fetch_scripts(batch).await;
            let batch = EncodedBatch { is_full: !admitted, ..batch.clone() };
            self.run_in_turn(partition, &batch, watched, ClockReading { boot_ns: now.boot_ns, ..self.now() }).await
        })
        .await
    }

    /// The error for a write that finds the memory full.
    pub fn out_of_memory(&self) -> Rejection {
        Rejection::OutOfMemory(self.node.settings().live().oom_cause())
    }

    /// Whether there is memory for the writes of an encoded batch.
    pub(crate) fn has_memory_for(&self, partition: &Partition, batch: &EncodedBatch) -> bool {
        self.memory.admit(partition) && self.memory.may_grow_all(growing_databases(&batch.bytes))
    }

    /// Asks the other nodes for scripts that the batch names and this node does not know.
    pub(crate) async fn fetch_scripts(&self, batch: &EncodedBatch) {
        let scripts = &self.node.clients().scripts;
        let mut digests = Vec::new();
        let mut reader = BatchReader::new(&batch.bytes);
        while let Ok(Some(command)) = reader.next_command() {
            digests.extend(unknown_digest(scripts, command.spec, command.args).map(<[u8]>::to_vec));
        }
        for digest in digests {
            Box::pin(propagation::find(&self.node, &digest)).await;
        }
    }
}
