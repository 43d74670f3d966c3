//! Asks a server for its search indexes.

use super::ft_info::{self, words};
use super::{Fidelity, Index, Indexes, is_absent};
use crate::replies::{Command, Error, Reply, Result, command, is_unavailable, text_of};
use larder_base::text::Text;
use larder_client::Value;

/// A way to send commands to a server.
pub(crate) trait Channel {
    fn is_larder(&self) -> bool;

    /// Returns one reply per command. If the database cannot be selected, each reply is that error.
    async fn send(&mut self, database: u16, commands: Vec<Command>) -> Result<Vec<Reply>>;

    /// Like `send`, but a reply that says the server is unavailable becomes a transient error.
    async fn ask(&mut self, database: u16, commands: Vec<Command>) -> Result<Vec<Reply>> {
        let replies = Box::pin(self.send(database, commands)).await?;
        match replies.iter().filter_map(|reply| reply.as_ref().err()).find(|error| is_unavailable(error)) {
            Some(error) => Err(Error::Transient(format!("search indexes: {error}"))),
            None => Ok(replies),
        }
    }
}

/// Lists a server's search indexes. The list is empty if the server has no search module.
pub(crate) async fn list(server: &mut impl Channel) -> Result<Indexes> {
    let request = if server.is_larder() { command!["LARDER", "INDEXES"] } else { command!["FT._LIST"] };
    let mut found = Indexes::default();
    match server.ask(0, vec![request]).await?.remove(0) {
        Ok(reply) if server.is_larder() => {
            let all = reply.as_slice().and_then(|entries| entries.iter().map(of_larder).collect());
            found.all = all.ok_or_else(|| Error::Fatal("LARDER INDEXES: the reply is malformed".into()))?;
        }
        Ok(names) => {
            found.all = describe(server, 0, &names).await?;
            // Redis has indexes only in database 0, and lists them in each.
            let info = sections(server, ["server", "keyspace"]).await?;
            let used = info.lines().filter_map(|line| line.strip_prefix("db")?.split_once(":keys")?.0.parse().ok());
            for database in Vec::from_iter(used.filter(|it: &u16| *it > 0 && info.contains("valkey_version:"))) {
                match server.ask(database, vec![command!["FT._LIST"]]).await?.remove(0) {
                    Ok(names) => found.all.extend(describe(server, database, &names).await?),
                    Err(reason) => found.unlisted = Some(reason),
                }
            }
        }
        Err(reason) => {
            // INFO counts the indexes even for a user who may not list them.
            let info = sections(server, ["modules", "search"]).await?;
            let count = info.lines().find_map(|line| line.strip_prefix("search_number_of_indexes:"));
            found.lacks_search = count.is_none() && reason.starts_with("ERR unknown");
            found.unlisted = count.map_or(reason.starts_with("NOPERM"), |count| count != "0").then_some(reason);
        }
    }
    Ok(found)
}

async fn sections(server: &mut impl Channel, names: [&str; 2]) -> Result<String> {
    Ok(server.ask(0, names.map(|name| command!["INFO", name]).into()).await?.iter().flatten().map(text_of).collect())
}

fn sorted_texts(list: &Value) -> Vec<Text> {
    let mut all = Vec::from_iter(list.as_slice().unwrap_or_default().iter().flat_map(words).map(Text));
    all.sort_unstable();
    all
}

fn of_larder(entry: &Value) -> Option<Index> {
    let [database, name, arguments, aliases, ..] = entry.as_slice()? else { return None };
    Some(Index {
        database: database.as_i64()?.try_into().ok()?,
        name: Text(name.as_bytes()?.to_vec()),
        arguments: words(arguments).into_iter().map(Text).collect(),
        aliases: Some(sorted_texts(aliases)),
        fidelity: Fidelity::Verbatim,
    })
}

async fn describe(server: &mut impl Channel, database: u16, names: &Value) -> Result<Vec<Index>> {
    let (names, mut all) = (sorted_texts(names), Vec::new());
    let questions = |name: &Text| ["FT.INFO", "FT.ALIASLIST", "FT.SYNDUMP"].map(|question| command![question, name.0]);
    let commands = names.iter().flat_map(questions).collect();
    let replies = server.ask(database, commands).await?;
    for (name, [info, aliases, synonyms]) in names.into_iter().zip(replies.as_chunks::<3>().0) {
        if info.as_ref().is_err_and(|error| is_absent(error)) {
            continue;
        }
        let derived = info.as_ref().map_err(Clone::clone).and_then(ft_info::arguments);
        let arguments = derived.iter().flatten().cloned().map(Text).collect();
        let aliases = aliases.as_ref().ok().map(sorted_texts);
        let index = Index { database, name, arguments, aliases, fidelity: Fidelity::Derived };
        let has_synonyms = synonyms.as_ref().is_ok_and(|list| !sorted_texts(list).is_empty());
        let obstacle = derived.err().or_else(|| Some(index.schema().err()?.0.trim_start_matches("ERR ").to_owned()));
        let obstacle = obstacle.or_else(|| has_synonyms.then(|| "synonyms are not supported".to_owned()));
        all.push(Index { fidelity: obstacle.map_or(Fidelity::Derived, Fidelity::Unsupported), ..index });
    }
    Ok(all)
}
