//! The one decision of how an admitted command runs. ARCHITECTURE.md has a row for each variant.

use super::gates::{Candidate, Keys};
use super::runner::distributed::Occasion;
use larder_engine::exec::run::Run;
use larder_engine::spec::blocking::WaitFor;
use larder_engine::spec::{DataFn, Prepares};
use larder_engine::{Control, Fanout, Handler};
use larder_keyspace::key_map::Place;

/// What a route depends on, apart from the command.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Situation {
    /// Between MULTI and EXEC.
    pub in_transaction: bool,
    /// Earlier commands of the batch wait in sub-batches.
    pub has_pending: bool,
    /// The batch has further commands.
    pub has_following: bool,
    /// It must not overtake the pending commands, and the [batcher](super::batcher) has taken it.
    pub is_batched: bool,
}

/// The way in which a command runs.
#[derive(Debug, Clone, Copy)]
pub(super) enum Route {
    /// It waits for EXEC.
    Queued,
    /// MULTI, which opens a transaction.
    Multi,
    /// It uses no items, and runs at once.
    Connection,
    /// Its keys are in one partition: it runs under that one's lock, or joins its sub-batch.
    Keyed(Place, Run),
    /// MGET or MSET under the locks of several partitions. If one is not local, it becomes a barrier.
    LocalFanout,
    /// EXEC among other commands: it runs like a keyed command. If it is not plain, it becomes a barrier.
    PipelinedExec,
    /// It commits together with the writes around it.
    BatchedWrite,
    /// It waits until the earlier commands are answered, unless the batcher takes it.
    Barrier(Barrier),
}

/// The way in which a command runs that has its connection to itself.
#[derive(Debug, Clone, Copy)]
pub(super) enum Barrier {
    /// It uses no items, but may depend on the pending commands.
    Connection,
    /// A cache command that this node runs in several steps.
    Steps,
    /// It may wait, as BLPOP does.
    Blocking(Place),
    /// It divides into a fragment for each partition.
    Fanout(DataFn, Fanout),
    /// A distributed transaction.
    Distributed(Occasion),
    /// It uses whole databases.
    Everywhere,
    /// The executor implements it.
    Control(Control),
    /// No key was found among its arguments.
    WithoutKeys,
}

impl Route {
    #[inline]
    pub fn of(command: &Candidate<'_>, situation: Situation) -> Self {
        let Situation { in_transaction, has_pending, has_following, is_batched } = situation;
        let (entry, spec) = (command.entry, command.entry.spec);
        if in_transaction && !spec.runs_in_multi {
            return Self::Queued;
        }
        if is_batched {
            return Self::BatchedWrite;
        }
        match (&spec.handler, command.keys) {
            _ if command.spans || spec.runs_in_steps || waits(command) => Self::Barrier(Barrier::of(command)),
            (Handler::Read(run) | Handler::ReadFanout(run, _), Keys::OnePartition(place)) => {
                Self::Keyed(place, (*run, false))
            }
            (Handler::Write(run) | Handler::WriteFanout(run, _), Keys::OnePartition(place)) => {
                Self::Keyed(place, (*run, true))
            }
            (_, Keys::SeveralPartitions) if entry.is_string_fanout && !has_pending => Self::LocalFanout,
            (Handler::Control(Control::Multi), _) if !in_transaction => Self::Multi,
            (Handler::Control(Control::Exec), _) if has_pending || has_following => Self::PipelinedExec,
            (Handler::Connection(_), _)
                if !has_pending || spec.prepares == Prepares::Database || entry.name == "ping" =>
            {
                Self::Connection
            }
            _ => Self::Barrier(Barrier::of(command)),
        }
    }
}

impl Barrier {
    #[inline(never)]
    pub fn of(command: &Candidate<'_>) -> Self {
        let (entry, spec) = (command.entry, command.entry.spec);
        match (&spec.handler, command.keys) {
            _ if spec.runs_in_steps => Self::Steps,
            (_, Keys::OnePartition(place)) if waits(command) => Self::Blocking(place),
            _ if command.spans && entry.is_data() => {
                Self::Distributed(if command.needs_several { Occasion::SeveralSlots } else { Occasion::Fragments })
            }
            (Handler::Connection(_), _) => Self::Connection,
            (Handler::ReadFanout(run, fanout) | Handler::WriteFanout(run, fanout), Keys::SeveralPartitions) => {
                Self::Fanout(*run, *fanout)
            }
            (Handler::ReadAll(..) | Handler::WriteAll(..) | Handler::Scan(..), _) => Self::Everywhere,
            (Handler::Control(control), _) => Self::Control(*control),
            // The arity gate refuses a container.
            (
                Handler::Read(_)
                | Handler::Write(_)
                | Handler::ReadFanout(..)
                | Handler::WriteFanout(..)
                | Handler::Container(_),
                _,
            ) => Self::WithoutKeys,
        }
    }
}

