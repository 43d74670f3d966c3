//! Keeps a keyspace usable when a command's handler panics.
//!
//! A handler runs between the keyspace's own changes, except while it edits a value in place. So the structures that
//! all keys share are intact, unless the panic comes from their own code.

use crate::collections::{CollectionKind, StoredCollection};
use crate::storage::table::Found;
use larder_base::panics::Origin;

/// The origin of a panic in this source file.
pub fn origin_of(file: &str) -> Origin {
    match file.strip_prefix(file!().trim_end_matches("containment.rs")) {
        None => Origin::Handler,
        Some(path) if path.starts_with("collections") => Origin::Collection,
        Some(_) => Origin::Structure,
    }
}

/// A collection that was taken out of its item, and whose edit has panicked.
pub(super) struct AbandonedEdit<'a> {
    pub key: &'a [u8],
    pub hash: u64,
    pub found: Found,
    pub kind: CollectionKind,
    pub stored: StoredCollection,
    pub is_changed: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Keyspace;
    use crate::collections::list::{End, ListMut};
    use crate::{Deadline, HashSeed};
    use larder_base::panics;
    use larder_base::panics::Caught;

    fn raise(origin: Origin) {
        panics::contain(origin);
        std::panic::resume_unwind(Box::new("a bug"));
    }

    /// Pushes elements to the list `k`, and then panics if there is an origin.
    fn push(keyspace: &mut Keyspace, count: usize, origin: Option<Origin>) {
        let edited = panics::catch(|| {
            keyspace.edit_collection(b"k", 0, CollectionKind::List, true, None, |edit| {
                (0..count).for_each(|_| ListMut(edit).push(End::Right, b"an element"));
                origin.into_iter().for_each(raise);
            })
        });
        assert_eq!(edited.err(), origin.map(|_| Caught::Panic));
    }

    #[test]
    fn files_tell_the_origin() {
        let file = |name: &str| file!().replace("containment.rs", name);
        let files = [file("table.rs"), file("collections/list.rs"), "server/commands/src/list/pop.rs".into()];
        assert_eq!(files.map(|file| origin_of(&file)), [Origin::Structure, Origin::Collection, Origin::Handler]);
    }

    #[test]
    fn an_abandoned_collection_is_restored_or_removed() {
        for (length, pushed, origin, is_restored) in [
            (3, 1, Origin::Collection, true),
            (5000, 0, Origin::Handler, true),
            (5000, 0, Origin::Collection, false),
            (5000, 1, Origin::Handler, false),
        ] {
            let mut keyspace = Keyspace::new(HashSeed::default());
            push(&mut keyspace, length, None);
            let before = keyspace.digest();
            push(&mut keyspace, pushed, Some(origin));
            keyspace.check_invariants();
            assert_eq!(keyspace.digest(), if is_restored { before } else { 0 }, "{length} {pushed} {origin:?}");
        }
    }

    #[test]
    fn a_rollback_that_cannot_restore_a_collection_leaves_a_mark() {
        let mut keyspace = Keyspace::new(HashSeed::default());
        push(&mut keyspace, 5000, None);
        keyspace.savepoint();
        push(&mut keyspace, 1, Some(Origin::Handler));
        keyspace.set_string(b"k", b"v", Deadline::Clear, None);
        keyspace.rollback();
        keyspace.check_invariants();
        assert!(keyspace.total_len() == 0 && keyspace.panic_mark() != 0);
    }

    #[test]
    fn an_abandoned_string_leaves_the_structures_intact() {
        let mut keyspace = Keyspace::new(HashSeed::default());
        keyspace.set_string(b"k", b"v", Deadline::At(9), Some(1));
        assert!(panics::catch(|| keyspace.edit_string(b"k", 100_000, Some(2), |_| raise(Origin::Handler))).is_err());
        keyspace.check_invariants();
    }
}
