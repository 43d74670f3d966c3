//! The future of a single command.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::sync::oneshot;

use super::queue::Waiter;
use super::{Larder, ended};
use crate::kind::Kind;
use crate::{Command, Error, FromValue, Value};

/// The future returned by [`Larder::call`] and [`Larder::run`]. It holds a clone of the client, so it can be passed to
/// `tokio::spawn`.
#[must_use = "a command is only sent when its future is awaited"]
pub struct Call<T> {
    larder: Larder,
    command: Command,
    state: State,
    kind: PhantomData<fn() -> T>,
}

enum State {
    New,
    /// The command is queued or sent. Most calls finish in this state, without a further allocation.
    Sent(oneshot::Receiver<Result<Value, Error>>),
    /// The slow path: backpressure, retries and blocking commands.
    Long(Pin<Box<dyn Future<Output = Result<Value, Error>> + Send>>),
}

impl<T> Call<T> {
    pub(super) fn new(larder: &Larder, command: Command) -> Self {
        Self { larder: larder.clone(), command, state: State::New, kind: PhantomData }
    }

    fn begin(&mut self) -> State {
        let Self { larder, command, .. } = self;
        if !command.is_empty() && Kind::of_words(command.words()) == Kind::Plain {
            command.finish();
            let (done, reply) = oneshot::channel();
            let bytes = command.encoded();
            if larder.inner.queue.try_add(bytes, Waiter::One(bytes.len(), done)).is_ok() {
                return State::Sent(reply);
            }
        }
        self.start_slow_path(None)
    }

    /// Hands the command to [`Larder::send`] after a failed attempt.
    fn start_slow_path(&mut self, failure: Option<Error>) -> State {
        let command = std::mem::replace(&mut self.command, Command::new(()));
        State::Long(Box::pin(self.larder.clone().send(command, failure)))
    }
}

impl<T: FromValue> Future for Call<T> {
    type Output = Result<T, Error>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        loop {
            this.state = match &mut this.state {
                State::New => this.begin(),
                State::Sent(reply) => {
                    let result = ready!(Pin::new(reply).poll(context)).unwrap_or_else(|_| Err(ended()));
                    match result.and_then(Value::into_result) {
                        Ok(value) => return Poll::Ready(value.to()),
                        Err(error) => this.start_slow_path(Some(error)),
                    }
                }
                State::Long(result) => return Poll::Ready(ready!(result.as_mut().poll(context)).and_then(Value::to)),
            };
        }
    }
}
