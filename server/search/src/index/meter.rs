//! Measures the work done while a partition's lock is held, in estimated nanoseconds.

use crate::{Error, Result};
use std::cell::Cell;

/// The default work budget for one acquisition of the lock.
pub const SLICE: u64 = 200_000;
/// The cost of looking a key up.
pub const LOOKUP_COST: u64 = 300;
/// The clock is read after this much work.
const CLOCK_PERIOD: u64 = 20_000;
/// The work counted is at least the elapsed time divided by this, in case the estimates are too low.
const ELAPSED_DIVISOR: u64 = 2;

pub struct Meter {
    budget: u64,
    clock: fn() -> u64,
    deadline_ns: u64,
    /// The time of the first clock reading.
    begun_ns: Cell<Option<u64>>,
    spent: Cell<u64>,
    next_check: Cell<u64>,
    has_timed_out: Cell<bool>,
    /// What [`Meter::afford`] may still grant. `None` once it has refused.
    allowance: Cell<Option<u64>>,
}

impl Meter {
    /// `clock` and `deadline_ns` are in the same nanoseconds.
    pub fn new(budget: u64, clock: fn() -> u64, deadline_ns: u64) -> Self {
        let (begun_ns, spent, has_timed_out) = Default::default();
        let (next_check, allowance) = (CLOCK_PERIOD.into(), Some(u64::MAX).into());
        Self { budget, clock, deadline_ns, begun_ns, spent, next_check, has_timed_out, allowance }
    }

    pub fn budget(&self) -> u64 {
        self.budget
    }

    /// Whether the work must finish without releasing the lock, as in a transaction.
    pub fn is_unlimited(&self) -> bool {
        self.budget == u64::MAX
    }

    #[inline]
    pub fn spend(&self, cost: u64) {
        self.spent.set(self.spent.get().saturating_add(cost));
        if self.spent.get() >= self.next_check.get() {
            self.read_clock();
        }
    }

    fn read_clock(&self) {
        let now_ns = (self.clock)();
        let begun_ns = self.begun_ns.get().unwrap_or(now_ns);
        self.begun_ns.set(Some(begun_ns));
        self.spent.set(self.spent.get().max(now_ns.saturating_sub(begun_ns) / ELAPSED_DIVISOR));
        self.next_check.set(self.spent.get().saturating_add(CLOCK_PERIOD));
        self.has_timed_out.set(now_ns > self.deadline_ns);
    }

    /// Whether it is time to release the lock, or to give up.
    #[inline]
    pub fn is_spent(&self) -> bool {
        self.spent.get() >= self.budget || self.has_timed_out.get()
    }

    pub fn check_time(&self) -> Result<()> {
        if self.has_timed_out.get() { Err(Error::timeout()) } else { Ok(()) }
    }

    /// Runs work that cannot be resumed. Returns its result and the cost charged through [`Meter::afford`], or `None`
    /// if that cost exceeded `allowance`.
    pub fn attempt<T>(&self, allowance: u64, work: impl FnOnce() -> T) -> Result<Option<(T, u64)>> {
        self.allowance.set(Some(allowance));
        let result = work();
        let left = self.allowance.replace(Some(u64::MAX));
        self.check_time().map(|()| left.map(|left| (result, allowance - left)))
    }

    /// Charges in advance for work that grows with the number of documents. On `false`, the caller must skip the work,
    /// and the enclosing [`Meter::attempt`] fails.
    pub fn afford(&self, cost: u64) -> bool {
        self.allowance.set(self.allowance.get().and_then(|left| left.checked_sub(cost)));
        if self.may_go_on() {
            self.spend(cost);
        }
        self.may_go_on()
    }

    /// Whether the current [`Meter::attempt`] has neither exceeded its allowance nor timed out.
    pub fn may_go_on(&self) -> bool {
        self.allowance.get().is_some() && !self.has_timed_out.get()
    }
}
