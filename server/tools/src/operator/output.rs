//! The destination of a backup or an exported file, if that is a pipe.

use crate::{ExitError, failed, report_warning, say};
use larder_base::text::shown;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

/// Opens standard output for `-`, and a FIFO or device. A FIFO waits for its reader.
pub(super) fn open_pipe(path: &Path) -> Result<Option<File>, ExitError> {
    let kind = std::fs::metadata(path).map(|found| found.file_type());
    let opened = match kind {
        _ if path == Path::new("-") => io::stdout().as_fd().try_clone_to_owned().map(File::from),
        Ok(kind) if kind.is_fifo() || kind.is_char_device() => File::options().write(true).open(path),
        _ => return Ok(None),
    };
    match opened.map_err(|error| failed(format!("{}: {error}", shown(path))))? {
        pipe if pipe.is_terminal() => Err(failed("standard output is a terminal: name a file, or use a pipe")),
        pipe => Ok(Some(pipe)),
    }
}

/// Prints a command's result; to standard error if the data goes to a pipe, which may be standard output.
pub(super) fn summarize(summary: String, is_piped: bool) {
    if is_piped { report_warning(summary) } else { say(summary) }
}
