//! What LARDER STATUS says about the passwords and users in the nodes' files.

use super::status::Status;
use std::collections::BTreeMap;

impl Status {
    /// One line for each finding about a file, with the nodes that have it.
    pub(super) fn credential_warnings(&self) -> Vec<String> {
        let mut findings: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for node in &self.nodes {
            for warning in self.settings.file_warnings.get(&node.no).into_iter().flatten() {
                findings.entry(warning).or_default().push(&node.client);
            }
        }
        findings.iter().map(|(warning, nodes)| format!("at {}: {warning}", nodes.join(", "))).collect()
    }

    pub(super) fn rollout_note(&self) -> Option<String> {
        let waiting = self.settings.credentials_rollout.as_ref()?;
        let nodes = self.nodes.iter().filter(|node| waiting.contains(&node.no));
        let end = match nodes.map(|node| &*node.client).collect::<Vec<_>>().join(", ").as_str() {
            "" => "credentials-grace has passed".to_owned(),
            nodes => format!("these nodes have restarted with the new files: {nodes}"),
        };
        Some(format!("old and new credentials are both valid until {end}"))
    }
}