/// Whether a command would wait if there is nothing for it. With wrong arguments a blocking command runs at once, and
/// answers the error.
#[inline]
fn waits(command: &Candidate<'_>) -> bool {
    let timeout = command.entry.blocking.map(|blocking| (blocking.timeout)(command.args));
    matches!(timeout, Some(Ok(WaitFor::Ever | WaitFor::Ms(_))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_dispatch::arguments::Commands;
    use larder_engine::spec::lookup::Lookup;

    const ALONE: Situation =
        Situation { in_transaction: false, has_pending: false, has_following: false, is_batched: false };
    const BEHIND: Situation = Situation { has_pending: true, ..ALONE };
    const IN_MULTI: Situation = Situation { in_transaction: true, ..ALONE };
    const ONE: Keys = Keys::OnePartition(Place::FIRST);

    /// The names of the variants, without their values.
    fn route(line: &str, keys: Keys, spans: bool, situation: Situation) -> String {
        let words = Commands::one(line.split(' ').map(str::as_bytes));
        let entry = Lookup::global().find(words.get(0)).unwrap();
        let command = Candidate { keys, spans, needs_several: spans, ..Candidate::new(entry, words.get(0)) };
        let name = |text: String| text.split('(').next().unwrap().to_owned();
        match Route::of(&command, situation) {
            Route::Barrier(barrier) => format!("barrier {}", name(format!("{barrier:?}"))),
            route => name(format!("{route:?}")),
        }
    }

    #[test]
    fn each_kind_of_command_has_its_route() {
        let table = [
            ("get a", ONE, ALONE, "Keyed"),
            ("get a", ONE, BEHIND, "Keyed"),
            ("get a", ONE, IN_MULTI, "Queued"),
            ("eval s 1 a", ONE, ALONE, "Keyed"),
            ("mget a b", ONE, ALONE, "Keyed"),
            ("mget a b", Keys::SeveralPartitions, ALONE, "LocalFanout"),
            ("mset a 1 b 2", Keys::SeveralPartitions, ALONE, "LocalFanout"),
            ("mget a b", Keys::SeveralPartitions, BEHIND, "barrier Fanout"),
            ("json.mget a b $", Keys::SeveralPartitions, ALONE, "barrier Fanout"),
            ("del a b", Keys::SeveralPartitions, ALONE, "barrier Fanout"),
            ("rpush a 1", ONE, Situation { is_batched: true, ..BEHIND }, "BatchedWrite"),
            ("blpop a 0", ONE, ALONE, "barrier Blocking"),
            ("blpop a never", ONE, ALONE, "Keyed"),
            ("blpop a 0", ONE, IN_MULTI, "Queued"),
            ("xread streams a 0", ONE, ALONE, "Keyed"),
            ("xread block 5 streams a 0", ONE, ALONE, "barrier Blocking"),
            ("cache.get a", ONE, ALONE, "Keyed"),
            ("cache.get a lease 100", ONE, ALONE, "barrier Steps"),
            ("scan 0", Keys::None, ALONE, "barrier Everywhere"),
            ("flushall", Keys::None, ALONE, "barrier Everywhere"),
            ("echo a", Keys::None, ALONE, "Connection"),
            ("echo a", Keys::None, BEHIND, "barrier Connection"),
            ("ping", Keys::None, BEHIND, "Connection"),
            ("select 1", Keys::None, BEHIND, "Connection"),
            ("multi", Keys::None, BEHIND, "Multi"),
            ("multi", Keys::None, IN_MULTI, "barrier Control"),
            ("exec", Keys::None, IN_MULTI, "barrier Control"),
            ("exec", Keys::None, Situation { has_following: true, ..IN_MULTI }, "PipelinedExec"),
            ("exec", Keys::None, Situation { has_pending: true, ..IN_MULTI }, "PipelinedExec"),
            ("watch a", ONE, ALONE, "barrier Control"),
            ("zunion 0 a", Keys::None, ALONE, "barrier WithoutKeys"),
        ];
        for (line, keys, situation, expected) in table {
            assert_eq!(route(line, keys, false, situation), expected, "{line}, {situation:?}");
        }
    }

    #[test]
    fn a_command_that_spans_partitions_is_a_barrier() {
        for (line, expected) in [("rename a b", "Distributed"), ("blpop a b 0", "Blocking"), ("watch a b", "Control")] {
            assert_eq!(route(line, ONE, true, ALONE), format!("barrier {expected}"), "{line}");
        }
    }
}
