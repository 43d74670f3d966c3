//! `larder completions` and `larder manual`: shell completions and man pages, generated from the command line's
//! definition.

use super::cli;
use clap::{ArgMatches, Command};
use clap_complete::Shell;
use clap_mangen::Man;
use larder_tools::{Outcome, failed, say};
use std::path::{Path, PathBuf};

/// Prints the completions for a shell.
pub(super) fn completions(matches: &ArgMatches) -> Outcome {
    let Some(shell) = matches.get_one::<Shell>("SHELL") else { return Ok(()) };
    let mut script = Vec::new();
    clap_complete::generate(*shell, &mut cli::command(), "larder", &mut script);
    say(String::from_utf8_lossy(&script).trim_end());
    Ok(())
}

/// Writes the manual pages of all subcommands to a directory.
pub(super) fn manual(matches: &ArgMatches) -> Outcome {
    let Some(directory) = matches.get_one::<PathBuf>("DIRECTORY") else { return Ok(()) };
    let mut command = cli::command();
    command.build();
    std::fs::create_dir_all(directory)
        .and_then(|()| write_page(&command, "larder", directory))
        .and_then(|()| {
            let mut subcommands = command.get_subcommands().filter(|sub| sub.get_name() != "help");
            subcommands.try_for_each(|sub| write_page(sub, &format!("larder-{}", sub.get_name()), directory))
        })
        .map_err(|error| failed(format!("{}: {error}", directory.display())))
}

/// Writes the page of one command. What follows its options has lines of its own, which a manual page would join.
fn write_page(command: &Command, name: &str, directory: &Path) -> std::io::Result<()> {
    let after = command.get_after_long_help().or(command.get_after_help()).map(ToString::to_string);
    let version = format!("larder {}", env!("CARGO_PKG_VERSION"));
    let page = Man::new(command.clone().display_name(name.to_string())).source(version);
    let mut text = Vec::new();
    page.render_title(&mut text)?;
    page.render_name_section(&mut text)?;
    page.render_synopsis_section(&mut text)?;
    page.render_description_section(&mut text)?;
    page.render_options_section(&mut text)?;
    if command.has_subcommands() {
        page.render_subcommands_section(&mut text)?;
    }
    if let Some(after) = after {
        text.extend_from_slice(b".SH NOTES\n.nf\n");
        for line in after.lines() {
            // A line that begins with one of these would be a request to the formatter.
            let guard = if line.starts_with(['.', '\'']) { "\\&" } else { "" };
            text.extend_from_slice(format!("{guard}{}\n", line.replace('\\', "\\e").replace('-', "\\-")).as_bytes());
        }
        text.extend_from_slice(b".fi\n");
    }
    std::fs::write(directory.join(format!("{name}.1")), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_subcommand_has_a_page() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new").display().to_string();
        let matches = cli::command().get_matches_from(["larder", "manual", &path]);
        assert_eq!(manual(matches.subcommand_matches("manual").unwrap()), Ok(()));
        for (page, word) in [("larder.1", "clustered"), ("larder-serve.1", "maxmemory"), ("larder-remove.1", "quorum")]
        {
            let text = std::fs::read_to_string(directory.path().join("new").join(page)).unwrap();
            assert!(text.contains(word), "{page}");
        }
    }
}
