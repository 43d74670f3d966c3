//! Reads expiry times that an import has on hold (`import::expiry`).

use larder_base::limits::true_expiry_ms;
use larder_rdb::rewrite;
use std::borrow::Cow;
use std::cell::Cell;

/// An item with the true expiry times of its key and its fields, for a server that knows no hold.
pub(crate) fn with_true_times(deadline_ms: Option<u64>, payload: &[u8]) -> (Option<u64>, Cow<'_, [u8]>) {
    let has_held_fields = Cell::new(false);
    let rewritten = rewrite::with_field_expiry(payload, |at_ms| {
        true_expiry_ms(at_ms).inspect(|_| has_held_fields.set(true)).unwrap_or(at_ms)
    });
    let payload = rewritten.filter(|_| has_held_fields.get()).map_or(Cow::Borrowed(payload), Cow::Owned);
    (deadline_ms.map(|at_ms| true_expiry_ms(at_ms).unwrap_or(at_ms)), payload)
}
