//! The rules for cluster-wide settings (decision 0038).
//!
//! CONFIG SET gives a setting its value. Each node also declares the values in its file and flags, so that an edit can
//! be distinguished from a restart with an unchanged file.

use super::command::{Applied, MetadataResponse, Refused};
use super::history::{Fingerprint, History};
use super::node_leases::wants_misses;
use super::state::MetadataState;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{Incarnation, NodeNo, ReplicaId};
use larder_config::{Values, default_of};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What the nodes are configured with.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Declarations {
    /// Counts the changes of the cluster's values.
    pub version: u64,
    /// Nodes up to this number were members when the upgrade from 0.2 was finished, and may have had different values.
    pub upgraded_through: NodeNo,
    pub by_node: BTreeMap<NodeNo, Declaration>,
    /// The values that the cluster has replaced. Empty below [`FeatureLevel::FILE_CREDENTIALS`], like the next field.
    #[serde(default, skip_serializing_if = "History::is_empty")]
    pub replaced: History,
    /// The version after each node's last declaration.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub declared_at: BTreeMap<NodeNo, u64>,
    /// The settings whose value is an earlier default, which the finish of an upgrade has stored.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub kept_defaults: BTreeSet<String>,
}

impl Declarations {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The cluster-wide settings of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Declaration {
    /// Those in its file and flags.
    pub configured: Values,
    /// The values other than defaults that it uses while the cluster has none.
    pub own: Values,
    /// From [`FeatureLevel::FILE_CREDENTIALS`] on, each start declares, even with unchanged files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start: Option<Incarnation>,
}

/// How the file and flags of a node differ from its last declaration. The node works this out, since defaults belong to
/// its program.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Edits {
    /// Settings with another value.
    pub changed: Values,
    /// Settings that are no longer given, with their defaults.
    pub removed: Values,
}

impl Edits {
    fn between(before: &Values, now: &Values) -> Self {
        let mut changed = now.clone();
        changed.retain(|name, value| before.get(name).map_or(default_of(name), String::as_str) != value);
        let removed = before.keys().filter(|name| !now.contains_key(*name));
        Self { changed, removed: removed.map(|name| (name.clone(), default_of(name).to_owned())).collect() }
    }
}

fn fingerprint(name: &str, value: &str) -> Fingerprint {
    Fingerprint::of(&[name.as_bytes(), value.as_bytes()])
}

impl MetadataState {
    /// The edits in the file and flags of a starting node that are not known to be older than the cluster's values.
    /// `revision` is its `config-revision`.
    pub fn edits_of(&self, node: NodeNo, configured: &Values, revision: u64) -> Edits {
        let (known, order) = (&self.declarations, self.credentials.compare_revision(revision));
        let before = known.by_node.get(&node).filter(|_| order.is_ge());
        let mut edits = before.map(|one| Edits::between(&one.configured, configured)).unwrap_or_default();
        let since = known.declared_at.get(&node).copied().unwrap_or_default();
        edits.changed.retain(|name, value| !known.replaced.has_ended_since(fingerprint(name, value), since));
        // A running node also declares when the upgrade is finished, which must not undo a CONFIG SET.
        let is_start = self.level >= FeatureLevel::FILE_CREDENTIALS && before.is_none_or(|one| one.start.is_some());
        if order.is_gt() && is_start {
            edits.changed.clone_from(configured);
            edits.changed.retain(|name, value| self.shared_settings.get(name) != Some(value));
        }
        edits
    }

    pub(super) fn set_cluster_settings(&mut self, mut settings: Values, only_new: bool) -> MetadataResponse {
        self.require(FeatureLevel::SHARED_SETTINGS)?;
        settings.retain(|name, _| !only_new || !self.shared_settings.contains_key(name));
        if let Some(needed) = self.loss_obstacle().filter(|_| !only_new && wants_misses(&settings)) {
            return Err(Refused::LossNeeds(needed.to_owned()));
        }
        self.declarations.kept_defaults.retain(|name| !settings.contains_key(name));
        settings.retain(|name, value| self.shared_settings.get(name) != Some(value));
        let pending = self.credentials.by_node.values().flat_map(|files| &files.pending_settings);
        for (name, value) in pending.filter(|(name, _)| settings.contains_key(*name)) {
            self.declarations.replaced.insert(fingerprint(name, value), self.declarations.version + 1);
        }
        Ok(self.put_settings(settings))
    }

    /// Whether the cluster has a value for a setting whose default is derived.
    pub fn is_set(&self, name: &str) -> bool {
        self.shared_settings.get(name).is_some_and(|value| !value.is_empty())
    }

