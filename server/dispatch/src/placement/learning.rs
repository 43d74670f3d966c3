//! Learns affinity rules: feeds the learner with the samples of all nodes, and measures the keys of each rule.

use super::KeyPlacement;
use crate::batch::Delivery;
use larder_base::byte_reader::ByteReader;
use larder_base::ids::{ClientId, PartitionId};
use larder_base::layout::Pattern;
use larder_cluster::affinity::{Facts, Learner, ROUND};
use larder_config::setting;
use larder_engine::bus::request::PeerRequest;
use larder_engine::internal::migration::RULE_SIZES;
use larder_engine::internal::transaction::reads::string_of;
use larder_metadata::{Affinity, MetadataCommand, MetadataState};
use larder_telemetry::operations::Samples;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long the partitions may take to measure the rules.
const SIZES_TIMEOUT: Duration = Duration::from_secs(3);

impl KeyPlacement {
    /// Learns and drops rules while this node is in charge of the key map, until it shuts down.
    pub(crate) async fn learn_affinity(this: Weak<Self>) {
        let mut learner = None;
        while let Some(env) = this.upgrade().map(|this| this.router.env) {
            env.next_timer_tick(ROUND).await;
            let Some(this) = this.upgrade() else { return };
            let Some(state) = this.state_if_in_charge().filter(|state| this.learns_rules(state)) else {
                this.has_learned.store(!this.may_learn(), Relaxed);
                learner = None;
                continue;
            };
            let samples = this.collect_samples().await;
            learner = match learner {
                Some(learner) => this.learn(learner, samples, &state).await,
                // The first samples may be of any age.
                None => Some(Learner::default()),
            };
            this.has_learned.store(learner.as_ref().is_some_and(Learner::has_seen_enough), Relaxed);
        }
    }

    fn may_learn(&self) -> bool {
        self.router.node.settings().get(setting!("affinity-learning")) == "yes"
            && !self.router.routes.metadata().is_some_and(|metadata| metadata.state().prepares_for_loss())
    }

    /// Whether the cluster is sharded, or may soon be, and learns its rules.
    pub(super) fn learns_rules(&self, state: &MetadataState) -> bool {
        let needs_rules = state.keys.is_busy
            || self.is_saturated.load(Relaxed)
            || state.nodes.len() > 1 && !self.wants_one_partition(state);
        needs_rules && self.may_learn()
    }

    async fn collect_samples(&self) -> Samples {
        let mut all = vec![self.router.stats.operations.take()];
        if let Some(replies) = self.router.node.ask_other_nodes(&PeerRequest::TakeSamples) {
            all.extend(replies.await.iter().filter_map(|reply| Samples::decode(reply)));
        }
        Samples::join(&all)
    }

    async fn learn(&self, mut learner: Learner, samples: Samples, state: &MetadataState) -> Option<Learner> {
        let Some(facts) = self.facts(&state.affinity).await else { return Some(learner) };
        let ((done, learned), mut affinity) = (oneshot::channel(), state.affinity.clone());
        (self.router.env.work)(Box::new(move || {
            let dropped = learner.observe(samples, &mut affinity, &facts);
            let _ = done.send((learner, affinity, dropped));
        }));
        let (learner, mut affinity, dropped) = learned.await.ok()?;
        if affinity != state.affinity {
            let Some(facts) = self.facts(&affinity).await else { return Some(learner) };
            affinity = facts.admit(&state.affinity, affinity);
            affinity.version += 1;
            // If this fails, the next round comes to the same result.
            if self.router.routes.metadata()?.propose(MetadataCommand::SetAffinity(affinity.clone())).await.is_ok() {
                for (pattern, rule) in affinity.rules.iter().filter(|rule| !state.affinity.rules.contains(rule)) {
                    tracing::info!(%pattern, group = rule.group, "learned an affinity rule");
                }
                dropped
                    .iter()
                    .for_each(|(pattern, reason)| tracing::info!(%pattern, "dropped an affinity rule: {reason}"));
            }
        }
        Some(learner)
    }

    /// The sizes and limits on which the learner bases its decisions. `None` if the rules cannot be measured.
    pub(super) async fn facts(&self, affinity: &Affinity) -> Option<Facts> {
        let (mut facts, map) =
            (Facts { now: self.router.env.unix_ms(), ..Facts::default() }, self.router.routes.sharded_map());
        if !affinity.rules.is_empty() {
            facts.rule_bytes =
                self.rule_sizes(affinity).await?.into_iter().map(|(it, (_, bytes))| (it, bytes)).collect();
            let budgets = self.router.node.status().await.loads.into_values().map(|load| load.budget_bytes);
            facts.node_bytes = budgets.filter(|bytes| *bytes > 0).min().unwrap_or(u64::MAX);
        }
        if let Some(last) = map.migrations.last().filter(|_| self.migration_lacks_memory()) {
            let moving = last.layout.rules.iter().filter(|rule| !map.layout.rules.contains(rule));
            facts.stalled = moving.map(|(pattern, _)| pattern.clone()).collect();
        }
        Some(facts)
    }

    /// The keys and bytes of each rule, wherever they are now. `None` if a partition does not answer.
    pub(super) async fn rule_sizes(&self, affinity: &Affinity) -> Option<BTreeMap<Pattern, (u64, u64)>> {
        let (map, patterns) = (self.router.routes.sharded_map(), || affinity.rules.iter().map(|(pattern, _)| pattern));
        let partitions = match () {
            () if affinity.rules.is_empty() => BTreeSet::new(),
            () if self.router.routes.is_single_partition() => [PartitionId(0)].into(),
            () if map.is_settled() && patterns().eq(map.layout.rules.iter().map(|(pattern, _)| pattern)) => {
                map.layout.rules.iter().map(|(_, partition)| *partition).collect()
            }
            () => map.partitions(),
        };
        let words: Vec<Vec<u8>> = patterns().map(|it| [&[it.is_prefix.into()], &it.bytes[..]].concat()).collect();
        let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        let steps: Vec<_> = partitions
            .into_iter()
            .map(|id| self.router.keyless_step(id, &RULE_SIZES, &words, ClientId::NONE))
            .collect();
        let mut sizes: BTreeMap<_, _> = patterns().map(|pattern| (pattern.clone(), (0, 0))).collect();
        for delivery in
            self.router.env.timeout(SIZES_TIMEOUT, self.router.deliver_all(&steps, self.router.now())).await?
        {
            let Delivery::Applied(replies) = delivery else { return None };
            let mut reader = ByteReader::new(string_of(replies.get(0))?);
            for (keys, bytes) in sizes.values_mut() {
                (*keys, *bytes) = (*keys + reader.varint()?, *bytes + reader.varint()?);
            }
        }
        Some(sizes)
    }
}
