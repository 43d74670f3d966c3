//! Keys whose changes matter to clients: *watched* keys (WATCH), whose tokens are set when they change, and *awaited*
//! keys (BLPOP and the like), whose changes are listed until [`Watches::take_touched`] returns them.

use super::WatchToken;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A sequence number for touches of awaited keys, so that touches in different regions and databases can be ordered.
static TOUCHES: AtomicU64 = AtomicU64::new(0);

#[derive(Default)]
pub(super) struct Watches {
    tokens: HashMap<Box<[u8]>, Vec<WatchToken>>,
    /// The awaited keys, each with whether it is in `touched`.
    awaited: HashMap<Arc<[u8]>, bool>,
    /// Awaited keys that were touched, in the order of their first touch, which is numbered.
    touched: Vec<(u64, Arc<[u8]>)>,
    /// Whether `tokens` or `awaited` has any key. If not, this is the only check that a change costs.
    any: bool,
}

impl Watches {
    pub(super) fn add(&mut self, key: &[u8], token: &WatchToken) {
        self.any = true;
        let tokens = match self.tokens.get_mut(key) {
            Some(tokens) => tokens,
            None => self.tokens.entry(key.into()).or_default(),
        };
        // Watching a key twice counts once.
        if !tokens.iter().any(|other| Arc::ptr_eq(other, token)) {
            tokens.push(Arc::clone(token));
        }
    }

    pub(super) fn remove(&mut self, key: &[u8], token: &WatchToken) {
        if let Some(tokens) = self.tokens.get_mut(key) {
            tokens.retain(|other| !Arc::ptr_eq(other, token));
            if tokens.is_empty() {
                self.tokens.remove(key);
            }
        }
        self.shrink();
    }

    pub(super) fn has_token(&self, key: &[u8], token: &WatchToken) -> bool {
        self.tokens.get(key).is_some_and(|tokens| tokens.iter().any(|other| Arc::ptr_eq(other, token)))
    }

    pub(super) fn keys_of(&self, token: &WatchToken) -> impl Iterator<Item = &[u8]> {
        self.tokens.iter().filter(|(_, all)| all.iter().any(|other| Arc::ptr_eq(other, token))).map(|(key, _)| &**key)
    }

    /// Marks `key` as awaited.
    pub(super) fn expect(&mut self, key: &Arc<[u8]>) {
        self.any = true;
        self.awaited.entry(Arc::clone(key)).or_default();
    }

    /// Undoes [`Watches::expect`].
    pub(super) fn remove_awaited(&mut self, key: &[u8]) {
        // The key may still be in `touched`. That is harmless: the caller of `take_touched` finds no waiting client.
        self.awaited.remove(key);
        self.shrink();
    }

    pub(super) fn has_touched(&self) -> bool {
        !self.touched.is_empty()
    }

    /// Returns the awaited keys that were touched since the last call, with the numbers of their first touches.
    pub(super) fn take_touched(&mut self) -> Vec<(u64, Arc<[u8]>)> {
        let touched = std::mem::take(&mut self.touched);
        for (_, key) in &touched {
            if let Some(awaited) = self.awaited.get_mut(key) {
                *awaited = false;
            }
        }
        touched
    }

    /// Whether any key is watched or awaited.
    #[inline]
    pub(super) fn has_keys(&self) -> bool {
        self.any
    }

    /// Must be called when a key changes: lists it as touched if it is awaited, and removes its tokens. Returns those,
    /// for the caller to set.
    pub(super) fn signal(&mut self, key: &[u8]) -> Vec<WatchToken> {
        self.touch_awaited(key);
        let tokens = self.tokens.remove(key).unwrap_or_default();
        self.shrink();
        tokens
    }

    /// Lists a key as touched if it is awaited.
    pub(super) fn touch_awaited(&mut self, key: &[u8]) {
        if let Some((key, _)) = self.awaited.get_key_value(key) {
            let key = Arc::clone(key);
            self.touch(key);
        }
    }

    pub(super) fn is_awaited(&self, key: &[u8]) -> bool {
        self.awaited.contains_key(key)
    }

    fn touch(&mut self, key: Arc<[u8]>) {
        if let Some(awaited) = self.awaited.get_mut(&key)
            && !std::mem::replace(awaited, true)
        {
            self.touched.push((TOUCHES.fetch_add(1, Ordering::Relaxed), key));
        }
    }

    /// Removes the watched and awaited keys that go to another region, which [absorbs](Watches::absorb) them.
    pub(super) fn take_where(&mut self, is_moving: impl Fn(&[u8]) -> bool) -> Self {
        let tokens = self.tokens.extract_if(|key, _| is_moving(key)).collect();
        let awaited = self.awaited.extract_if(|key, _| is_moving(key)).collect();
        let mut taken = Self { tokens, awaited, ..Self::default() };
        taken.shrink();
        self.shrink();
        taken
    }

    /// Adds the keys of `other`. Awaited ones count as touched, since their leases have ended.
    pub(super) fn absorb(&mut self, other: Self) {
        self.any |= other.any;
        self.tokens.extend(other.tokens);
        for key in other.awaited.into_keys() {
            self.expect(&key);
            self.touch(key);
        }
    }

    /// Like `signal`, for all watched and awaited keys for which `changed` returns true. Sets their tokens.
    pub(super) fn signal_all(&mut self, changed: impl Fn(&[u8]) -> bool) {
        self.tokens.retain(|key, tokens| {
            let changed = changed(key);
            if changed {
                tokens.iter().for_each(|token| token.store(true, Ordering::Release));
            }
            !changed
        });
        let awaited: Vec<_> = self.awaited.keys().filter(|key| changed(key)).cloned().collect();
        awaited.into_iter().for_each(|key| self.touch(key));
        self.shrink();
    }

    /// Whether there are no watched, awaited or touched keys.
    pub(super) fn is_empty(&self) -> bool {
        !self.any && self.touched.is_empty()
    }

    fn shrink(&mut self) {
        if self.tokens.len() < self.tokens.capacity() / 8 {
            self.tokens.shrink_to(self.tokens.len() * 2);
        }
        if self.awaited.len() < self.awaited.capacity() / 8 {
            self.awaited.shrink_to(self.awaited.len() * 2);
        }
        self.any = !self.tokens.is_empty() || !self.awaited.is_empty();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn touched(watches: &mut Watches) -> Vec<Arc<[u8]>> {
        watches.take_touched().into_iter().map(|(_, key)| key).collect()
    }

    #[test]
    fn awaited_keys_are_noted_once_until_taken() {
        let mut watches = Watches::default();
        watches.signal(b"k");
        let (k, j): (Arc<[u8]>, Arc<[u8]>) = (Arc::from(&b"k"[..]), Arc::from(&b"j"[..]));
        watches.expect(&k);
        watches.expect(&k);
        watches.expect(&j);
        assert!(!watches.has_touched());
        for key in [b"j", b"k", b"x", b"j"] {
            watches.signal(key);
        }
        assert_eq!(touched(&mut watches), [Arc::clone(&j), Arc::clone(&k)]);
        assert!(!watches.has_touched());
        watches.remove_awaited(b"j");
        watches.signal_all(|_| true);
        assert_eq!(touched(&mut watches), [k]);
        watches.remove_awaited(b"k");
        watches.signal(b"k");
        assert!(!watches.has_touched() && !watches.any);
    }
}
