//! Inline WAL writes: client threads write the buffered records of solo partitions themselves, before replies are sent.
//!
//! ```text
//! partitions --buffer--> queue --flush: one system call--> changes.log.N, replies are sent
//!                              --or, if the disk is busy or each record is synced--> the writer thread
//! ```

use super::Record;
use super::writer::{SyncMode, Wal, exit_unless_disk_full};
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a client thread waits for another thread that is writing.
const TURN_MAX: Duration = Duration::from_micros(50);

impl Wal {
    /// Buffers a record. A later [flush](Wal::settle) or the periodic sync writes it.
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

    /// Flushes the buffered records. Returns `None` if they are written, or a channel that signals this if it takes
    /// more than one system call. While the WAL [is stalled](Wal::set_stalled), only a caller that `has_changed` data
    /// waits. A full disk alone is no stall: the writes in flight go to the preallocated space.
    #[inline]
    pub fn settle(&self, has_changed: bool) -> Option<oneshot::Receiver<()>> {
        let noted = self.noted.load(Ordering::Acquire);
        if self.written.load(Ordering::Acquire) >= noted { None } else { self.settle_up_to(noted, has_changed) }
    }

    /// Whether some buffered records are not written yet.
    pub fn has_buffered(&self) -> bool {
        self.written.load(Ordering::Acquire) < self.noted.load(Ordering::Acquire)
    }

    #[inline(never)]
    fn settle_up_to(&self, noted: u64, has_changed: bool) -> Option<oneshot::Receiver<()>> {
        if self.has_threads && self.write_here(noted) || self.is_stalled.load(Ordering::Relaxed) && !has_changed {
            return None;
        }
        let (sender, written) = oneshot::channel();
        if has_changed {
            self.append([] as [Record<&[u8]>; 0], Some(Box::new(|| _ = sender.send(()))));
        } else {
            self.queue.lock().readers.push(sender);
            self.append([] as [Record<&[u8]>; 0], None);
        }
        Some(written)
    }

    /// Writes the queue on this thread, if that needs no waiting. Returns whether the records up to `noted` are
    /// written.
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
            exit_unless_disk_full(&error);
            // The writer thread retries.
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
    use crate::wal::{RecordKind, WalSurvey, segments};
    use larder_base::ids::PartitionId;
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

    #[test]
    fn readers_wait_on_a_full_disk_until_the_wal_stalls() {
        let dir = tempfile::tempdir().unwrap();
        let survey = WalSurvey::take(dir.path(), Some(0), None).unwrap();
        let wal = Wal::open_after(&survey, SyncMode::Always, false).unwrap();
        wal.note(&record(0, 1));
        wal.note_refusal(1);
        let mut reader = wal.settle(false).expect("a crash would lose what it has read");
        assert!(reader.try_recv().is_err());
        wal.write();
        assert_eq!((reader.try_recv(), last(dir.path(), 0)), (Ok(()), Some(1)));

        wal.note(&record(0, 2));
        let (mut reader, mut writer) = (wal.settle(false).unwrap(), wal.settle(true).unwrap());
        wal.set_stalled(true);
        assert!(reader.try_recv().is_ok() && wal.settle(false).is_none());
        assert!(writer.try_recv().is_err());
        wal.write();
        assert_eq!((writer.try_recv(), last(dir.path(), 0)), (Ok(()), Some(2)));
    }

    /// Several threads buffer and flush, as cores do, while others use the writer thread and new segments are started.
    #[test]
    fn flushed_records_are_in_the_file() {
        for mode in [SyncMode::Always, SyncMode::EverySecond] {
            let dir = tempfile::tempdir().unwrap();
            let wal = Wal::open(dir.path(), mode).unwrap();
            thread::scope(|scope| {
                for partition in 0..5 {
                    let (wal, path) = (&wal, dir.path());
                    scope.spawn(move || {
                        for index in 1..100 {
                            match partition {
                                2 => {
                                    let (sender, written) = oneshot::channel();
                                    let done = Box::new(move || sender.send(()).unwrap());
                                    wal.append([record(partition, index)], Some(done));
                                    written.blocking_recv().unwrap();
                                }
                                // Files are begun by two threads, and now and then by a change of the mode.
                                3 | 4 => {
                                    wal.rotate().unwrap();
                                    if index % 10 == 0 && mode != SyncMode::Always {
                                        wal.set_mode([SyncMode::Never, mode][usize::from(partition == 3)]);
                                    }
                                    continue;
                                }
                                _ => {
                                    wal.note(&record(partition, index));
                                    if let Some(written) = wal.settle(true) {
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
