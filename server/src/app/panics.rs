//! The panic hook of a node, and its record of the panics that have ended it (decision 0049).

use larder_base::clock::{self, UnixMs};
use larder_base::disk::replace_file;
use larder_base::logging::user_data;
use larder_base::panics::{self, Applying, LogCommand};
use larder_keyspace::containment::origin_of;
use larder_tools::Failure;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::fs;
use std::io;
use std::panic::PanicHookInfo;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

const FILE_NAME: &str = "panics.json";
/// The latest records that the file keeps.
const RECORDS_MAX: usize = 64;

/// A panic that has ended a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FatalPanic {
    pub time_ms: UnixMs,
    /// The source file and line.
    pub location: String,
    command: Option<LogCommand>,
    /// Whether a later process has started.
    is_outlived: bool,
}

/// The file with the records, once the data directory is known.
struct History {
    path: PathBuf,
    records: Vec<FatalPanic>,
    /// The panic that has ended the process before this one.
    previous: Option<FatalPanic>,
}

static HISTORY: Mutex<Option<History>> = Mutex::new(None);

impl History {
    /// A missing or damaged file is an empty history: at worst a command is tried twice more.
    fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE_NAME);
        let records = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let mut history = Self { path, records: records.unwrap_or_default(), previous: None };
        if let Some(last) = history.records.last_mut().filter(|last| !last.is_outlived) {
            last.is_outlived = true;
            history.previous = Some(last.clone());
            let _ = history.save();
        }
        history
    }

    fn add(&mut self, record: FatalPanic) -> io::Result<()> {
        self.records.drain(..self.records.len().saturating_sub(RECORDS_MAX - 1));
        self.records.push(record);
        self.save()
    }

    fn save(&self) -> io::Result<()> {
        replace_file(&self.path, &serde_json::to_vec_pretty(&self.records)?)
    }

    fn commands(&self) -> Vec<LogCommand> {
        self.records.iter().filter_map(|record| record.command).collect()
    }
}

/// From now on, a panic fails the command whose handler it comes from, or else ends the process.
pub(super) fn install_hook() {
    std::panic::set_hook(Box::new(|info| {
        if !panics::contain(origin_of(info.location().map_or("", |location| location.file()))) {
            end_process(info);
        }
        if panics::tally().logs_next() {
            log(info, "a panic was contained", None);
        }
        if let Some(backtrace) = first_backtrace() {
            // Resolving symbols can take so long that this thread's partitions would elect other leaders.
            let resolve = move || tracing::error!(backtrace = backtrace.to_string(), "backtrace of the first panic");
            let _ = std::thread::Builder::new().name("backtrace".into()).spawn(resolve);
        }
    }));
}

/// Reads the panics that have ended this node before. Must be called before any log entry is applied.
pub(super) fn load_history(data_dir: &Path) {
    let history = History::open(data_dir);
    let commands = history.commands();
    if let Some(FatalPanic { location, command, .. }) = &history.previous {
        tracing::warn!(location, "the last process of this node was ended by a panic");
        if let Some(LogCommand { entry, number }) =
            command.filter(|it| panics::commands_to_skip(&commands, it.entry).contains(&it.number))
        {
            let (partition, index) = (entry.partition, entry.index);
            tracing::warn!(partition, index, number, "a command has ended this node twice, and is not executed again");
        }
    }
    panics::set_ended(commands);
    *HISTORY.lock() = Some(history);
}

/// The panic that has ended the process before this one, if one has.
pub(super) fn previous() -> Option<FatalPanic> {
    HISTORY.lock().as_ref()?.previous.clone()
}

fn location(info: &PanicHookInfo<'_>) -> String {
    info.location().map_or_else(String::new, |location| format!("{}:{}", location.file(), location.line()))
}

fn log(info: &PanicHookInfo<'_>, what: &str, backtrace: Option<Backtrace>) {
    let (location, reason) = (location(info), user_data(info.payload_as_str().unwrap_or_default()));
    tracing::error!(location, reason, backtrace = backtrace.map(|it| it.to_string()), "{what}");
}

/// The backtrace, if the environment asks for one and this is the first panic. A later capture would wait while the
/// symbols of the first are resolved.
fn first_backtrace() -> Option<Backtrace> {
    static IS_FIRST: AtomicBool = AtomicBool::new(true);
    let backtrace = IS_FIRST.swap(false, Ordering::Relaxed).then(Backtrace::capture);
    backtrace.filter(|it| it.status() == BacktraceStatus::Captured)
}

/// Nothing unwinds, so no other thread sees what this one has left half done, and no checkpoint is written of it.
#[expect(clippy::disallowed_methods, reason = "the state of the node must not be used any more")]
fn end_process(info: &PanicHookInfo<'_>) -> ! {
    // Held to the end, so that another thread that panics meanwhile records nothing.
    let mut history = HISTORY.lock();
    let record = FatalPanic {
        time_ms: clock::unix_ms(),
        location: location(info),
        command: Applying::command(),
        is_outlived: false,
    };
    let saved = history.as_mut().map_or(Ok(()), |history| history.add(record));
    log(info, "a panic ends this node", first_backtrace());
    if let Err(error) = saved {
        tracing::error!(%error, "the panic cannot be recorded in {FILE_NAME}, so a restart may meet it again");
    }
    std::process::exit(Failure::Panicked as i32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::panics::LogEntry;

    #[test]
    fn the_history_is_bounded_and_reports_a_panic_once() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join(FILE_NAME), "[{\"time_ms\"").unwrap();
        let mut history = History::open(directory.path());
        let command = |number| LogCommand { entry: LogEntry { partition: 1, index: 2, seed: u64::MAX }, number };
        for number in 0..RECORDS_MAX as u64 + 2 {
            let (location, command) = ("table.rs:7".into(), Some(command(number)));
            history.add(FatalPanic { time_ms: number, location, command, is_outlived: false }).unwrap();
        }
        let history = History::open(directory.path());
        assert_eq!(history.commands(), (2..RECORDS_MAX as u64 + 2).map(command).collect::<Vec<_>>());
        assert_eq!(history.previous.map(|it| it.time_ms), Some(RECORDS_MAX as u64 + 1));
        assert_eq!(History::open(directory.path()).previous, None);
    }
}
