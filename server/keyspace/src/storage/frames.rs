//! An allocator of 4 KiB frames, which are returned to the OS soon after they are no longer needed.
//!
//! An allocator puts blocks of one size on pages of their own (larger pages for larger blocks), and a page stays
//! resident while one block on it is in use. A cache whose values change sizes within a memory limit would suffer from
//! that fragmentation (decision 21). Frames all have the same size. A *run* of frames is a range of an [`Area`], that
//! is, of address space, which is plentiful, so gaps between runs do not matter. A frame takes memory from when its
//! owner touches it until the owner leaves it.
//!
//! ```text
//! area:  [ run of 4: touched touched - - ][ free: idle ][ run of 1: touched ][ free ... ]
//! ```
//! A frame that was left is *idle*: it is still resident, so touching it again costs nothing. Only a few frames are
//! kept idle; the others are returned to the OS.
//!
//! A run can be *lent* to a reply, which then needs no copy. If its owner releases it meanwhile, it is *retired*: it
//! keeps its content and memory, and is freed once the reply is sent.

use super::spare_areas;
use crate::memory::{Area, HUGE_BYTES};
use bytes::Bytes;
use std::collections::VecDeque;

/// The size of a frame: one OS page.
pub(super) const FRAME_BYTES: usize = 4096;

/// A reference to a frame: the index of its area, and its index within the area.
pub(super) type Frame = u32;

/// How many frames an area has: those of one huge page. This is also the length of the longest run.
pub(super) const AREA_FRAMES: u32 = (HUGE_BYTES / FRAME_BYTES) as u32;
const AREA_SHIFT: u32 = AREA_FRAMES.ilog2();
const WORDS: usize = AREA_FRAMES as usize / 64;
/// The maximum number of idle frames while `touched` frames are in use and runs of `count` frames are being allocated
/// and freed. A frame that was returned to the OS costs a page fault when it is touched again, so a few are worth
/// keeping.
fn idle_max(touched: usize, count: u32) -> usize {
    let runs = (4 * count as usize).min(touched / 16);
    (touched / 16 + 1).min(8).max(touched / 64).max(runs)
}

/// The number of recently freed runs whose positions are remembered.
const RECENT: usize = 8;

/// The number of areas that use small pages; further ones prefer huge pages, if the node may use them. With a huge
/// page, the untouched part of an area takes memory, too.
const AREAS_OF_SMALL_PAGES: usize = 8;

/// If at least this many frames are not resident, one system call prefaults them all before they are written.
const POPULATE_FRAMES_MIN: u32 = 3;

#[derive(Default)]
pub(crate) struct Frames {
    areas: Vec<Area>,
    /// The bookkeeping of each area. Stored separately because lookups read only `areas`.
    notes: Vec<AreaState>,
    /// No area before this one has a free frame.
    first: usize,
    /// The positions of recently freed runs, latest last. Idle frames there are reused first.
    recent: [Frame; RECENT],
    /// How many frames are idle.
    idle: usize,
    /// The clock hand: the position from which idle frames are next returned to the OS.
    hand: Frame,
    /// How many frames are touched.
    touched: usize,
    /// The retired runs with their lengths, and the sum of those.
    retired: VecDeque<(Frame, u32)>,
    retired_frames: usize,
}

/// Which frames of an area are free, and which are idle.
struct AreaState {
    free: Bits,
    idle: Bits,
    free_count: u32,
    idle_count: u32,
}

impl Frames {
    /// Memory held in addition to the frames that have an owner.
    #[inline]
    pub(super) fn idle_bytes(&self) -> usize {
        (self.idle + self.retired_frames) * FRAME_BYTES
            + self.areas.capacity() * size_of::<Area>()
            + self.notes.capacity() * size_of::<AreaState>()
    }

    /// The bytes from `start` on, counted from the beginning of `frame`. They may go on into further frames of the run.
    #[inline]
    pub(super) fn bytes(&self, frame: Frame, start: usize, length: usize) -> &[u8] {
        let (area, at) = place(frame, start);
        self.areas[area].bytes(at, length)
    }

