//! Affinity rules: feeds the learner with the samples of all nodes, and executes LARDER AFFINITY.

mod command;
pub(crate) mod sampling;

use super::Dispatcher;
use super::route::Delivery;
use futures::future::join_all;
use larder_base::byte_reader::ByteReader;
use larder_base::ids::{ClientId, PartitionId};
use larder_base::layout::Pattern;
use larder_cluster::affinity::{Facts, Learner, ROUND};
use larder_config::setting;
use larder_engine::bus::request::PeerRequest;
use larder_engine::internal::migration::RULE_SIZES;
use larder_engine::internal::transaction::reads::string_of;
use larder_metadata::{MetadataCommand, MetadataState};
use larder_telemetry::operations::Samples;
use std::collections::BTreeMap;
use std::sync::Weak;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a partition may take to measure its rules.
const SIZES_TIMEOUT: Duration = Duration::from_secs(1);

impl Dispatcher {
    /// Learns and drops rules while this node is in charge of the key map, until it shuts down.
    pub(super) async fn learn_affinity(this: Weak<Self>) {
        let mut learner = None;
        while let Some(env) = this.upgrade().map(|this| this.env) {
            env.next_timer_tick(ROUND).await;
            let Some(this) = this.upgrade() else { return };
            let is_wanted = this.node.settings().get(setting!("affinity-learning")) == "yes";
            let state =
                this.state_if_in_charge().filter(|it| is_wanted && it.nodes.len() > 1 && !this.wants_one_partition(it));
            let Some(state) = state else {
                this.has_learned.store(!is_wanted, Relaxed);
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

    async fn collect_samples(&self) -> Samples {
        let mut all = vec![self.stats.operations.take()];
        if let Some(replies) = self.node.ask_other_nodes(&PeerRequest::TakeSamples) {
            all.extend(replies.await.iter().filter_map(|reply| Samples::decode(reply)));
        }
        Samples::join(&all)
    }

    async fn learn(&self, mut learner: Learner, samples: Samples, state: &MetadataState) -> Option<Learner> {
        let facts = Facts {
            now: self.env.unix_ms(),
            node_bytes: state.hosts().iter().map(|node| node.weight).min().unwrap_or(u64::MAX),
            rule_bytes: self
                .rule_sizes(state)
                .await
                .into_iter()
                .map(|(pattern, (_, bytes))| (pattern, bytes))
                .collect(),
        };
        let ((done, learned), mut affinity) = (oneshot::channel(), state.affinity.clone());
        (self.env.work)(Box::new(move || {
            let dropped = learner.observe(samples, &mut affinity, &facts);
            let _ = done.send((learner, affinity, dropped));
        }));
        let (learner, mut affinity, dropped) = learned.await.ok()?;
        if affinity != state.affinity {
            affinity.version += 1;
            // If this fails, the next round comes to the same result.
            if self.routes.metadata()?.propose(MetadataCommand::SetAffinity(affinity.clone())).await.is_ok() {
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

    /// The keys and bytes of each planned rule whose partition answers.
    async fn rule_sizes(&self, state: &MetadataState) -> BTreeMap<Pattern, (u64, u64)> {
        let mut by_partition: BTreeMap<PartitionId, Vec<&Pattern>> = BTreeMap::new();
        for (pattern, partition) in state.plan.iter().flat_map(|plan| &plan.layout.rules) {
            by_partition.entry(*partition).or_default().push(pattern);
        }
        let asked = by_partition.into_iter().map(|(partition, patterns)| async move {
            let words: Vec<Vec<u8>> =
                patterns.iter().map(|it| [&[it.is_prefix.into()], &it.bytes[..]].concat()).collect();
            let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
            let step = self.keyless_step(partition, &RULE_SIZES, &words, ClientId::NONE);
            let delivery = self.env.timeout(SIZES_TIMEOUT, self.deliver(&step, self.now())).await?;
            let Delivery::Applied(replies) = delivery else { return None };
            let mut reader = ByteReader::new(string_of(replies.get(0))?);
            let sizes =
                patterns.into_iter().map(|pattern| Some((pattern.clone(), (reader.varint()?, reader.varint()?))));
            sizes.collect::<Option<Vec<_>>>()
        });
        join_all(asked.collect::<Vec<_>>()).await.into_iter().flatten().flatten().collect()
    }
}
