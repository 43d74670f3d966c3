//! TLS of the commands that are clients: `--tls`, `--cacert`, `--cert` and `--key`, as redis-cli has them.

use clap::ArgMatches;
use larder_client::{Tls, Url};
use std::path::{Path, PathBuf};

fn path<'a>(matches: &'a ArgMatches, name: &str) -> Option<&'a Path> {
    matches.get_one::<PathBuf>(name).map(PathBuf::as_path)
}

/// The TLS configuration that the command line requests; `None`: no TLS.
pub(super) fn wanted(matches: &ArgMatches) -> Result<Option<Tls>, String> {
    // If the other server has a `rediss://` URL, the certificate files apply to that one.
    let other = ["SOURCE", "FILE", "URL"].iter().find_map(|name| matches.try_get_one::<String>(name).ok().flatten());
    let is_for_other = other.is_some_and(|url| url.parse::<Url>().is_ok_and(|url| url.is_secure));
    let has_files = ["cacert", "cert"].iter().any(|name| path(matches, name).is_some());
    let is_wanted = matches.get_flag("tls") || has_files && !is_for_other;
    if is_wanted { from_files(matches).map(Some) } else { Ok(None) }
}

/// TLS with the files that the command line names.
pub(super) fn from_files(matches: &ArgMatches) -> Result<Tls, String> {
    let own = path(matches, "cert").zip(path(matches, "key"));
    let tls = match path(matches, "cacert") {
        // Nodes are often reached by an IP address or as localhost, which their certificate does not list.
        Some(authorities) => Tls::with_any_name(authorities, own),
        None => Tls::new(None, own),
    };
    tls.map_err(|error| error.to_string())
}