    #[inline]
    pub(super) fn bytes_mut(&mut self, frame: Frame, start: usize, length: usize) -> &mut [u8] {
        let (area, at) = place(frame, start);
        self.areas[area].bytes_mut(at, length)
    }

    /// Copies `length` bytes. `from` and `to` are each a frame and an offset, which may reach into later frames of the
    /// run.
    pub(super) fn copy(&mut self, from: Frame, from_offset: usize, to: Frame, to_offset: usize, length: usize) {
        let ((from_area, from), (to_area, to)) = (place(from, from_offset), place(to, to_offset));
        match self.areas.get_disjoint_mut([from_area, to_area]) {
            Ok([source, target]) => target.bytes_mut(to, length).copy_from_slice(source.bytes(from, length)),
            Err(_) => self.areas[from_area].copy_within(from, to, length),
        }
    }

    /// The first `length` bytes of a run, which must not change while they are [lent](Frames::is_lent).
    pub(super) fn lend(&mut self, run: Frame, length: usize) -> Bytes {
        let (area, at) = place(run, 0);
        self.areas[area].lend(at..at + length)
    }

    pub(super) fn is_lent(&mut self, run: Frame) -> bool {
        let (area, at) = place(run, 0);
        self.areas[area].is_lent(at..at + 1)
    }

    /// Leaves and frees a run whose frames are all touched, or retires it if it is lent.
    pub(super) fn release(&mut self, run: Frame, count: u32) {
        if self.is_lent(run) {
            self.retired.push_back((run, count));
            self.retired_frames += count as usize;
        } else {
            self.leave(run, count);
            self.give(run, count);
        }
    }

    pub(crate) fn has_retired(&self) -> bool {
        self.retired_frames > 0
    }

    /// Frees some of the retired runs whose loans have ended.
    pub(crate) fn free_retired(&mut self) {
        /// Slow clients may hold many thousands of them.
        const CHECKED_MAX: usize = 1024;
        for _ in 0..self.retired.len().min(CHECKED_MAX) {
            self.free_oldest_retired();
        }
    }

    fn free_oldest_retired(&mut self) {
        if let Some((run, count)) = self.retired.pop_front() {
            self.retired_frames -= count as usize;
            self.release(run, count);
        }
    }

    /// Allocates a run of at most [`AREA_FRAMES`] frames. This only reserves address space; [`Frames::touch`] commits
    /// memory.
    pub(super) fn take(&mut self, count: u32) -> Frame {
        // Keeps up with a value that is overwritten and read in turns.
        self.free_oldest_retired();
        if let Some(run) = self.take_idle(count) {
            return run;
        }
        while self.notes.get(self.first).is_some_and(|notes| notes.free_count == 0) {
            self.first += 1;
        }
        let mut areas = self.notes.iter_mut().enumerate().skip(self.first);
        let run = areas.find_map(|(area, notes)| Some((area, notes.take(count)?)));
        let (area, at) = run.unwrap_or_else(|| {
            let is_small = self.areas.len() < AREAS_OF_SMALL_PAGES;
            self.areas.push(if is_small { Area::new() } else { spare_areas::take() });
            self.notes.push(AreaState::new());
            let at = self.notes.last_mut().and_then(|notes| notes.take(count)).expect("an area holds any run");
            (self.notes.len() - 1, at)
        });
        (area as u32) << AREA_SHIFT | at
    }

    /// Allocates a run of idle frames at the position of a recently freed run.
    fn take_idle(&mut self, count: u32) -> Option<Frame> {
        let Self { recent, notes, .. } = self;
        let mut places = (0..RECENT).rev();
        let place = places.find(|&place| {
            let (area, at) = (recent[place] >> AREA_SHIFT, recent[place] & (AREA_FRAMES - 1));
            notes.get_mut(area as usize).is_some_and(|notes| notes.idle.has_run(at, count) && notes.take_at(at, count))
        })?;
        let run = recent[place];
        // The next search begins with the remainder.
        recent[place] += count;
        Some(run)
    }