    pub(super) fn raise_level_keeping(&mut self, to: FeatureLevel, mut defaults: Values) -> MetadataResponse {
        defaults.retain(|name, _| self.level < to && !self.is_set(name));
        let applied = self.raise_level(to)?;
        let names = Vec::from_iter(defaults.keys().cloned());
        self.put_settings(defaults);
        self.declarations.kept_defaults.extend(names);
        Ok(applied)
    }

    pub(super) fn declare_settings(&mut self, node: ReplicaId, new: Declaration, edits: Edits) -> MetadataResponse {
        self.require(FeatureLevel::CLUSTER_SETTINGS)?;
        // A repeated or late command must not undo a CONFIG SET that came in between.
        let is_current = self.nodes.get(&node.node).is_some_and(|record| record.incarnation == node.incarnation);
        if !is_current || self.declarations.by_node.get(&node.node) == Some(&new) {
            return Ok(Applied::Revision(self.revision()));
        }
        let before = self.declarations.by_node.insert(node.node, new).unwrap_or_default();
        let Edits { mut changed, mut removed } = edits;
        // A line that is deleted resets the setting if the value came from it, and no other node has that line.
        removed.retain(|name, _| {
            let value = before.configured.get(name);
            self.shared_settings.get(name) == value && self.declared().all(|(_, one)| one.configured.get(name) != value)
        });
        changed.append(&mut removed);
        self.put_settings(changed);
        let applied = self.put_settings(self.first_values());
        if self.level >= FeatureLevel::FILE_CREDENTIALS {
            self.declarations.declared_at.insert(node.node, self.declarations.version);
        }
        Ok(applied)
    }

    fn put_settings(&mut self, mut settings: Values) -> Applied {
        settings.retain(|name, value| self.shared_settings.get(name) != Some(value));
        let has_changed = !settings.is_empty();
        self.declarations.kept_defaults.retain(|name| !settings.contains_key(name));
        if self.level >= FeatureLevel::FILE_CREDENTIALS {
            let (replaced, version) = (&mut self.declarations.replaced, self.declarations.version + 1);
            for (name, before) in self.shared_settings.iter().filter(|(name, _)| settings.contains_key(*name)) {
                replaced.insert(fingerprint(name, before), version);
            }
            replaced.trim(version, |_| false);
        }
        self.shared_settings.append(&mut settings);
        if self.level < FeatureLevel::CLUSTER_SETTINGS {
            return Applied::Done;
        }
        self.declarations.version += u64::from(has_changed);
        Applied::Revision(self.revision())
    }

    fn members(&self) -> impl Iterator<Item = NodeNo> {
        self.nodes.values().filter(|node| !node.state.is_gone()).map(|node| node.no)
    }

    fn declared(&self) -> impl Iterator<Item = (NodeNo, &Declaration)> {
        self.members().filter_map(|no| Some((no, self.declarations.by_node.get(&no)?)))
    }

    /// Values for settings that have none yet: the one that all upgraded nodes use, or else that of the first later
    /// node that is configured with one. While upgraded nodes disagree, each keeps its own.
    fn first_values(&self) -> Values {
        let is_upgraded = |no: NodeNo| no <= self.declarations.upgraded_through;
        let (upgraded, later): (Vec<_>, Vec<_>) = self.declared().partition(|(no, _)| is_upgraded(*no));
        if upgraded.len() < self.members().filter(|no| is_upgraded(*no)).count() {
            return Values::new();
        }
        let own = upgraded.iter().flat_map(|(_, one)| &one.own);
        let mut values = Values::new();
        for (name, value) in own.chain(later.iter().flat_map(|(_, one)| &one.configured)) {
            let agree = upgraded.windows(2).all(|pair| pair[0].1.own.get(name) == pair[1].1.own.get(name));
            if agree && !self.shared_settings.contains_key(name) {
                values.entry(name.clone()).or_insert_with(|| value.clone());
            }
        }
        values
    }

