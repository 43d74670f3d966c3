//! Runs a script on a stack of its own, so that it can be suspended in any call, also inside `pcall`.
//!
//! Only the interpreter runs there. Each command that it calls is handed to the workspace, on the ordinary stack.

use super::{Command, Setup};
use bytes::Bytes;
use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use larder_base::clock::{self, Tick};
use larder_base::limits::REPLY_BYTES_MAX;
use larder_base::panics;
use larder_engine::client::monitors;
use larder_engine::exec::cost::Cost;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::exec::events::PendingMessage;
use larder_engine::exec::run::{Interceptor, run_one};
use larder_engine::scripts::limits::WaitClock;
use larder_engine::{CommandSpec, Context};
use larder_protocol::{Args, ReplyBuffer};
use send_wrapper::SendWrapper;
use std::cell::{Cell, RefCell};
use std::sync::Arc;

/// The size of a script's stack, the same as a thread's. Only the pages that are used take memory.
const STACK_BYTES: usize = 2 << 20;
const SPARE_STACKS_MAX: usize = 32;

thread_local! {
    static SPARE_STACKS: RefCell<Vec<DefaultStack>> = const { RefCell::new(Vec::new()) };
}

/// Why a script is suspended.
pub(super) enum Suspension {
    Call(Arc<Command>),
    /// The script reports its estimated cost so far.
    Spent(Cost),
}

pub(super) struct Ended {
    pub reply: Bytes,
    pub messages: Vec<PendingMessage>,
    /// Its calls, for MONITOR.
    pub monitored: Vec<Bytes>,
    pub is_discarded: bool,
}

/// A script's coroutine. It is resumed with the reply to its call, or with `None` to abort it.
type Stackful = Coroutine<Option<Bytes>, Suspension, Ended, DefaultStack>;

/// A script that has not ended. Dropping it aborts it.
pub(super) struct Script(Option<SendWrapper<Stackful>>);

impl Script {
    /// The script of the command at `position`. `None` if there is no memory for a stack.
    pub fn new(setup: Arc<Setup>, position: usize, tick: Tick, is_on_core: bool) -> Option<Self> {
        let stack = SPARE_STACKS.with_borrow_mut(Vec::pop).or_else(|| DefaultStack::new(STACK_BYTES).ok())?;
        let coroutine = Coroutine::with_stack(stack, move |yielder, first: Option<Bytes>| {
            let (is_aborted, is_discarded) = (Cell::new(first.is_none()), Cell::new(false));
            run(&setup, position, tick, &Host { yielder, setup: &setup, is_on_core, is_aborted, is_discarded })
        });
        Some(Self(Some(SendWrapper::new(coroutine))))
    }

    /// Runs until the script ends or is suspended.
    pub fn resume(&mut self, reply: Bytes) -> Result<Ended, Suspension> {
        match self.0.as_mut().expect("only dropping takes it").resume(Some(reply)) {
            CoroutineResult::Return(ended) => Ok(ended),
            CoroutineResult::Yield(suspension) => Err(suspension),
        }
    }

    /// Ends the script by an error, since the interpreter's C frames cannot be unwound. `None` if it had ended.
    pub fn abort(&mut self) -> Option<Ended> {
        let coroutine = self.0.as_mut().filter(|coroutine| coroutine.valid() && !coroutine.done())?;
        // An aborted script never suspends again, so this runs it to its end.
        coroutine.resume(None).as_return()
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        self.abort();
        let coroutine = match self.0.take() {
            Some(coroutine) if coroutine.valid() => coroutine.take(),
            // Tasks are dropped on another thread only at process exit, so leaking the coroutine is harmless.
            elsewhere => return std::mem::forget(elsewhere),
        };
        let stack = coroutine.into_stack();
        SPARE_STACKS.with_borrow_mut(|spares| spares.extend((spares.len() < SPARE_STACKS_MAX).then_some(stack)));
    }
}

fn run(setup: &Setup, position: usize, tick: Tick, host: &Host<'_>) -> Ended {
    let (call, mut messages) = (setup.commands[position].call(), Vec::new());
    // The script's handler needs a keyspace, but its calls do not use it.
    let (mut unused, mut out) = (setup.scratch_pool.take(setup.hash_seed, 1), ReplyBuffer::new(call.options.version));
    let context = setup.context(&mut unused, position, tick);
    let context = Context { interceptor: Some(host), messages: Some(&mut messages), ..context };
    if let Some(handler) = call.spec.handler.data() {
        run_one(call.spec, handler, context, call.args, &mut out, REPLY_BYTES_MAX);
    }
    setup.scratch_pool.give_back(unused, [].into_iter());
    Ended { reply: out.take(), messages, monitored: monitors::take_calls(), is_discarded: host.is_discarded.get() }
}

struct Host<'a> {
    yielder: &'a Yielder<Option<Bytes>, Suspension>,
    setup: &'a Setup,
    is_on_core: bool,
    is_aborted: Cell<bool>,
    is_discarded: Cell<bool>,
}

impl Host<'_> {
    fn suspend(&self, why: Suspension) -> Option<Bytes> {
        if self.is_aborted.get() {
            return None;
        }
        let reply = panics::while_suspended(|| monitors::while_suspended(|| self.yielder.suspend(why)));
        self.is_aborted.set(reply.is_none());
        reply
    }
}

impl Interceptor for Host<'_> {
    fn run(&self, spec: &'static CommandSpec, options: CommandOptions, args: Args<'_>, out: &mut ReplyBuffer) {
        match self.suspend(Suspension::Call(Arc::new(Command::new(spec, options, args.iter())))) {
            Some(reply) => out.raw(&reply),
            None => out.error("ERR the transaction starts again"),
        }
    }

    fn must_stop(&self, spent: Cost) -> bool {
        self.suspend(Suspension::Spent(spent)).is_none()
    }

    fn is_on_core(&self) -> bool {
        self.is_on_core
    }

    fn waits(&self) -> &Arc<WaitClock> {
        &self.setup.waits
    }

    fn discard_writes(&self) {
        self.is_discarded.set(true);
    }

    fn time_us(&self) -> u64 {
        (self.setup.env.tick)() / (clock::TICKS_PER_MS / 1000)
    }
}