    /// Frees a run. All of its frames must have been left.
    pub(super) fn give(&mut self, run: Frame, count: u32) {
        let area = (run >> AREA_SHIFT) as usize;
        let notes = &mut self.notes[area];
        notes.free.set(run & (AREA_FRAMES - 1), count, true);
        notes.free_count += count;
        self.first = self.first.min(area);
        self.recent.rotate_left(1);
        self.recent[RECENT - 1] = run;
        // Frees unused areas at the end. One of them is kept, since a run may be taken from it at once.
        while let [.., before, last] = &self.notes[..]
            && before.free_count == AREA_FRAMES
            && last.free_count == AREA_FRAMES
        {
            self.idle -= last.idle_count as usize;
            self.notes.pop();
            self.areas.pop();
            if self.areas.len() < self.areas.capacity() / 4 {
                self.notes.shrink_to(self.notes.len() * 2);
                self.areas.shrink_to(self.areas.len() * 2);
            }
        }
    }

    /// Marks frames of a run as needed. They are about to be written.
    pub(super) fn touch(&mut self, frame: Frame, count: u32) {
        // An empty range may begin at the end of the last area.
        if count == 0 {
            return;
        }
        let (area, at) = (frame >> AREA_SHIFT, frame & (AREA_FRAMES - 1));
        let notes = &mut self.notes[area as usize];
        let idle = notes.idle.set(at, count, false);
        if count - idle >= POPULATE_FRAMES_MIN {
            let range = at as usize * FRAME_BYTES..(at + count) as usize * FRAME_BYTES;
            self.areas[area as usize].populate(range);
        }
        notes.idle_count -= idle;
        self.idle -= idle as usize;
        self.touched += count as usize;
    }

    /// Marks touched frames of a run as no longer needed.
    pub(super) fn leave(&mut self, frame: Frame, count: u32) {
        // As in `touch`.
        if count == 0 {
            return;
        }
        self.touched -= count as usize;
        let kept = idle_max(self.touched, count);
        // Older idle frames are released first, because these are more likely to be reused.
        self.give_back((self.idle + count as usize).saturating_sub(kept));
        let notes = &mut self.notes[(frame >> AREA_SHIFT) as usize];
        notes.idle.set(frame & (AREA_FRAMES - 1), count, true);
        notes.idle_count += count;
        self.idle += count as usize;
        self.give_back(self.idle.saturating_sub(kept));
    }

    /// Returns up to `count` idle frames to the OS, in address order.
    fn give_back(&mut self, count: usize) {
        let mut left = count.min(self.idle) as u32;
        self.idle -= left as usize;
        while left > 0 {
            let area = (self.hand >> AREA_SHIFT) as usize;
            let Some(notes) = self.notes.get_mut(area) else {
                self.hand = 0;
                continue;
            };
            let next = if notes.idle_count > 0 { notes.idle.next(self.hand & (AREA_FRAMES - 1), true) } else { None };
            let Some(start) = next else {
                self.hand = ((area + 1) << AREA_SHIFT) as Frame;
                continue;
            };
            let end = notes.idle.next(start, false).unwrap_or(AREA_FRAMES).min(start + left);
            self.areas[area].give_back(start as usize * FRAME_BYTES..end as usize * FRAME_BYTES);
            notes.idle.set(start, end - start, false);
            notes.idle_count -= end - start;
            left -= end - start;
            self.hand = (area << AREA_SHIFT) as Frame + end;
        }
    }

    /// Checks the bookkeeping; returns how many frames are touched, and how many belong to runs.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn recount(&self) -> (usize, usize) {
        let (mut taken, mut idle) = (0, 0);
        for (number, notes) in self.notes.iter().enumerate() {
            assert_eq!(notes.free.count(), notes.free_count);
            assert_eq!(notes.idle.count(), notes.idle_count);
            assert!(number >= self.first || notes.free_count == 0);
            taken += (AREA_FRAMES - notes.free_count) as usize;
            idle += notes.idle_count as usize;
        }
        assert_eq!(idle, self.idle);
        assert_eq!(self.areas.len(), self.notes.len());
        (self.touched - self.retired_frames, taken - self.retired_frames)
    }
}

