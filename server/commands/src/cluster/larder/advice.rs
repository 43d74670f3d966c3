//! The commands that `larder status` recommends. Each can be run as printed, and is only suggested when it would be
//! accepted.

use super::status::{NodeStatus, Status};
use larder_base::limits::METADATA_VOTERS_MAX;

impl Status {
    /// A command line addressed to the responding node.
    pub(super) fn command(&self, words: &str) -> String {
        let me = self.nodes.iter().find(|node| node.id == self.me).map_or("", |node| &node.client);
        format!("`larder {words} --node {me}`")
    }

    fn members(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().filter(|node| !matches!(node.state.as_str(), "down" | "left"))
    }

    /// Whether the metadata group has a majority, whichever of the members are its voters.
    fn has_majority(&self) -> bool {
        2 * self.members().filter(|node| !node.connected).count() < self.members().count().min(METADATA_VOTERS_MAX)
    }

    /// Whether all replicas are in place and reachable. Only then can the mode change.
    fn is_steady(&self) -> bool {
        self.moves.is_empty() && self.members().all(|node| node.connected && node.state == "up")
    }

    pub(super) fn removal_advice(&self, id: &str) -> String {
        let force = if self.has_majority() { "" } else { " --force-quorum" };
        self.command(&format!("remove{force} {id}"))
    }

    pub(super) fn finishing_advice(&self) -> String {
        match self.has_majority() {
            true => format!(". {} ends the upgrade; so does an hour's wait", self.command("upgrade --finish")),
            false => String::new(),
        }
    }

    /// What sharded mode means for applications.
    pub fn cost_of_spreading(&self) -> &'static str {
        "all commands keep working, but those on several partitions are slower"
    }

    pub(super) fn spreading_advice(&self) -> String {
        match self.is_steady() {
            true => format!(". {} gives it some; {}", self.command("keys spread"), self.cost_of_spreading()),
            false => String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stub_node::topology;
    use larder_engine::node::ClusterStatus;

    /// The status of three nodes, of which `away` are unreachable.
    fn status(away: usize, cluster: ClusterStatus) -> Status {
        let mut topology = topology(3, &[1, 1]);
        topology.nodes[3 - away..].iter_mut().for_each(|node| node.connected = false);
        Status::new(&topology, cluster)
    }

    #[test]
    fn without_a_majority_a_node_is_removed_by_force() {
        let advice = |away| status(away, ClusterStatus::default()).removal_advice("03");
        assert_eq!(advice(1), "`larder remove 03 --node 127.0.0.1:6379`");
        assert_eq!(advice(2), "`larder remove --force-quorum 03 --node 127.0.0.1:6379`");
        assert_eq!(status(2, ClusterStatus::default()).finishing_advice(), "");
    }

    #[test]
    fn keys_are_moved_only_where_that_can_be_done() {
        let (whole, broken) = (status(0, ClusterStatus::default()), status(1, ClusterStatus::default()));
        assert!(whole.spreading_advice().contains("keys spread"));
        assert_eq!(broken.spreading_advice(), "");
    }
}
