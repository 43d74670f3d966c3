//! The URL of the other server of an import, export, comparison or promotion, and the keys that are selected there.

use super::tls;
use crate::endpoint::Endpoint;
use crate::endpoint::model::Scope;
use crate::endpoint::origin::Origin;
use crate::endpoint::server::Server;
use crate::{ExitError, Failure, Outcome, misconfigured, report_warning};
use clap::{ArgMatches, Command};
use larder_client::Url;
use std::ffi::OsString;

/// The server of a URL. No error repeats the URL, which may have a password.
pub(super) fn origin_of(matches: &ArgMatches, url: &str) -> Result<Origin, ExitError> {
    let Url { address, mut options, is_secure, .. } = url.parse().map_err(misconfigured)?;
    let password = || std::env::var("LARDER_URL_PASSWORD").ok().filter(|password| !password.is_empty());
    options.password = options.password.take().filter(|password| !password.is_empty()).or_else(password);
    let tls = is_secure.then(|| tls::from_files(matches, Some(&address.host))).transpose().map_err(misconfigured)?;
    Ok(Origin { server: Server::new(address, options, tls), master_name: matches.get_one("master-name").cloned() })
}

/// The keys that the URL's database selects, and `--prefix` and `--database` where a command has them.
pub(super) fn scope_of(matches: &ArgMatches, url: &str) -> Result<Scope, ExitError> {
    let in_url = url.parse::<Url>().map_err(misconfigured)?.database.map(u16::try_from).transpose();
    let in_url = in_url.map_err(|_| misconfigured("the URL's database is out of range"))?;
    let database = matches.try_get_one::<u16>("database").ok().flatten().copied().or(in_url);
    if in_url.is_some() && in_url != database {
        return Err(misconfigured("the URL and --database name different databases: keys keep their database"));
    }
    let prefix = matches.try_get_one::<String>("prefix").ok().flatten().cloned().unwrap_or_default();
    if prefix.ends_with('*') {
        return Err(misconfigured("--prefix takes the beginning of the keys, not a pattern: leave the * out"));
    }
    Ok(Scope { database, prefix: prefix.into() })
}

/// Many URLs end in /0 without meaning a selection. Fails if that would leave out keys of the `source`.
pub(super) async fn check_database(source: &mut Endpoint, only: u16, remedy: &str) -> Outcome {
    match source.databases_without_markers().await?.iter().find(|database| database.number != only) {
        None => Ok(()),
        Some(other) => Err(misconfigured(format!(
            "the URL selects database {only}, but database {} has keys, and keys keep their database. \
             Leave /{only} out for all of them{remedy}",
            other.number
        ))),
    }
}

/// Says if the URL's database leaves out keys of the `source`.
pub(super) async fn warn_of_other_databases(source: &mut Endpoint, scope: &Scope) {
    if let Some(only) = scope.database
        && let Err(ExitError { failure: Failure::Misconfigured, reason }) = check_database(source, only, "").await
    {
        report_warning(reason);
    }
}

/// Parses a command line, or exits with a usage error that shows no URL's password.
pub fn parse_or_exit(mut program: Command, line: Vec<OsString>) -> ArgMatches {
    program.try_get_matches_from_mut(&line).unwrap_or_else(|error| {
        let shown = line.iter().map(|word| match word.to_string_lossy().split_once("://") {
            Some((scheme, rest)) => {
                let (place, query) = rest.split_once('?').unwrap_or((rest, ""));
                // The `?` may be part of a password.
                let host = if query.contains('@') { "..." } else { place.rsplit('@').next().unwrap_or_default() };
                format!("{scheme}://{host}").into()
            }
            None => word.clone(),
        });
        program.try_get_matches_from(shown).err().unwrap_or(error).exit()
    })
}

/// A path for messages. It may be a mistyped URL, with a password before its host.
pub(super) fn without_password(path: &str) -> String {
    match path.rsplit_once('@') {
        Some((access, host)) if access.contains(':') => format!("...@{host}"),
        _ => path.to_owned(),
    }
}
