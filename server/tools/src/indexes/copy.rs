//! Gives a server the wanted search indexes. No document is ever deleted.

use super::{Channel, Index, Indexes, list};
use crate::replies::{Command, Result, command};

/// A command for an index, or why the index is not copied.
pub(crate) type Step<'a> = (&'a Index, std::result::Result<Command, &'a str>);

/// Whether an error says that an index or alias does not exist.
pub(crate) fn is_absent(error: &str) -> bool {
    let error = error.to_ascii_lowercase();
    ["unknown index", "no such index", "not found", "does not exist"].iter().any(|text| error.contains(text))
}

/// The steps from `present` to `wanted`. A present index is dropped, or loses an alias, only if `may_change` says so.
pub(crate) fn plan<'a>(
    wanted: &'a Indexes,
    present: &'a Indexes,
    drops_extra: bool,
    may_change: &dyn Fn(&Index) -> bool,
) -> Vec<Step<'a>> {
    let mut steps = Vec::new();
    // Removals come first, since an alias may have become the name of an index, or the reverse.
    for old in present.all.iter().filter(|old| may_change(old)) {
        match wanted.namesake(old) {
            // Keep an extra index if the source may lack it only because it is unlisted, or unsupported by Larder.
            None if !drops_extra || wanted.unlisted.is_some() || old.obstacle().is_some() => {}
            Some(new) if new.obstacle().is_some() => {}
            Some(new) if new.has_same_definition(old) => {
                let aliases = old.aliases.iter().flatten().filter(|_| new.aliases.is_some());
                let stale = aliases.filter(|alias| !wanted.all.iter().any(|it| it.has_alias(old.database, alias)));
                steps.extend(stale.map(|alias| (old, Ok(command!["FT.ALIASDEL", alias.0]))));
            }
            _ => steps.push((old, Ok(command!["FT.DROPINDEX", old.name.0]))),
        }
    }
    for new in &wanted.all {
        let old = present.namesake(new);
        let kept = old.filter(|old| new.has_same_definition(old));
        if let Some(reason) = new.obstacle() {
            steps.push((new, Err(reason)));
        } else if kept.is_none() && old.is_some_and(|old| !may_change(old)) {
            steps.push((new, Err("the target has another index of this name, which stays")));
        } else if kept.is_none() {
            let arguments = new.arguments.iter().map(|word| word.0.clone().into());
            steps.push((new, Ok(command!["FT.CREATE", new.name.0].into_iter().chain(arguments).collect())));
        }
        for alias in new.aliases.iter().flatten().filter(|it| kept.is_none_or(|old| !old.has_alias(new.database, it))) {
            let is_taken = present.all.iter().any(|it| it.has_alias(new.database, alias) && !may_change(it));
            let verb = if is_taken { "FT.ALIASADD" } else { "FT.ALIASUPDATE" };
            steps.push((new, Ok(command![verb, alias.0, new.name.0])));
        }
    }
    steps
}

pub(crate) struct Refusal<'a> {
    pub index: &'a Index,
    /// Whether the index's definition was refused, rather than an alias.
    pub is_of_definition: bool,
    reason: String,
}

impl Indexes {
    /// Describes the indexes and aliases that were not copied.
    pub(crate) fn describe(&self, refusals: &[Refusal<'_>]) -> Vec<String> {
        let unlisted =
            self.unlisted.iter().map(|reason| format!("search indexes that the source does not list ({reason})"));
        unlisted.chain(refusals.iter().map(|it| format!("search index {} ({})", it.index, it.reason))).collect()
    }
}

/// Runs a plan. Once a definition is refused, the further steps for that index are skipped.
pub(crate) async fn execute<'a>(server: &mut impl Channel, steps: Vec<Step<'a>>) -> Result<Vec<Refusal<'a>>> {
    let mut refusals = Vec::<Refusal<'a>>::new();
    for (index, step) in steps {
        let is_of_definition = !step.as_ref().is_ok_and(|command| command[0].starts_with(b"FT.ALIAS"));
        let reason = match step {
            _ if refusals.iter().any(|it| it.is_of_definition && it.index.has_name_of(index)) => continue,
            Err(reason) => reason.to_owned(),
            Ok(command) => {
                match (&command[0][..], server.ask(index.database, vec![command.clone()]).await?.remove(0)) {
                    (_, Ok(_)) => continue,
                    // A command may be sent twice after a failover.
                    (b"FT.DROPINDEX" | b"FT.ALIASDEL", Err(error)) if is_absent(&error) => continue,
                    (b"FT.CREATE", Err(error)) if error.contains("already exists") => {
                        match list(server).await?.namesake(index) {
                            Some(found) if found.has_same_definition(index) => continue,
                            _ => error,
                        }
                    }
                    (b"FT.CREATE", Err(error)) if error.starts_with("ERR unknown command") => {
                        "the target has no search module".to_owned()
                    }
                    (verb, Err(error)) => format!("{} {}: {error}", verb.escape_ascii(), command[1].escape_ascii()),
                }
            }
        };
        refusals.push(Refusal { index, is_of_definition, reason });
    }
    Ok(refusals)
}

/// Creates `wanted`, and keeps the server's other indexes. Describes what is not copied.
pub(crate) async fn add(server: &mut impl Channel, wanted: &Indexes, replaces: bool) -> Result<Vec<String>> {
    let present = if wanted.all.is_empty() { Indexes::default() } else { list(server).await? };
    let steps = plan(wanted, &present, false, &|_| replaces);
    Ok(wanted.describe(&execute(server, steps).await?))
}