/// The number of the area, and the offset in it.
#[inline]
fn place(frame: Frame, start: usize) -> (usize, usize) {
    ((frame >> AREA_SHIFT) as usize, (frame & (AREA_FRAMES - 1)) as usize * FRAME_BYTES + start)
}

impl AreaState {
    fn new() -> Self {
        Self { free: Bits([u64::MAX; WORDS]), idle: Bits::default(), free_count: AREA_FRAMES, idle_count: 0 }
    }

    /// Takes the run that begins at `at`, if it is free.
    fn take_at(&mut self, at: u32, count: u32) -> bool {
        let is_free = self.free.has_run(at, count);
        if is_free {
            self.free.set(at, count, false);
            self.free_count -= count;
        }
        is_free
    }

    /// Takes the first free run that is long enough.
    fn take(&mut self, count: u32) -> Option<u32> {
        if self.free_count < count {
            return None;
        }
        let mut at = 0;
        loop {
            let start = self.free.next(at, true)?;
            if self.take_at(start, count) {
                return Some(start);
            }
            at = self.free.next(start, false)?;
        }
    }
}

/// One bit for each frame of an area.
#[derive(Default)]
struct Bits([u64; WORDS]);

impl Bits {
    /// The first bit from `at` on that has this value.
    fn next(&self, at: u32, value: bool) -> Option<u32> {
        let flip = if value { 0 } else { u64::MAX };
        let mut word = at as usize / 64;
        let mut left = (*self.0.get(word)? ^ flip) & u64::MAX << (at % 64);
        while left == 0 {
            word += 1;
            left = *self.0.get(word)? ^ flip;
        }
        Some(word as u32 * 64 + left.trailing_zeros())
    }

    /// Whether `count` bits from `at` on are set.
    fn has_run(&self, at: u32, count: u32) -> bool {
        at + count <= AREA_FRAMES && self.next(at, false).is_none_or(|end| end - at >= count)
    }

    /// Sets `count` bits from `at` on to `value`; returns how many changed.
    fn set(&mut self, at: u32, count: u32, value: bool) -> u32 {
        let mut changed = 0;
        for bit in at..at + count {
            let (word, mask) = (&mut self.0[bit as usize / 64], 1 << (bit % 64));
            changed += u32::from((*word & mask != 0) != value);
            *word = if value { *word | mask } else { *word & !mask };
        }
        changed
    }

