//! Logs on standard error, as text or as one JSON object a line.

use larder_base::text::printable;
use std::sync::OnceLock;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::{Registry, layer::SubscriberExt, reload, util::SubscriberInitExt};

static LEVEL: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// The openraft modules that log an error for every request to a stopped group. They are muted, because the caller gets
/// the same error and the group's core has already logged the cause. Otherwise the message would appear at every clean
/// shutdown, and at every retry after a full disk.
const MUTED_TARGETS: [&str; 3] = ["openraft::raft", "openraft::core::heartbeat", "openraft::core::sm::handle"];

/// The filter for each of Redis's log levels. Libraries are logged two levels lower, because openraft's info messages
/// (every vote, every state of a core) are debug detail to an operator.
fn filter_of(name: &str) -> Targets {
    let (ours, libraries) = match name {
        "debug" => (LevelFilter::TRACE, LevelFilter::INFO),
        "verbose" => (LevelFilter::DEBUG, LevelFilter::WARN),
        "warning" => (LevelFilter::WARN, LevelFilter::ERROR),
        "nothing" => (LevelFilter::OFF, LevelFilter::OFF),
        _ => (LevelFilter::INFO, LevelFilter::ERROR),
    };
    let targets = Targets::new().with_default(libraries).with_target("larder", ours);
    match name {
        "debug" => targets,
        _ => targets.with_targets(MUTED_TARGETS.map(|target| (target, LevelFilter::OFF))),
    }
}

/// Keeps every event on one line and free of control characters, whatever users have put into its message and fields.
struct PrintableFields;

impl<'writer> FormatFields<'writer> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable(&text))
    }
}

/// Starts logging at `level` (a value of the setting `loglevel`). A second call changes the level only.
pub fn init_logs(json: bool, level: &str) {
    let (filter, handle) = reload::Layer::new(filter_of(level));
    if LEVEL.set(handle).is_err() {
        return set_level(level);
    }
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_target(false);
    // Otherwise the layer would report its own errors to standard error, and panic where that is what failed: a closed
    // terminal, a reader that ended.
    let lines = lines.log_internal_errors(false);
    let registry = tracing_subscriber::registry().with(filter);
    let started = if json {
        registry.with(lines.json().flatten_event(true)).try_init()
    } else {
        use std::io::IsTerminal;
        registry.with(lines.fmt_fields(PrintableFields).with_ansi(std::io::stderr().is_terminal())).try_init()
    };
    if let Err(error) = started {
        tracing::warn!(%error, "another logger is installed");
    }
}

/// Changes the level of a running node.
pub fn set_level(level: &str) {
    if let Some(handle) = LEVEL.get() {
        // Fails only if the logger is gone.
        let _ = handle.modify(|filter| *filter = filter_of(level));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;

    #[test]
    fn debug_messages_of_the_server_are_logged_with_their_fields() {
        let logged = |level| {
            let mut file = tempfile::tempfile().unwrap();
            let lines = tracing_subscriber::fmt::layer().without_time().with_ansi(false).with_target(false);
            let logger = Registry::default().with(filter_of(level)).with(lines.with_writer(file.try_clone().unwrap()));
            let (error, client) = ("reset", 7);
            tracing::subscriber::with_default(logger, || larder_base::debug!(%error, id = client, "closing {client}"));
            std::io::Seek::rewind(&mut file).unwrap();
            std::io::read_to_string(file).unwrap()
        };
        assert_eq!(logged("verbose"), "DEBUG closing 7 error=reset id=7\n");
        assert_eq!(logged("notice"), "");
    }

    #[test]
    fn openraft_faults_are_logged_and_its_details_are_not() {
        let shows = |level, target, of| filter_of(level).would_enable(target, &of);
        let core = "openraft::core::raft_core";
        assert!(shows("notice", "larder::app::serve", Level::INFO) && !shows("notice", core, Level::WARN));
        for level in ["notice", "verbose", "warning", "debug"] {
            assert!(shows(level, core, Level::ERROR), "{level}: a fault of a group");
            assert_eq!(shows(level, "openraft::raft::raft_inner", Level::ERROR), level == "debug", "{level}: an echo");
            assert!(!shows(level, core, Level::DEBUG), "{level}: every step of every group");
        }
        assert!(shows("debug", core, Level::INFO) && !shows("verbose", core, Level::INFO));
        assert!(!shows("nothing", core, Level::ERROR) && !shows("nothing", "larder", Level::ERROR));
    }
}
