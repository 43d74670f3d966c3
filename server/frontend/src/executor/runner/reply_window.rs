//! The reply window of a connection: how many commands may wait at once for other tasks or nodes, and how long their
//! replies may be (decision 0061). The commands that are sent together are a *round*.

use futures::FutureExt;
use larder_base::env::Env;
use larder_base::limits::BATCH_COMMANDS_MAX;
use larder_engine::client::pause::Pause;
use larder_engine::client::reply_credit::{Credit, CreditPool, Priority, ROOM_BYTES_MAX};
use larder_protocol::ReplyBuffer;
use std::num::NonZeroU32;
use std::time::Duration;

/// The commands of a connection's first round, if it has the most room.
const FIRST_COMMANDS: usize = 8;
/// A reply that did not fit gets this many times the room for its next attempt.
const WIDENING: usize = 16;
/// The unused part of an output buffer that a waiting connection may keep.
const SPARE_BYTES_MAX: usize = 128 * 1024;
/// A round that cannot be cut goes on without credit after this time.
const PATIENCE: Duration = Duration::from_secs(1);

/// The kinds of rounds, each of which is predicted from the last of its kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Round {
    /// All commands may be cut, and sent again.
    Reads,
    /// Some run only once.
    Writes,
}

/// The length of replies is predicted from the last round, so a connection starts with a few commands and gets more
/// while replies are short.
#[derive(Debug)]
pub struct ReplyWindow {
    commands: usize,
    /// By [`Round`].
    mean_bytes: [usize; 2],
    /// That of the present batch.
    pub priority: Priority,
    /// The credit for the replies of the last round, if they needed any.
    pub credit: Option<Box<Credit>>,
}

/// How long the replies of a round may be.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Room {
    /// 0: no limit.
    bytes: usize,
    /// Whether a command that is sent alone has no limit.
    is_largest: bool,
    /// Whether time may have passed, so that the clocks have to be read again.
    pub has_waited: bool,
}

impl Room {
    /// The limit for `commands` of the round's `all`.
    #[inline]
    pub fn limit(self, commands: usize, all: usize) -> Option<NonZeroU32> {
        let bytes = NonZeroU32::new(self.bytes.try_into().unwrap_or(u32::MAX))?;
        (all > 1 || !self.is_largest).then(|| larder_dispatch::batch::part_of_limit(bytes, commands, all))
    }
}

/// Frees what an earlier or abandoned reply has left unused in `out`. Call it before a wait, which many connections
/// may share.
#[inline]
pub fn release_spare(out: &mut ReplyBuffer) {
    if out.capacity() > SPARE_BYTES_MAX + 2 * out.len() {
        *out.bytes_mut() = out.as_slice().into();
    }
}

impl ReplyWindow {
    pub fn new(pool: &CreditPool) -> Self {
        let commands = (FIRST_COMMANDS * pool.room_bytes() / ROOM_BYTES_MAX).max(1);
        Self { commands, mean_bytes: [0; 2], priority: Priority::SingleCommand, credit: None }
    }

    /// The most commands of a round; never 0.
    #[inline]
    pub fn commands(&self) -> usize {
        self.commands
    }

    /// The room for a round of `commands`, with credit if their replies are expected to need it. Reads do not wait for
    /// that until they are cut.
    #[inline]
    pub async fn open(&mut self, pool: &CreditPool, env: &Env, round: Round, commands: usize) -> Room {
        if !pool.is_limited() {
            return Room::default();
        }
        let own = Room { bytes: pool.room_bytes(), ..Room::default() };
        let expected = self.mean_bytes[round as usize].saturating_mul(commands);
        if expected <= own.bytes {
            return own;
        }
        let credited = Box::pin(self.take_credit(pool, expected.saturating_mul(2)));
        match round {
            Round::Reads => credited.now_or_never().unwrap_or(own),
            Round::Writes => {
                Box::pin(env.timeout(PATIENCE, credited)).await.unwrap_or(Room { has_waited: true, ..own })
            }
        }
    }

    /// Waits for more room than `before`, which a reply has exceeded.
    pub async fn widen(&mut self, pool: &CreditPool, before: Room) -> Room {
        self.take_credit(pool, before.bytes.saturating_mul(WIDENING)).await
    }

