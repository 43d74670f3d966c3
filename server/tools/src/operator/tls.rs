//! TLS of the commands that are clients: `--tls`, `--cacert`, `--cert` and `--key`, as redis-cli has them.

use crate::endpoint::tls::{HostCheck, verified};
use clap::ArgMatches;
use larder_client::{Tls, Url, crypto_provider};
use std::path::{Path, PathBuf};

fn path<'a>(matches: &'a ArgMatches, name: &str) -> Option<&'a Path> {
    matches.get_one::<PathBuf>(name).map(PathBuf::as_path)
}

/// Whether the flags ask for TLS to the node.
pub(super) fn is_wanted(matches: &ArgMatches) -> bool {
    // If the other server has a `rediss://` URL, the certificate files apply to that one.
    let other = ["SOURCE", "FILE", "URL"].iter().find_map(|name| matches.try_get_one::<String>(name).ok().flatten());
    let is_for_other = other.is_some_and(|url| url.parse::<Url>().is_ok_and(|url| url.is_secure));
    let has_files = ["cacert", "cert"].iter().any(|name| path(matches, name).is_some());
    matches.get_flag("tls") || has_files && !is_for_other
}

/// TLS with the files that the command line names, for the `host` that it names.
pub(super) fn from_files(matches: &ArgMatches, host: Option<&str>) -> Result<Tls, String> {
    let check = match host {
        _ if matches.get_one::<String>("tls-verify-host").is_some_and(|value| value == "no") => HostCheck::Off,
        Some(host) => HostCheck::OwnOr(host.to_owned()),
        None => HostCheck::OwnUnlessLoopback,
    };
    verified(crypto_provider(), path(matches, "cacert"), path(matches, "cert").zip(path(matches, "key")), check)
}
