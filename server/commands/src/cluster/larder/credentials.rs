//! What LARDER STATUS says about the nodes' passwords, users and renamed commands, and about TLS between them.

use super::status::Status;
use std::collections::{BTreeMap, BTreeSet};

impl Status {
    /// One line for each finding, with the nodes that have it.
    pub(super) fn credential_warnings(&self) -> Vec<String> {
        let reports = || self.nodes.iter().filter_map(|node| Some((node, &node.load.as_ref()?.report)));
        let renamed: BTreeSet<&String> = reports().flat_map(|(_, report)| report.renamed.iter().flatten()).collect();
        let mut findings: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for node in &self.nodes {
            for warning in self.settings.file_warnings.get(&node.no).into_iter().flatten() {
                findings.entry(warning.clone()).or_default().push(&node.client);
            }
        }
        for (node, report) in reports() {
            let is_open = |name: &&&String| report.renamed.as_ref().is_some_and(|own| !own.contains(name));
            let open = Vec::from_iter(renamed.iter().filter(is_open).map(|name| name.to_ascii_uppercase())).join(", ");
            let open = (!open.is_empty())
                .then(|| format!("clients can call {open}, which other nodes hide: add their rename-command lines"));
            report
                .tls_warning
                .clone()
                .into_iter()
                .chain(open)
                .for_each(|finding| findings.entry(finding).or_default().push(&node.client));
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
