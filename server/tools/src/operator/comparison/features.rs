//! Finds what another server uses and Larder lacks: commands, modules and options of search indexes.

use crate::endpoint::model::{Error, Result};
use crate::endpoint::server::Server;
use crate::endpoint::{Endpoint, info};
use crate::import::survey;
use crate::replies::{is_transient, retry};
use crate::{report_warning, say};
use larder_client::Value;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// Prefixes of the commands that replicas, modules and Larder's own tools send.
const INTERNAL: [&str; 7] = ["psync", "ft._", "ft.aliaslist", "ft.syndump", "tfunction|list", "_ft.", "search."];
/// Commands for running a server, on which applications do not depend.
const ADMINISTRATIVE: [&str; 8] =
    ["cluster", "debug", "failover", "ft.config", "lolwut", "memory", "module", "trimslots"];
/// Distributions load these modules by default, so they count only if a command with the prefix was called.
const BUNDLED: [(&str, &[&str]); 4] = [
    ("timeseries", &["ts."]),
    ("vectorset", &["v"]),
    ("bf", &["cf.", "cms.", "topk.", "tdigest."]),
    ("redisgears_2", &["tf"]),
];

#[derive(Default, Serialize)]
pub(super) struct Unsupported {
    /// The unsupported commands, with their call counts.
    commands: BTreeMap<String, u64>,
    administrative_commands: BTreeMap<String, u64>,
    modules: BTreeSet<String>,
    /// Search indexes that Larder cannot hold, and other data outside keys.
    module_data: BTreeSet<String>,
}

/// The entries of a reply to COMMAND, subcommands included, by their names such as `config|get`.
pub(super) fn command_entries(reply: &Value) -> BTreeMap<&str, &[Value]> {
    let mut entries = BTreeMap::new();
    for fields in reply.as_slice().unwrap_or_default().iter().filter_map(Value::as_slice) {
        entries.extend(fields.first().and_then(Value::as_str).map(|name| (name, fields)));
        entries.extend(fields.get(9).into_iter().flat_map(command_entries));
    }
    entries
}

/// Classifies the error of a direct connection.
pub(super) fn error_at(server: &Server, error: &larder_client::Error) -> Error {
    let reason = format!("{}: {error}", server.address);
    match error {
        larder_client::Error::Reply(text) if !is_transient(text) => Error::Fatal(reason),
        _ => Error::Transient(reason),
    }
}

impl Unsupported {
    /// `commands` is Larder's reply to COMMAND.
    pub async fn find(servers: &[Server], commands: &Value) -> Result<Self> {
        let (mut found, known) = (Self::default(), command_entries(commands));
        for server in servers {
            let ask = async || {
                let mut connection = server.connect_plainly().await?;
                let calls = info::section(&mut connection, "commandstats").await?;
                let modules = info::section(&mut connection, "modules").await?;
                let data = survey::module_data(server, |text| report_warning(format!("warning: {text}"))).await?;
                Ok((calls + &modules, data))
            };
            let (text, data) = retry(async || ask().await.map_err(|error| error_at(server, &error))).await?;
            if !text.contains("cmdstat_") {
                report_warning(format!("warning: {} does not report which commands it has run", server.address));
            }
            found.add(&text, |name| known.contains_key(name));
            found.module_data.extend(data.iter().map(ToString::to_string));
        }
        for index in retry(async || Endpoint::indexes_of_all(servers).await).await?.all {
            found.module_data.extend(index.obstacle().map(|reason| format!("search index {index} ({reason})")));
        }
        Ok(found)
    }

    fn add(&mut self, info: &str, is_known: impl Fn(&str) -> bool) {
        let has_prefix = |name: &str, prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
        for (name, rest) in info.lines().filter_map(|line| line.strip_prefix("cmdstat_")?.split_once(":calls=")) {
            let name = name.to_ascii_lowercase();
            let calls: u64 = rest.split(',').next().and_then(|calls| calls.parse().ok()).unwrap_or(0);
            if calls > 0 && !is_known(&name) && !has_prefix(&name, &INTERNAL) {
                let is_administrative = name.split('|').next().is_some_and(|name| ADMINISTRATIVE.contains(&name));
                let list = if is_administrative { &mut self.administrative_commands } else { &mut self.commands };
                *list.entry(name).or_default() += calls;
            }
        }
        let used = survey::modules(info).filter(|module| match BUNDLED.iter().find(|(name, _)| name == module) {
            Some((_, prefixes)) => self.commands.keys().any(|command| has_prefix(command, prefixes)),
            None => !survey::KNOWN_MODULES.contains(module),
        });
        self.modules.extend(used.map(str::to_owned));
    }

    pub fn affects_applications(&self) -> bool {
        !self.commands.is_empty() || !self.module_data.is_empty()
    }

    pub fn print(&self) {
        let calls = |commands: &BTreeMap<String, u64>| -> BTreeSet<String> {
            commands
                .iter()
                .map(|(name, calls)| format!("{} (calls: {calls})", name.to_uppercase().replace('|', " ")))
                .collect()
        };
        for (what, lines) in [
            ("commands", &calls(&self.commands)),
            ("administrative commands", &calls(&self.administrative_commands)),
            ("modules", &self.modules),
            ("data of modules", &self.module_data),
        ] {
            if !lines.is_empty() {
                say(format_args!("{what} that Larder lacks:"));
                lines.iter().for_each(|line| say(format_args!("  {line}")));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn bundled_modules_count_only_if_they_are_used() {
        let calls = ["get", "TS.ADD", "FT._LIST", "psync", "module|load"]
            .map(|name| format!("cmdstat_{name}:calls=2,usec=1\r\n"));
        let modules = ["search", "timeseries", "ReJSON", "graph"].map(|name| format!("module:name={name},ver=1\r\n"));
        let mut found = Unsupported::default();
        found.add(&(calls.concat() + &modules.concat()), |name| name == "get");
        assert_eq!(json!([found.commands, found.administrative_commands]), json!([{"ts.add": 2}, {"module|load": 2}]));
        assert_eq!(json!(found.modules), json!(["graph", "timeseries"]));
        assert!(found.affects_applications());
    }
}