    #[cfg(any(test, feature = "testing"))]
    fn count(&self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A run's first frame, its length, the byte it was filled with, and how many of its frames are touched.
    type Run = (Frame, u32, u8, u32);

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        /// Runs of any length are allocated, grown, shrunk and freed; each keeps its content.
        #[test]
        fn runs_do_not_overlap(seed in any::<u64>(), steps in 50..600u32) {
            let mut frames = Frames::default();
            let mut runs: Vec<Run> = Vec::new();
            let mut state = seed;
            let mut rng = |below: u64| {
                state = larder_base::random::mix(state);
                (state % below) as u32
            };
            for step in 0..steps {
                let fill = step as u8;
                match rng(6) {
                    0..3 => {
                        let count = match rng(24) {
                            0 => AREA_FRAMES,
                            many @ 1..4 => many * 30,
                            _ => 1 << rng(5),
                        };
                        let touched = 1 + rng(u64::from(count));
                        let run = frames.take(count);
                        frames.touch(run, touched);
                        frames.bytes_mut(run, 0, touched as usize * FRAME_BYTES).fill(fill);
                        runs.push((run, count, fill, touched));
                    }
                    3 if !runs.is_empty() => {
                        let number = rng(runs.len() as u64) as usize;
                        let (run, count, _, touched) = runs.swap_remove(number);
                        frames.leave(run, touched);
                        frames.give(run, count);
                    }
                    4 if !runs.is_empty() => {
                        let number = rng(runs.len() as u64) as usize;
                        let (run, count, fill, touched) = &mut runs[number];
                        let now = 1 + rng(u64::from(*count));
                        if now < *touched {
                            frames.leave(*run + now, *touched - now);
                        } else {
                            frames.touch(*run + *touched, now - *touched);
                            let more = (now - *touched) as usize * FRAME_BYTES;
                            frames.bytes_mut(*run, *touched as usize * FRAME_BYTES, more).fill(*fill);
                        }
                        *touched = now;
                    }
                    _ if runs.len() > 1 => {
                        let (from, to) = (rng(runs.len() as u64) as usize, rng(runs.len() as u64) as usize);
                        frames.copy(runs[from].0, 0,runs[to].0, 0, 100);
                        frames.bytes_mut(runs[to].0, 0, 100).fill(runs[to].2);
                    }
                    _ => {}
                }
                let touched = runs.iter().map(|run| run.3 as usize).sum::<usize>();
                let taken = runs.iter().map(|run| run.1 as usize).sum::<usize>();
                prop_assert_eq!(frames.recount(), (touched, taken));
                prop_assert!(frames.idle <= idle_max(touched, AREA_FRAMES));
            }
            for (run, _, fill, touched) in &runs {
                let bytes = frames.bytes(*run, 0, *touched as usize * FRAME_BYTES);
                prop_assert!(bytes.iter().all(|byte| byte == fill));
            }
            for (run, count, _, touched) in runs {
                frames.leave(run, touched);
                frames.give(run, count);
            }
            prop_assert!(frames.areas.len() <= 1 && frames.idle <= 1);
        }
    }

    #[test]
    fn idle_frames_are_reused_first_and_recent_ones_stay_resident() {
        const RUN: u32 = 16;
        let mut frames = Frames::default();
        let runs: Vec<Frame> = (0..80).map(|_| frames.take(RUN)).collect();
        runs.iter().for_each(|run| frames.touch(*run, RUN));
        let kept = idle_max(runs.len() * RUN as usize, RUN) as u32 / RUN;
        // One run over the limit: the run that was left first is released.
        for run in &runs[..=kept as usize] {
            frames.leave(*run, RUN);
            frames.give(*run, RUN);
        }
        for run in runs[1..=kept as usize].iter().rev() {
            assert_eq!(frames.take(RUN), *run);
            assert_eq!(frames.notes[0].idle.next(*run, false), Some(run + RUN), "all of it is idle");
            frames.touch(*run, RUN);
        }
        assert_eq!((frames.idle, frames.take(RUN)), (0, runs[0]));
        // Frames that are left and touched again and again stay idle, while idle frames elsewhere are released.
        let (coming_and_going, others) = (runs[10], &runs[60..]);
        for other in others {
            frames.leave(*other, RUN);
            frames.leave(coming_and_going, RUN);
            let idle = frames.idle;
            frames.touch(coming_and_going, RUN);
            assert_eq!(idle - frames.idle, RUN as usize);
        }
    }

    #[test]
    fn copies_within_an_area_and_from_one_to_another() {
        let mut frames = Frames::default();
        let runs = [frames.take(1), frames.take(AREA_FRAMES), frames.take(1)];
        assert_eq!(runs[2], 1);
        for (number, run) in runs.into_iter().enumerate() {
            frames.bytes_mut(run, 0, 8).fill(number as u8);
        }
        frames.copy(runs[0], 0, runs[2], 4, 4);
        assert_eq!(frames.bytes(runs[2], 0, 8), [2, 2, 2, 2, 0, 0, 0, 0]);
        frames.copy(runs[2], 0, runs[1], 8, 8);
        assert_eq!(frames.bytes(runs[1], 4, 12), [1, 1, 1, 1, 2, 2, 2, 2, 0, 0, 0, 0]);
    }
}
