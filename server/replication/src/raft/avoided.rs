//! The nodes that should neither lead nor hold read leases. This is a preference: they still vote, and lead where no
//! other voter can.

use larder_base::ids::NodeNo;
use parking_lot::RwLock;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub struct AvoidedNodes {
    slow: RwLock<BTreeSet<NodeNo>>,
    cordoned: RwLock<BTreeSet<NodeNo>>,
}

impl AvoidedNodes {
    pub fn set(&self, slow: BTreeSet<NodeNo>, cordoned: BTreeSet<NodeNo>) {
        (*self.slow.write(), *self.cordoned.write()) = (slow, cordoned);
    }

    pub fn contains(&self, node: NodeNo) -> bool {
        self.is_slow(node) || self.cordoned.read().contains(&node)
    }

    /// Whether a node is judged slow, so that no write should wait for it.
    pub fn is_slow(&self, node: NodeNo) -> bool {
        self.slow.read().contains(&node)
    }
}
