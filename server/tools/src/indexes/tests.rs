use super::*;
use larder_client::Value;

/// `NAME ARGUMENTS... = ALIASES...`
fn index(text: &str) -> Index {
    let texts = |text: &str| Vec::from_iter(text.split_whitespace().map(|word| Text(word.into())));
    let (definition, aliases) = text.split_once('=').unwrap_or((text, ""));
    let mut arguments = texts(definition);
    let name = arguments.remove(0);
    Index { database: 0, name, arguments, aliases: Some(texts(aliases)), fidelity: Fidelity::Verbatim }
}

fn indexes(text: &str) -> Indexes {
    Indexes { all: text.split_terminator(';').map(index).collect(), ..Indexes::default() }
}

/// Words and nested `[ lists ]`. `''` is the empty string.
fn reply<'a>(words: &mut impl Iterator<Item = &'a str>) -> Value {
    Value::Array(Vec::from_iter(std::iter::from_fn(|| match words.next()? {
        "]" => None,
        "[" => Some(reply(words)),
        word => Some(Value::Bulk(word.replace("''", "").into())),
    })))
}

fn derived(definition: &str, field: &str, more: &str) -> Result<Index, String> {
    let info = format!(
        "index_definition [ key_type JSON prefixes [ a: b: ] default_score 1 {definition} ] \
         attributes [ [ identifier $.f attribute f type {field} ] ] num_docs 3 {more}"
    );
    let arguments = ft_info::arguments(&reply(&mut info.split_whitespace()))?.into_iter().map(Text).collect();
    let index = Index { arguments, fidelity: Fidelity::Derived, ..index("i") };
    index.schema().map(|_| index).map_err(|error| error.0)
}

#[test]
fn ft_info_gives_the_definition_that_created_the_index() {
    let fields = [
        ("TAG SEPARATOR ''", "TAG"),
        ("TAG SEPARATOR | CASESENSITIVE INDEXEMPTY", "TAG SEPARATOR | CASESENSITIVE INDEXEMPTY"),
        ("TAG SEPARATOR | CASESENSITIVE 0 size 7", "TAG SEPARATOR |"),
        ("TEXT WEIGHT 2 SORTABLE UNF NOSTEM", "TEXT NOSTEM WEIGHT 2.0 SORTABLE"),
        ("NUMERIC SORTABLE UNF NOINDEX", "NUMERIC SORTABLE NOINDEX"),
        (
            "VECTOR algorithm HNSW data_type FLOAT16 dim 3 distance_metric IP M 16 ef_construction 200 INDEXMISSING",
            "VECTOR HNSW 8 DIM 3 TYPE FLOAT16 DISTANCE_METRIC IP EF_RUNTIME 50 INDEXMISSING",
        ),
        (
            "VECTOR index [ capacity 9 dimensions 4 distance_metric L2 data_type FLOAT32 algorithm [ name FLAT ] ]",
            "VECTOR FLAT 6 TYPE FLOAT32 DIM 4 DISTANCE_METRIC L2",
        ),
    ];
    for (reported, expected) in fields {
        let found = derived("indexes_all false", reported, "stopwords_list [ x y ]").unwrap();
        for (_, given) in fields {
            let original = index(&format!("i ON JSON PREFIX 2 a: b: STOPWORDS 2 y x SCHEMA $.f AS f {given}"));
            assert_eq!(found.has_same_definition(&original), given == expected, "{reported}; {given}");
        }
    }
}

#[test]
fn no_unsupported_option_is_skipped() {
    for (definition, field, more, named) in [
        ("filter @a>1", "TAG", "", "FILTER"),
        ("default_language german", "TAG", "", "LANGUAGE"),
        ("score_field rank", "TAG", "", "SCORE_FIELD"),
        ("", "TAG", "index_options [ NEW ]", "NEW"),
        ("", "TAG NEW TAG", "", "NEW"),
        ("", "GEOSHAPE coord_system FLAT", "", "GEOSHAPE"),
        ("", "VECTOR algorithm SVS-VAMANA", "", "SVS-VAMANA"),
        ("", "VECTOR", "", "LACKS THE PARAMETERS"),
        ("", "TEXT WEIGHT", "", "UNKNOWN FORMAT"),
    ] {
        let reason = derived(definition, field, more).unwrap_err();
        assert!(reason.to_uppercase().contains(named), "{reason}");
    }
}

fn planned(wanted: &Indexes, present: &Indexes, may_change: bool) -> String {
    let steps = plan(wanted, present, true, &|_| may_change).into_iter().map(|(_, step)| match step {
        Ok(command) => command[..2].join(&b' ')[3..].escape_ascii().to_string(),
        Err(_) => "refused".to_owned(),
    });
    Vec::from_iter(steps).join(", ")
}

#[test]
fn a_plan_changes_only_what_differs_and_what_it_may() {
    for (wanted, present, replacing, keeping) in [
        ("a SCHEMA t TAG = x", "a ON HASH SCHEMA t tag = x", "", ""),
        ("a SCHEMA t TAG", "a SCHEMA t TEXT", "DROPINDEX a, CREATE a", "refused"),
        ("a SCHEMA t TAG", "a SCHEMA t TAG = x; b SCHEMA t TAG", "ALIASDEL x, DROPINDEX b", ""),
        ("a SCHEMA t TAG; b SCHEMA t TAG = x", "a SCHEMA t TAG = x; b SCHEMA t TAG", "ALIASUPDATE x", "ALIASADD x"),
    ] {
        let plans = [true, false].map(|may_change| planned(&indexes(wanted), &indexes(present), may_change));
        assert_eq!(plans, [replacing, keeping], "{present} -> {wanted}");
    }
    let (plain, mut foreign) = (indexes("a SCHEMA t TAG"), indexes("a SCHEMA t TAG"));
    foreign.all[0].fidelity = Fidelity::Unsupported("synonyms".into());
    assert_eq!(planned(&Indexes { unlisted: Some("NOPERM".into()), ..indexes("") }, &plain, true), "");
    assert_eq!(planned(&indexes(""), &foreign, true), "");
    assert_eq!(planned(&foreign, &plain, true), "refused");
}
