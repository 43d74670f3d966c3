//! The queue of commands from many tasks to one connection.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::BytesMut;
use tokio::sync::{Notify, oneshot};

use super::RUNTIME_ENDED;
use crate::{Connection, Error, Value};

/// Maximum bytes of unanswered commands. Beyond this, callers wait.
const BYTES_MAX: usize = 64 << 20;
/// Memory overhead of a pending command, in addition to its encoded bytes.
const WAITER_BYTES: usize = 128;
/// Buffers that have grown beyond this are freed.
const BUFFER_BYTES_MAX: usize = 1 << 20;

/// Encoded commands that wait until the connection takes them.
#[derive(Debug, Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    /// Wakes the connection task.
    wake: Notify,
    /// Wakes callers that wait for capacity.
    room: Notify,
}

#[derive(Debug, Default)]
struct State {
    bytes: BytesMut,
    waiters: Vec<Waiter>,
    /// Bytes of all unanswered commands, queued or sent.
    bytes_unanswered: usize,
    is_crowded: bool,
    /// Set when this server refused a command and the caller wants to try another server.
    wants_other: bool,
    is_closed: bool,
}

impl State {
    fn has_room(&self, bytes: usize) -> bool {
        self.bytes_unanswered == 0 || self.bytes_unanswered + bytes <= BYTES_MAX
    }
}

/// The receiver of the results of commands that were sent together.
#[derive(Debug)]
pub(super) enum Waiter {
    /// One command of this length.
    One(usize, oneshot::Sender<Result<Value, Error>>),
    /// Several commands.
    Many(Many),
    /// An internal command of the connection, whose reply is discarded.
    Internal,
}

#[derive(Debug)]
pub(super) struct Many {
    lengths: Vec<usize>,
    /// Total bytes of the commands. Cached, because every reply needs it and a batch can be very long.
    bytes: usize,
    results: Vec<Result<Value, Error>>,
    done: oneshot::Sender<Vec<Result<Value, Error>>>,
}

impl Many {
    /// Waits for the results of commands of these lengths.
    pub fn new(lengths: Vec<usize>, done: oneshot::Sender<Vec<Result<Value, Error>>>) -> Self {
        let bytes = lengths.iter().sum::<usize>() + lengths.len() * WAITER_BYTES;
        Self { results: Vec::with_capacity(lengths.len()), lengths, bytes, done }
    }
}

impl Waiter {
    /// The bytes that its commands count towards the queue's limit.
    pub fn bytes(&self) -> usize {
        match self {
            Self::One(length, _) => length + WAITER_BYTES,
            Self::Many(many) => many.bytes,
            Self::Internal => 0,
        }
    }

    fn lengths(&self) -> &[usize] {
        match self {
            Self::One(length, _) => std::slice::from_ref(length),
            Self::Many(many) => &many.lengths,
            Self::Internal => &[],
        }
    }

    /// Adds a result. Returns the waiter if it waits for more.
    pub fn add(self, result: Result<Value, Error>) -> Option<Self> {
        match self {
            // The send fails only if the caller was cancelled.
            Self::One(_, done) => drop(done.send(result)),
            Self::Many(mut many) => {
                many.results.push(result);
                if many.results.len() < many.lengths.len() {
                    return Some(Self::Many(many));
                }
                drop(many.done.send(many.results));
            }
            Self::Internal => {}
        }
        None
    }

    /// Fails all commands that have no result yet.
    pub fn fail(self, error: &Error) {
        let mut left = Some(self);
        while let Some(waiter) = left {
            left = waiter.add(Err(error.clone()));
        }
    }
}

/// What the connection does after it has drained the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    GoOn,
    /// Once everything is answered, go to another server.
    Leave,
    /// All clones of the client were dropped.
    End,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds commands. Waits while there are too many.
    pub async fn add(&self, commands: &[u8], mut waiter: Waiter) -> Result<(), Error> {
        let bytes = waiter.bytes();
        loop {
            match self.try_add(commands, waiter) {
                Ok(()) => return Ok(()),
                Err(refused) => waiter = refused,
            }
            let has_room = {
                let mut state = self.lock();
                if state.is_closed {
                    return Err(Error::Unsent(RUNTIME_ENDED.into()));
                }
                if state.has_room(bytes) {
                    continue;
                }
                state.is_crowded = true;
                self.room.notified()
            };
            has_room.await;
        }
    }

    /// Adds commands, or gives the waiter back if there are too many, or if the queue is closed.
    pub fn try_add(&self, commands: &[u8], waiter: Waiter) -> Result<(), Waiter> {
        let bytes = waiter.bytes();
        let mut state = self.lock();
        if state.is_closed || !state.has_room(bytes) {
            return Err(waiter);
        }
        state.bytes_unanswered += bytes;
        state.bytes.extend_from_slice(commands);
        state.waiters.push(waiter);
        if state.waiters.len() == 1 {
            // One wake-up is enough: the connection drains the whole queue.
            drop(state);
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Waits until there are commands, or until something else is to be done.
    pub async fn changed(&self) {
        self.wake.notified().await;
    }

    /// Waits for commands. Returns false if there will be none.
    pub async fn has_commands(&self) -> bool {
        loop {
            {
                let mut state = self.lock();
                state.wants_other = false;
                if state.is_closed || !state.waiters.is_empty() {
                    return !state.is_closed;
                }
            }
            self.changed().await;
        }
    }

    /// Moves all commands to the connection, and their waiters to `waiters`. `answered` is the byte count of completed
    /// commands.
    pub fn take(&self, connection: &mut Connection, waiters: &mut impl Extend<Waiter>, answered: usize) -> Next {
        let mut state = self.lock();
        self.make_room(&mut state, answered);
        if state.is_closed {
            return Next::End;
        }
        if state.wants_other {
            return Next::Leave;
        }
        if !state.waiters.is_empty() {
            let State { bytes, waiters: added, .. } = &mut *state;
            connection.append(bytes, added.iter().flat_map(Waiter::lengths).copied());
            if bytes.capacity() > BUFFER_BYTES_MAX {
                *bytes = BytesMut::new();
            }
            waiters.extend(added.drain(..));
        }
        Next::GoOn
    }

    /// Fails all commands that are still queued.
    pub fn fail(&self, error: &Error) {
        let mut state = self.lock();
        let waiters = std::mem::take(&mut state.waiters);
        state.bytes.clear();
        let bytes = waiters.iter().map(Waiter::bytes).sum();
        self.make_room(&mut state, bytes);
        drop(state);
        waiters.into_iter().for_each(|waiter| waiter.fail(error));
    }

    /// Releases the capacity of completed commands.
    pub fn answered(&self, bytes: usize) {
        self.make_room(&mut self.lock(), bytes);
    }

    fn make_room(&self, state: &mut State, bytes: usize) {
        state.bytes_unanswered -= bytes;
        if state.is_crowded && state.bytes_unanswered <= BYTES_MAX / 2 {
            state.is_crowded = false;
            self.room.notify_waiters();
        }
    }

    /// Asks for another server.
    pub fn ask_for_other(&self) {
        self.lock().wants_other = true;
        self.wake.notify_one();
    }

    /// Whether the queue is closed to new commands.
    pub fn is_closed(&self) -> bool {
        self.lock().is_closed
    }

    /// Ends the connection, and takes no more commands.
    pub fn close(&self) {
        self.lock().is_closed = true;
        self.wake.notify_one();
        self.room.notify_waiters();
    }
}
