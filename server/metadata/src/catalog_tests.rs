//! The search catalog in the state machine.

use crate::{MetadataCommand, MetadataState};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::DatabaseNo;
use larder_base::search_catalog::{BYTES_MAX, Catalog, CatalogChange, CatalogError, Definition, INDEXES_MAX};
use larder_base::text::Text;

fn create(name: &[u8]) -> CatalogChange {
    CatalogChange::Create(Definition::new(DatabaseNo(2), name, vec![b"\xff\0".to_vec()]))
}

#[test]
fn a_retry_succeeds_and_changes_nothing_but_a_rival_is_refused() {
    let mut catalog = Catalog::default();
    catalog.apply(1, create(b"a")).unwrap();
    assert_eq!(catalog.apply(1, create(b"a")), Ok(()));
    assert_eq!(catalog.apply(2, create(b"a")), Err(CatalogError::IndexExists));
    catalog.apply(3, CatalogChange::Flush { database: None }).unwrap();
    catalog.apply(1, create(b"a")).unwrap();
    assert!(catalog.is_empty());
    catalog.apply(4, create(b"a")).unwrap();
    catalog.apply(3, CatalogChange::Flush { database: None }).unwrap();
    assert_eq!(catalog.apply(5, CatalogChange::Drop { id: 1 }), Err(CatalogError::UnknownIndex));
    assert_eq!((catalog.version(), catalog.find(DatabaseNo(2), b"a").unwrap().id), (3, 4));
    catalog.apply(6, CatalogChange::Barrier).unwrap();
    (7..).zip([1, 4, 4]).for_each(|(request, id)| catalog.apply(request, CatalogChange::IndexWords { id }).unwrap());
    assert_eq!((catalog.version(), catalog.indexes_words(1, 0), catalog.indexes_words(4, 0)), (4, false, true));
}

#[test]
fn a_change_beyond_the_limits_changes_nothing() {
    let mut catalog = Catalog::default();
    catalog.apply(0, create(&vec![b'a'; BYTES_MAX / 2])).unwrap();
    assert_eq!(catalog.apply(1, create(&vec![b'b'; BYTES_MAX / 2])), Err(CatalogError::TooLarge));
    catalog = Catalog::default();
    (0..INDEXES_MAX as u64).for_each(|request| catalog.apply(request, create(&request.to_be_bytes())).unwrap());
    let full = catalog.clone();
    assert_eq!(catalog.apply(u64::MAX, create(b"a")), Err(CatalogError::TooManyIndexes));
    assert_eq!(catalog, full);
}

#[test]
fn the_catalog_is_stored_only_once_it_is_used() {
    let mut state = MetadataState::default();
    assert!(!serde_json::to_string(&state).unwrap().contains("search"));
    let command = MetadataCommand::ChangeCatalog { request: 1, change: create(b"a") };
    assert_eq!(command.encode()[0], FeatureLevel::SEARCH.0);
    state.search_catalog.apply(1, create(b"\xfe")).unwrap();
    let alias = CatalogChange::SetAlias { alias: Text(b"b".to_vec()), id: 1, may_replace: false };
    state.search_catalog.apply(2, alias).unwrap();
    state.search_catalog.apply(3, CatalogChange::IndexWords { id: 1 }).unwrap();
    assert_eq!(serde_json::from_slice::<MetadataState>(&serde_json::to_vec(&state).unwrap()).unwrap(), state);
}

#[test]
fn an_altered_index_keeps_its_aliases_and_text_fields() {
    let mut catalog = Catalog::default();
    catalog.apply(1, create(b"a")).unwrap();
    catalog.apply(2, CatalogChange::SetAlias { alias: Text(b"b".to_vec()), id: 1, may_replace: false }).unwrap();
    catalog.apply(3, CatalogChange::IndexField { id: 1, field: 7 }).unwrap();
    let before = catalog.by_id(1).unwrap().clone();
    let alter = CatalogChange::Alter { id: 1, arguments: vec![Text(b"more".to_vec())] };
    let command = MetadataCommand::ChangeCatalog { request: 4, change: alter.clone() };
    assert_eq!(command.encode()[0], FeatureLevel::SEARCH_FIELDS.0);
    // The second is a retry, and the third a rival.
    let outcomes = [4, 4, 5].map(|request| catalog.apply(request, alter.clone()));
    assert_eq!(outcomes, [Ok(()), Ok(()), Err(CatalogError::UnknownIndex)]);
    let after = catalog.find(before.database, b"b").unwrap();
    assert_eq!((after.id, &after.arguments), (4, &[before.arguments.clone(), vec![b"more".to_vec()]].concat()));
    assert_eq!([(4, 7), (4, 6), (1, 7)].map(|(id, field)| catalog.indexes_words(id, field)), [true, false, false]);
    assert_eq!(serde_json::from_slice::<Catalog>(&serde_json::to_vec(&catalog).unwrap()).unwrap(), catalog);
}