    async fn take_credit(&mut self, pool: &CreditPool, bytes: usize) -> Room {
        self.credit = None;
        let credit = self.credit.insert(Box::new(pool.take(bytes, self.priority).await));
        Room { bytes: credit.bytes(), is_largest: credit.is_largest(), has_waited: true }
    }

    /// Notes that `commands` were answered with `bytes`. The next round is to fill half of the room.
    #[inline]
    pub fn learn(&mut self, pool: &CreditPool, round: Round, commands: usize, bytes: usize) {
        let mean_bytes = bytes / commands.max(1);
        self.mean_bytes[round as usize] = mean_bytes;
        let fitting = pool.room_bytes().max(ROOM_BYTES_MAX / WIDENING) / 2 / mean_bytes.max(1);
        self.commands = (self.commands * 4).min(fitting).clamp(1, BATCH_COMMANDS_MAX);
        self.credit.iter_mut().for_each(|credit| credit.shrink_to(bytes));
    }

    /// Returns the credit if the next commands are `writes` that may wait for CLIENT PAUSE, during which reads go on.
    #[inline]
    pub fn give_way_to_pause(&mut self, pause: &Pause, writes: bool) {
        if self.credit.is_some() && writes && pause.holds(true) {
            self.credit = None;
        }
    }

    /// Has the next commands go one by one.
    pub fn narrow(&mut self) {
        self.commands = 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn long_replies_come_one_by_one_and_short_ones_together() {
        let pool = CreditPool::default();
        let mut window = ReplyWindow::new(&pool);
        assert_eq!(window.commands(), FIRST_COMMANDS);
        for _ in 0..5 {
            window.learn(&pool, Round::Reads, window.commands(), 10 * window.commands());
        }
        assert_eq!(window.commands(), BATCH_COMMANDS_MAX);
        for (commands, bytes, next) in [(2, 20 * MIB, 1), (1, MIB / 16, 4), (0, 0, 16)] {
            window.learn(&pool, Round::Reads, commands, bytes);
            assert_eq!(window.commands(), next);
        }
    }

    #[test]
    fn credit_is_taken_for_replies_that_are_expected_or_found_to_be_long() {
        let pool = CreditPool::default();
        let mut window = ReplyWindow::new(&pool);
        let limit = |room: Room, commands, all| room.limit(commands, all).map(|bytes| bytes.get() as usize / MIB);
        assert_eq!(limit(window.open(&pool, &Env::default(), Round::Reads, 8).now_or_never().unwrap(), 8, 8), None);
        pool.set_bytes(Some(256 * MIB));
        let own = window.open(&pool, &Env::default(), Round::Reads, 8).now_or_never().unwrap();
        assert!(limit(own, 8, 8) == Some(2) && window.credit.is_none());
        let wider = window.widen(&pool, own).now_or_never().unwrap();
        assert_eq!([limit(wider, 1, 1), limit(wider, 1, 2), limit(wider, 1, 100)], [Some(32), Some(16), Some(8)]);
        let largest = window.widen(&pool, wider).now_or_never().unwrap();
        assert_eq!([limit(largest, 1, 1), limit(largest, 2, 2)], [None, Some(64)]);
        window.learn(&pool, Round::Reads, 1, 3 * MIB);
        assert_eq!(window.credit.as_ref().unwrap().bytes(), 3 * MIB);
        assert_eq!(limit(window.open(&pool, &Env::default(), Round::Reads, 1).now_or_never().unwrap(), 1, 1), Some(6));
    }

    #[test]
    fn a_long_reply_makes_no_other_command_wait_for_credit() {
        let (pool, env) = (CreditPool::default(), Env::default());
        pool.set_bytes(Some(8 * MIB));
        let _all = [(); 4].map(|()| pool.take(usize::MAX, Priority::SingleCommand).now_or_never());
        let mut window = ReplyWindow::new(&pool);
        window.learn(&pool, Round::Reads, 1, 3 * MIB);
        for round in [Round::Reads, Round::Writes] {
            let room = window.open(&pool, &env, round, 1).now_or_never();
            assert_eq!(room, Some(Room { bytes: ROOM_BYTES_MAX, ..Room::default() }));
        }
    }
}
