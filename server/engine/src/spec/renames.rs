//! `rename-command`: the names by which clients and scripts call commands on this node.
//!
//! Only the lookup changes. Log entries and forwarded requests carry ids, and ACL rules and statistics keep the
//! original names, as in Redis.

use super::lookup::Lookup;
use super::table;
use larder_config::Rename;

/// Puts the renames into force, before the first client connects.
///
/// # Errors
/// If one names no command, or a name that is taken.
pub fn install(renames: &[Rename]) -> Result<(), String> {
    if !renames.is_empty() {
        let names = renamed(table::all().map(|spec| spec.name.to_owned()).collect(), renames)?;
        Lookup::set_client_names(names.into_iter().map(|name| &*name.leak()).collect());
    }
    Ok(())
}

/// `names` after each rename in turn. That of a disabled command is empty.
fn renamed(mut names: Vec<String>, renames: &[Rename]) -> Result<Vec<String>, String> {
    // The lookup's hash cannot tell names apart that differ only in this bit.
    let is_same =
        |one: &str, other: &str| one.bytes().map(|byte| byte | 0x20).eq(other.bytes().map(|byte| byte | 0x20));
    for Rename { from, to, place } in renames {
        let from = from.to_ascii_lowercase();
        let at = match names.iter().position(|name| *name == from && !from.is_empty()) {
            Some(at) => at,
            // A command of Redis that does not exist here cannot be called by any name.
            None if is_absent(&from) && !from.contains(['|', '@']) => continue,
            None => {
                return Err(format!("{place}: rename-command: there is no command {from}, or it is renamed already"));
            }
        };
        names[at].clear();
        if !to.is_empty() && names.iter().any(|name| is_same(name, to)) {
            return Err(format!("{place}: rename-command: the new name of {from} is that of another command"));
        }
        names[at] = to.to_ascii_lowercase();
    }
    Ok(names)
}

/// Commands and categories of Redis and Valkey that do not exist here. ACL rules and renames may name them, as their
/// ACL files do, and also commands of modules, which have a dot in their names.
const ABSENT: &[&str] = &[
    "@array",
    "@cms",
    "@cuckoo",
    "@tdigest",
    "@timeseries",
    "@topk",
    "@vectorset",
    "arcount",
    "ardel",
    "ardelrange",
    "arget",
    "argetrange",
    "argrep",
    "arinfo",
    "arinsert",
    "arlastitems",
    "arlen",
    "armget",
    "armset",
    "arnext",
    "arop",
    "arring",
    "arscan",
    "arseek",
    "arset",
    "client|capa",
    "client|import-source",
    "clusterscan",
    "cluster|addslots",
    "cluster|addslotsrange",
    "cluster|bumpepoch",
    "cluster|cancelslotmigrations",
    "cluster|count-failure-reports",
    "cluster|delslots",
    "cluster|delslotsrange",
    "cluster|failover",
    "cluster|flushslot",
    "cluster|flushslots",
    "cluster|getslotmigrations",
    "cluster|migrateslots",
    "cluster|migration",
    "cluster|replicate",
    "cluster|reset",
    "cluster|saveconfig",
    "cluster|set-config-epoch",
    "cluster|setslot",
    "cluster|slaves",
    "cluster|syncslots",
    "debug",
    "failover",
    "increx",
    "lolwut",
    "memory|malloc-stats",
    "module|load",
    "module|loadex",
    "module|unload",
    "psync",
    "script|show",
    "trimslots",
    "vadd",
    "vcard",
    "vdim",
    "vemb",
    "vgetattr",
    "vinfo",
    "vismember",
    "vlinks",
    "vrandmember",
    "vrange",
    "vrem",
    "vsetattr",
    "vsim",
    "xcfgset",
    "xidmprecord",
    "xnack",
];

pub(crate) fn is_absent(name: &str) -> bool {
    name.contains('.')
        || ABSENT.contains(&name)
        || name.split_once('|').is_some_and(|(command, _)| ABSENT.contains(&command))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renames_apply_in_turn() {
        let apply = |pairs: &[(&str, &str)]| {
            let rename =
                |(from, to): &(&str, &str)| Rename { from: (*from).into(), to: (*to).into(), place: "p".into() };
            renamed(vec!["get".into(), "set".into()], &pairs.iter().map(rename).collect::<Vec<_>>())
        };
        assert_eq!(apply(&[("GET", ""), ("set", "GET"), ("DEBUG", "")]).unwrap(), ["", "get"]);
        assert_eq!(apply(&[("get", "A"), ("a", "b")]).unwrap(), ["b", "set"]);
        for wrong in [&[("got", "")][..], &[("get", "SET")], &[("get", ""), ("", "a")], &[("get", "@"), ("set", "`")]] {
            assert!(apply(wrong).unwrap_err().starts_with("p: rename-command: "), "{wrong:?}");
        }
    }
}
