//! Records that the threads of clients write themselves, all at once, before replies leave.
//!
//! ```text
//! partitions --note--> queue --settle: one system call--> changes.log.N, replies leave
//!                            --or, if the disk is busy or each record is synced--> the thread of the log
//! ```

use super::Record;
use super::writer::{Done, Journal, SyncMode, bear};
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a thread that serves clients waits for another one that is writing.
const TURN_MAX: Duration = Duration::from_micros(50);

impl Journal {
    /// Appends a record that somebody will [wait](Journal::settle) for later, or nobody.
    pub fn note<B: AsRef<[u8]>>(&self, record: &Record<B>) {
        let mut queue = self.queue.lock();
        record.write(&mut queue.bytes);
        let reached = (record.partition, record.generation, record.index);
        match queue.reach.last_mut() {
            Some(last) if (last.0, last.1) == (record.partition, record.generation) => *last = reached,
            _ => queue.reach.push(reached),
        }
        queue.noted += 1;
        self.noted.store(queue.noted, Ordering::Release);
    }

    /// Writes the records that were noted. If that takes longer than a system call, a channel is returned that says when they
    /// count; `None`: they do. Whoever `has_changed` nothing need not wait while the disk is full.
    #[inline]
    pub fn settle(&self, has_changed: bool) -> Option<oneshot::Receiver<()>> {
        let noted = self.noted.load(Ordering::Acquire);
        if self.written.load(Ordering::Acquire) >= noted { None } else { self.settle_up_to(noted, has_changed) }
    }

    #[inline(never)]
    fn settle_up_to(&self, noted: u64, has_changed: bool) -> Option<oneshot::Receiver<()>> {
        if self.is_attended && self.write_here(noted) || self.is_full() && !has_changed {
            return None;
        }
        let (told, written) = oneshot::channel();
        let done: Done = Box::new(|| {
            let _ = told.send(());
        });
        self.append([] as [Record<&[u8]>; 0], Some(done));
        Some(written)
    }

    /// Writes what was appended on this thread, if it need not wait for anything. Returns whether the records up to this one count.
    fn write_here(&self, noted: u64) -> bool {
        if self.syncing.load(Ordering::Relaxed) > 0 || self.is_full() {
            return false;
        }
        let Some(mut tail) = self.tail.try_lock_for(TURN_MAX) else { return false };
        if self.written.load(Ordering::Acquire) >= noted {
            return true;
        }
        let mut queue = self.queue.lock();
        if tail.left.is_some() || queue.mode == SyncMode::Always || tail.is_synced || queue.is_for_thread {
            return false;
        }
        let mut batch = queue.take(std::mem::take(&mut tail.spare));
        drop(queue);
        if let Err(error) = tail.file.write_all_at(&batch.bytes, tail.length) {
            bear(&error);
            // From now on only those wait who have changed something. The thread tries again.
            self.note_full(&error);
            tail.left = Some(batch);
            return false;
        }
        self.wrote(&mut tail, &mut batch);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::PartitionId;
    use crate::journal::{RecordKind, segments};
    use std::path::Path;
    use std::thread;

    fn record(partition: u16, index: u64) -> Record<Vec<u8>> {
        let (kind, partition) = (RecordKind::Entry, PartitionId(partition));
        Record { kind, partition, generation: 1, index, body: vec![7; 100] }
    }

    /// The last record of a partition that is on disk.
    fn last(directory: &Path, partition: u16) -> Option<u64> {
        let records = segments(directory).unwrap().into_iter().flat_map(|segment| segment.records().unwrap());
        records.map(Result::unwrap).filter(|record| record.partition.0 == partition).map(|record| record.index).max()
    }

    /// Several threads note and wait, as cores do, while others have the thread of the log write, and new files are begun.
    #[test]
    fn what_was_settled_is_in_the_file() {
        for mode in [SyncMode::Always, SyncMode::EverySecond] {
            let dir = tempfile::tempdir().unwrap();
            let journal = Journal::open(dir.path(), mode).unwrap();
            thread::scope(|scope| {
                for partition in 0..5 {
                    let (journal, path) = (&journal, dir.path());
                    scope.spawn(move || {
                        for index in 1..100 {
                            match partition {
                                2 => {
                                    let (told, written) = oneshot::channel();
                                    let done = Box::new(move || told.send(()).unwrap());
                                    journal.append([record(partition, index)], Some(done));
                                    written.blocking_recv().unwrap();
                                }
                                // Files are begun by two threads, and now and then by a change of the mode.
                                3 | 4 => {
                                    journal.begin_file().unwrap();
                                    if index % 10 == 0 && mode != SyncMode::Always {
                                        journal.set_mode([SyncMode::Never, mode][usize::from(partition == 3)]);
                                    }
                                    continue;
                                }
                                _ => {
                                    journal.note(&record(partition, index));
                                    if let Some(written) = journal.settle(true) {
                                        written.blocking_recv().unwrap();
                                    }
                                }
                            }
                            assert_eq!(last(path, partition), Some(index), "{mode:?}");
                        }
                    });
                }
            });
        }
    }
}
