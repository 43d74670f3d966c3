//! `larder affinity`.

use super::Remote;
use crate::{Outcome, misconfigured, say};
use clap::ArgMatches;
use larder_base::layout::Pattern;
use serde_json::json;

pub(super) async fn run(remote: &mut Remote, matches: &ArgMatches) -> Outcome {
    let action = matches.get_one::<String>("ACTION").map_or("list", String::as_str);
    let patterns: Vec<&str> = matches.get_many::<String>("PATTERN").into_iter().flatten().map(String::as_str).collect();
    let group = match (action, matches.get_one::<String>("group"), patterns.first()) {
        ("list", None, None) => {
            let words = ["LARDER", "AFFINITY", "LIST", "JSON"];
            say(remote.call(&words[..3 + usize::from(remote.json)]).await?.trim_end());
            return Ok(());
        }
        ("add", None, Some(first)) => Some(Pattern::parse(first.as_bytes()).map_err(misconfigured)?.group_name()),
        ("add", group, _) | ("drop", group @ None, _) => group.cloned(),
        _ => return Err(misconfigured("only add takes --group, and list takes no pattern")),
    };
    let words = ["LARDER", "AFFINITY", action].into_iter().chain(group.as_deref()).chain(patterns.iter().copied());
    remote.call(&words.collect::<Vec<_>>()).await?;
    match (remote.json, group) {
        (true, Some(group)) => say(json!({ "added": patterns, "group": group })),
        (true, None) => say(json!({ "dropped": patterns })),
        (false, Some(group)) => say(format!("added to the group {group}; larder affinity list shows the progress")),
        (false, None) => say("dropped; the keys migrate back in the background"),
    }
    Ok(())
}