    /// By setting, the nodes that are configured with another value than the cluster has. Where the cluster has none
    /// and the nodes use different ones, all nodes are listed, with `None` for the default.
    pub fn disagreements(&self) -> BTreeMap<String, BTreeMap<u32, Option<String>>> {
        let names: BTreeSet<&String> =
            self.declared().flat_map(|(_, one)| one.configured.keys().chain(one.own.keys())).collect();
        let nodes = |name: &String| -> BTreeMap<u32, Option<String>> {
            let Some(value) = self.shared_settings.get(name) else {
                let all: BTreeMap<_, _> = self.declared().map(|(no, one)| (no.0, one.own.get(name).cloned())).collect();
                let differ = all.values().collect::<BTreeSet<_>>().len() > 1;
                return if differ { all } else { BTreeMap::new() };
            };
            let configured = self.declared().filter_map(|(no, one)| Some((no.0, one.configured.get(name)?)));
            configured.filter(|(_, other)| *other != value).map(|(no, other)| (no, Some(other.clone()))).collect()
        };
        names.into_iter().map(|name| (name.clone(), nodes(name))).filter(|(_, nodes)| !nodes.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::MetadataCommand as Command;
    use super::super::apply_tests::running;
    use super::*;

    const NAME: &str = "timeout";

    /// Three nodes, of which the first `upgraded` ran 0.2.
    fn cluster(upgraded: u32) -> MetadataState {
        let mut state = MetadataState { level: FeatureLevel::NEWEST, ..running(3) };
        state.declarations.upgraded_through = NodeNo(upgraded);
        state
    }

    fn values(value: Option<&str>) -> Values {
        value.map(|value| (NAME.to_owned(), value.to_owned())).into_iter().collect()
    }

    fn declaration(state: &MetadataState, no: u32, value: Option<&str>) -> Command {
        let (no, configured) = (NodeNo(no), values(value));
        let edits = state.edits_of(no, &configured, 0);
        let own = values(value.filter(|value| *value != default_of(NAME)));
        let node = ReplicaId { node: no, incarnation: state.nodes[&no].incarnation };
        Command::DeclareSettings {
            node,
            declaration: Declaration { configured, own, start: Some(node.incarnation) },
            edits,
        }
    }

    /// Starts a node with this value in its file, and returns the value of the cluster.
    fn start<'a>(state: &'a mut MetadataState, no: u32, value: Option<&str>) -> Option<&'a str> {
        state.apply(declaration(state, no, value)).unwrap();
        state.shared_settings.get(NAME).map(String::as_str)
    }

    fn set(state: &mut MetadataState, value: &str) {
        state.apply(Command::SetClusterSettings { settings: values(Some(value)), only_new: false }).unwrap();
    }

    fn disagreeing(state: &MetadataState) -> Vec<u32> {
        state.disagreements().remove(NAME).unwrap_or_default().into_keys().collect()
    }

    #[test]
    fn only_an_edit_overrides_the_value_of_the_cluster() {
        let state = &mut cluster(0);
        assert_eq!(start(state, 1, None), None);
        assert_eq!(start(state, 2, Some("5")), Some("5"));
        assert_eq!(start(state, 3, Some("6")), Some("5"));
        assert_eq!(disagreeing(state), [3]);
        set(state, "7");
        assert_eq!(start(state, 2, Some("5")), Some("7"), "the same file");
        assert_eq!(start(state, 1, Some("0")), Some("7"), "a stock file that spells out the default");
        assert_eq!(disagreeing(state), [1, 2, 3]);
        let edit = declaration(state, 2, Some("8"));
        assert_eq!(start(state, 2, Some("8")), Some("8"));
        set(state, "9");
        state.apply(edit).unwrap();
        assert_eq!(state.shared_settings[NAME], "9", "a repeated command");
    }

    #[test]
    fn an_edit_does_not_bring_back_what_was_replaced_since_the_last_start() {
        let state = &mut cluster(0);
        for no in 1..=3 {
            start(state, no, Some("5"));
        }
        assert_eq!(start(state, 1, Some("6")), Some("6"));
        assert_eq!(start(state, 1, Some("5")), Some("5"), "a node takes its own edit back");
        set(state, "7");
        assert_eq!(start(state, 2, Some("6")), Some("7"));
        state.nodes.get_mut(&NodeNo(3)).unwrap().incarnation.0 += 1;
        start(state, 3, Some("5"));
        assert_eq!(start(state, 3, Some("6")), Some("6"), "the edit came after a later start");

        state.credentials.revision = 2;
        let changed = |value, revision| state.edits_of(NodeNo(1), &values(Some(value)), revision).changed.len();
        assert_eq!([changed("8", 0), changed("8", 1), changed("5", 2), changed("5", 3)], [1, 0, 0, 1]);
    }

    #[test]
    fn a_setting_is_reset_when_the_last_node_loses_its_line() {
        let state = &mut cluster(0);
        for (no, value) in [(1, "5"), (2, "5"), (3, "6")] {
            start(state, no, Some(value));
        }
        assert_eq!(start(state, 3, None), Some("5"));
        assert_eq!(start(state, 1, None), Some("5"));
        assert_eq!(start(state, 2, None), Some("0"));
    }

    #[test]
    fn upgraded_nodes_keep_their_values_until_they_agree_or_one_is_set() {
        let state = &mut cluster(2);
        assert_eq!(start(state, 1, Some("5")), None, "the second node may differ");
        let mut agreed = state.clone();
        assert_eq!(start(&mut agreed, 2, Some("5")), Some("5"));
        assert_eq!(start(state, 2, None), None);
        assert_eq!(start(state, 3, Some("6")), None, "a new node does not decide it");
        assert_eq!(disagreeing(state), [1, 2, 3]);
        assert_eq!(start(state, 2, Some("6")), Some("6"));
        assert_eq!(disagreeing(state), [1]);
    }
}
