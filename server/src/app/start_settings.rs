//! Reads the settings of `larder serve` from its flags, its file and standard input.

use clap::ArgMatches;
use larder_commands::server::acl::user_lines;
use larder_config::{INPUT, Settings, decode_text, explicit, setting};
use larder_engine::spec::renames;
use larder_tools::{ExitError, misconfigured};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// The most that is read from standard input, which may never end.
const INPUT_BYTES_MAX: usize = 16 << 20;

/// The settings. Their users and renames are checked here, before the node has any files.
pub(super) fn load(matches: &ArgMatches) -> Result<Settings, ExitError> {
    let file = matches.get_one::<String>("config").or(matches.get_one("FILE")).map(Path::new);
    let mut flags = explicit(matches).map_err(misconfigured)?;
    if matches.get_flag(INPUT) {
        flags.push((INPUT.to_owned(), read_input().map_err(|why| misconfigured(format!("standard input: {why}")))?));
    }
    let settings = Settings::load(file, &flags).map_err(misconfigured)?;
    user_lines::check(&settings).map_err(misconfigured)?;
    super::credentials::check(&settings).map_err(misconfigured)?;
    renames::install(settings.renames()).map_err(misconfigured)?;
    Ok(settings)
}

fn read_input() -> Result<String, String> {
    let mut bytes = Vec::new();
    io::stdin().take(INPUT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() > INPUT_BYTES_MAX {
        return Err(format!("it is longer than {} MiB", INPUT_BYTES_MAX >> 20));
    }
    decode_text(&bytes).map_err(str::to_owned)
}

/// What this process has read from standard input, as an unlinked file for the process that replaces it.
pub(super) fn input_again(settings: &Settings) -> io::Result<Option<File>> {
    let Some(text) = settings.input() else { return Ok(None) };
    let path = Path::new(&settings.get(setting!("data-dir"))).join(".input.tmp");
    let file = File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(&path)?;
    std::fs::remove_file(&path)?;
    file.write_all_at(text.as_bytes(), 0)?;
    Ok(Some(file))
}
