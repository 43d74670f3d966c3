use super::*;
use crate::text::{self, StopWords};
use proptest::prelude::*;

use larder_base::feature_level::FeatureLevel;

const SCHEMA: &str = "SCHEMA p TEXT q TEXT INDEXEMPTY t TAG c TAG CASESENSITIVE INDEXEMPTY INDEXMISSING n NUMERIC \
    g GEO v VECTOR HNSW 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2 x TEXT NOINDEX";
/// The names of the fields.
const NAMES: [&str; 7] = ["p", "q", "t", "c", "n", "g", "v"];
const DIALECT_2: QueryOptions<'_> = QueryOptions {
    dialect: 2,
    parameters: &[(b"vector", b"ab"), (b"K", b"3"), (b"odd", b"A} | *"), (b"stop", b"it"), (b"big", &[b'1'; 70_000])],
    is_verbatim: false,
    is_in_order: false,
    slop: None,
    restrictions: &[],
    level: FeatureLevel::NEWEST,
};
const DIALECT_1: QueryOptions<'_> = QueryOptions { dialect: 1, ..DIALECT_2 };

fn parse(query: &str, options: QueryOptions<'_>) -> crate::Result<Query> {
    Query::parse(query.as_bytes(), &crate::schema::tests::parse(SCHEMA).unwrap(), options)
}

fn show_patterns(patterns: &[Pattern]) -> String {
    let shown = patterns.iter().map(|pattern| match pattern {
        Pattern::Exact(term) => format!("<{}>", term.escape_ascii()),
        Pattern::Stemmed { word, .. } => word.escape_ascii().to_string(),
        Pattern::Prefix(term) => format!("{}*", term.escape_ascii()),
        Pattern::Suffix(term) => format!("*{}", term.escape_ascii()),
        Pattern::Infix(term) => format!("*{}*", term.escape_ascii()),
        Pattern::Fuzzy(term, distance) => format!("{}%{distance}", term.escape_ascii()),
        Pattern::Wildcard(parts) => String::from_iter(parts.iter().map(|part| match part {
            Glob::Byte(byte) => char::from(*byte),
            Glob::One => '_',
            Glob::Any => '%',
        })),
    });
    shown.collect::<Vec<_>>().join("/")
}

fn show(filter: &Filter) -> String {
    let list = |operands: &[Filter]| operands.iter().map(show).collect::<Vec<_>>().join(" ");
    let scope = |fields: &[FieldNo]| if fields == [0, 1] { String::new() } else { format!("{}:", NAMES[fields[0]]) };
    match filter {
        Filter::And(operands) => format!("and({})", list(operands)),
        Filter::Or(operands) => format!("or({})", list(operands)),
        Filter::Not(operand) => format!("-{}", show(operand)),
        Filter::Optional(operand) => format!("~{}", show(operand)),
        Filter::Weighted(weight, operand) => format!("{}^{weight}", show(operand)),
        Filter::Word { fields, pattern } => scope(fields) + &show_patterns(std::slice::from_ref(pattern)),
        Filter::Phrase { fields, phrase } => {
            let words: Vec<_> = phrase.words.iter().map(|it| show_patterns(it)).collect();
            format!("{}[{}]{}", scope(fields), words.join(if phrase.is_in_order { " " } else { "," }), phrase.slop)
        }
        Filter::Tag { field, patterns } => scope(&[*field]) + &show_patterns(patterns),
        Filter::Numeric { range, .. } => format!("{range:?}").replace("cluded", ""),
        Filter::Geo { longitude, latitude, meters, .. } => format!("geo({longitude} {latitude} {meters})"),
        other => format!("{other:?}"),
    }
}

fn check(options: QueryOptions<'_>, cases: &[(&str, &str)]) {
    for (text, expected) in cases {
        let query = parse(text, options).unwrap_or_else(|error| panic!("{text}: {error}"));
        let mut shown = show(&query.filter);
        for clause in &query.vectors {
            shown += &format!("; {:?} {}", clause.probe.goal(), clause.alias.as_deref().unwrap_or(b"-").escape_ascii());
        }
        assert_eq!(shown, *expected, "{text}");
    }
}

#[test]
fn queries_of_redisvl_langchain_and_litellm() {
    let cases = [
        ("*=>[KNN 10 @v $vector AS vector_distance]", "All; Nearest { count: 10, ef_runtime: 10 } vector_distance"),
        (
            "(@t:{x})=>[KNN $K @v $vector HYBRID_POLICY BATCHES BATCH_SIZE 5 EF_RUNTIME $K]",
            "t:<x>; Nearest { count: 3, ef_runtime: 3 } __v_score",
        ),
        (
            r"@v:[VECTOR_RANGE $K $vector]=>{$YIELD_DISTANCE_AS: d; $EPSILON: 0.01} (@t:{gpt\-4\.1|B*})",
            "and(VectorRange(0) t:<gpt-4.1>/b*); Within(3.0) d",
        ),
        (
            "(~@p:(cat=>{$weight:2} | the | dog) AND @t:{x})=>[KNN 1 @v $vector]=>{$yield_distance_as: d}",
            "and(~or(p:cat^2 p:dog) t:<x>); Nearest { count: 1, ef_runtime: 10 } d",
        ),
        ("(@p:(cat) => { $weight: 0.5 } | @q:(cat))", "or(p:cat^0.5 q:cat)"),
        ("(@n:[(1e-05 +inf] (-@g:[-122.4 37.7 2 km]))", "and((Ex(1e-5), In(inf)) -geo(-122.4 37.7 2000))"),
        (r#"(@p:("my-index of Cats") (-@q:"x\"))"#, "and(p:[<my> <index> <cats>]0 -q:<x>)"),
        ("@p:(%%engine%% | *eer | *gin*) ismissing(@c)", "and(or(p:engine%2 p:*eer p:*gin*) Missing(3))"),
    ];
    check(DIALECT_2, &cases);
}

#[test]
fn escapes_are_removed_from_the_words_and_tags_of_parameters() {
    let parameters: &[(&[u8], &[u8])] =
        &[(b"mail", br"a\@b\.c"), (b"city", br"x\ y"), (b"path", br"c:\dir\\\"), (b"glob", br"a\*b*")];
    let cases = [
        ("@t:{$mail|$city}", "t:<a@b.c>/<x y>"),
        ("@t:{$path}", r"t:<c:\\dir\\\\>"),
        ("@p:$mail*", "p:a@b.c*"),
        ("@t:{w'$glob'}", "t:a*b%"),
    ];
    check(QueryOptions { parameters, ..DIALECT_2 }, &cases);
    check(QueryOptions { parameters, level: FeatureLevel::FIFTH, ..DIALECT_2 }, &[("@t:{$city}", r"t:<x\\ y>")]);
}

#[test]
fn queries_of_langgraph_and_redis_om() {
    let cases = [
        (r#"(@p:("a\.b") @t:{k\:1|k2})"#, "and(p:<a.b> t:<k:1>/<k2>)"),
        (r"@p:a\.b* @p:*\.c", "and(p:a.b* p:*.c)"),
        ("(@p:*)", "All"),
        ("@p:a @t:{k}", "and(p:<a> t:<k>)"),
        (r#"@p:("a")"#, "p:<a>"),
        (r"@t:{ To be or not | a@b.c? | x\  | y\\ }", r"t:<to be or not>/<a@b.c?>/<x >/<y\\>"),
        ("((@t:{True})| (@c:{*Ab*})) -(@n:[-inf (3])", "and(or(t:<true> c:*Ab*) -(In(-inf), Ex(3.0)))"),
        ("-@t:{x} -@t:{y}@t:{z}", "and(-t:<x> -t:<y> t:<z>)"),
        ("@p:e.mail's", "and(p:e p:mail p:s)"),
        ("@p:(e-mail) covid-19", "and(p:e -p:mail covid <-19>)"),
    ];
    check(DIALECT_1, &cases);
    check(DIALECT_2, &cases);
}

#[test]
fn dialects_differ_in_precedence() {
    for (query, first, second) in [
        ("@p:red fox", "and(p:red p:fox)", "and(p:red fox)"),
        ("'the' fox", "fox", "fox"),
        ("(@p:'red fox')", "and(p:red p:fox)", "p:[<red> <fox>]0"),
        ("(@p:'fo*') @t:{'x'}", "and(p:fo* t:<x>)", "and(p:<fo> t:<x>)"),
        ("(@p:'the') @t:{x}", "and(p:<the> t:<x>)", "and(p:<the> t:<x>)"),
        ("(@p:'x w') 'y'", "and(p:x p:w y)", "and(p:[<x> <w>]0 <y>)"),
        ("@p:the fox", "p:fox", "fox"),
        ("@p:red|fox", "or(p:red p:fox)", "or(p:red fox)"),
        ("-red fox", "-and(red fox)", "and(-red fox)"),
        (r#"red fox | "old" dog"#, "and(or(and(red fox) <old>) dog)", "or(and(red fox) and(<old> dog))"),
        ("@t:{x} @t:{y}|@t:{z}", "and(t:<x> or(t:<y> t:<z>))", "or(and(t:<x> t:<y>) t:<z>)"),
    ] {
        check(DIALECT_1, &[(query, first)]);
        check(DIALECT_2, &[(query, second)]);
    }
    assert!(parse("*=>[KNN 1 @v $vector]", DIALECT_1).err().unwrap().0.contains("DIALECT 2"));
}

#[test]
fn wildcards() {
    let cases =
        [(r"w'H?*\*\'x' fox", "and(h_%*'x fox)"), ("@c:{ w'A*' | w'$odd' } @t:{w'A?'}", "and(c:A%/A} | % t:a_)")];
    check(DIALECT_2, &cases);
    assert!(parse("w'a*'", DIALECT_1).err().unwrap().0.contains("DIALECT 2"));
    for (pattern, term, expected) in
        [("?", "é", true), ("??", "é", false), ("*é?", "aéé", true), ("a*b*c", "abxbcb", false)]
    {
        let Filter::Word { pattern, .. } = parse(&format!("w'{pattern}'"), DIALECT_2).unwrap().filter else { panic!() };
        assert_eq!(pattern.matches(term.as_bytes(), false), expected, "{pattern:?}");
    }
}

#[test]
fn other_forms() {
    let cases = [
        ("", "or()"),
        ("the -of", "or()"),
        (r#""of the" fox"#, "fox"),
        (r#"$stop "The" fox | $stop (red|old)"#, "or(fox or(red old))"),
        ("$stop @t:{x} -fox", "and(it t:<x> -fox)"),
        ("@p|q:$stop @p:'of the' fox", "and(it or() fox)"),
        (r"-20 -\20", "and(<-20> -20)"),
        ("@q|p:Fox, why?", "and(fox why)"),
        (r#"@c:{$odd | "a|b"* | ""} @q:'' @p:$stop"#, "and(c:<A} | *>/a|b*/<> q:<> p:it)"),
        ("@n:[-$K] | @n>=1 | @n != 2", "or((In(-3.0), In(-3.0)) (In(1.0), Unbounded) -(In(2.0), In(2.0)))"),
        ("(red (fox|dog))=>{$slop: 1; $inorder: false;}", "and([red,fox/dog]1)"),
    ];
    check(DIALECT_2, &cases);
    let options = QueryOptions { is_verbatim: true, is_in_order: true, slop: Some(2), ..DIALECT_2 };
    check(options, &[("red @t:{x} fox @q:dog", "and(t:<x> [<red> <fox>]2 q:<dog>)")]);
    for (query, expected) in [("~fox", true), ("@t:{x} | 'red fox'", true), ("@t:{x} AND @p:*", false)] {
        assert_eq!(parse(query, DIALECT_2).unwrap().has_words(), expected, "{query}");
    }
}

#[test]
fn bad_queries_get_short_errors() {
    let nested = |depth| format!("{}x{}", "(".repeat(depth), ")".repeat(depth));
    for query in [nested(64), "x ".repeat(32_768), "@t:{$big}".into()] {
        assert!(parse(&query, DIALECT_2).is_ok());
    }
    for (query, expected) in [
        (nested(65).as_str(), "64 levels"),
        (&"-~@p:".repeat(10_000), "64 levels"),
        (&"x".repeat(65_537), "65536 bytes"),
        (&format!("'{}'", "x ".repeat(257)), "256 words"),
        (&format!("({})=>{{$slop:1}}", "x ".repeat(33)), "32 words"),
        (&"@v:[VECTOR_RANGE 1 $vector]".repeat(65), "64 vector clauses"),
        (&")\r\n".repeat(1000), "Syntax error at offset 0"),
        ("@t:{$big} @n:[0 $big] @v:[VECTOR_RANGE 1 $big]", "repeated parameters"),
        ("(x=>{$weight: 1e5} y)=>{$weight: 1e5}", "nested weights"),
        ("%$big%", "128 bytes"),
        ("$none", "No such parameter `none`"),
        ("x @y:z", "Unknown field at offset 2 near y"),
        ("ismissing(@x)", "NOINDEX"),
        ("@t:x", "TAG field `t`: write @t:{tag}"),
        ("@n:900", "write @n:[min max]"),
        ("@n:>5", "or @n>5"),
        ("p:bike", "write `@p:`"),
        ("@p:{x}", "TEXT field `p`"),
        ("@p|n:x", "NUMERIC field `n`"),
        ("*=>[KNN 1 @g $vector]", "GEO field `g`"),
        ("@t:{}", "expected a tag"),
        ("@t:{x\\", "expected '}'"),
        ("@t:{''}", "INDEXEMPTY"),
        ("ismissing(@t)", "INDEXMISSING"),
        ("@t:{w'a?}", "not closed"),
        (&format!("w'{}'", "*".repeat(257)), "256 bytes"),
        ("a*b", "wildcard inside"),
        ("*'red fox'", "wildcard"),
        ("%%%%x%%%%", "expected a word"),
        ("x |", "expected a word"),
        ("\"x", "not closed"),
        ("@n:[nan 1]", "expected a number"),
        ("@g:[0 91 1 m]", "out of range"),
        ("@v:[VECTOR_RANGE -1 $vector]", "not negative"),
        ("x=>{$phonetic: true}", "PHONETIC is not supported"),
        ("('x y' z)=>{$slop: 1}", "only supported between words"),
        ("*=>[KNN 1 @v $vector SEARCH_WINDOW_SIZE 2]", "SEARCH_WINDOW_SIZE is not supported"),
        ("*=>[KNN 1 @v $vector AS n]", "already exists"),
        ("*=>[KNN 1 @v $vector] x", "the end of the query"),
    ] {
        let error = parse(query, DIALECT_2).err().expect(query).0;
        assert!(error.contains(expected) && error.len() < 200 && !error.contains(['\r', '\n']), "{expected}: {error}");
    }
}

#[test]
fn words_match_by_their_stems() {
    for (word, term) in [("run", "running"), ("dies", "dying"), ("sky", "skies"), ("possible", "possibility")] {
        let pattern = Pattern::Stemmed { word: word.into(), stem: text::stem(word.as_bytes()).into() };
        assert!(pattern.matches(term.as_bytes(), true) && pattern.matches(word.as_bytes(), false), "{word}");
        assert!(!pattern.matches(term.as_bytes(), false) && !pattern.matches(b"rung", true), "{word}");
    }
}

fn levenshtein(one: &[char], other: &[char]) -> usize {
    let ([left, one_rest @ ..], [right, other_rest @ ..]) = (one, other) else { return one.len() + other.len() };
    let replaced = usize::from(left != right) + levenshtein(one_rest, other_rest);
    replaced.min(1 + levenshtein(one_rest, other)).min(1 + levenshtein(one, other_rest))
}

proptest! {
    #[test]
    fn fuzzy_words_match_by_levenshtein_distance(word in "[abé]{1,5}", term in "[abé]{1,5}", distance in 1..=3u8) {
        let expected = levenshtein(&Vec::from_iter(word.chars()), &Vec::from_iter(term.chars())) <= distance.into();
        prop_assert_eq!(Pattern::Fuzzy(word.into(), distance).matches(term.as_bytes(), false), expected);
    }

    #[test]
    fn a_phrase_occurs_if_a_window_has_its_words(
        sought in "[xyz]{1,4}", letters in "[axyz]{0,14}", slop in 0..3u32, is_in_order: bool,
    ) {
        let kept = letters.replace('a', "");
        let expected = (0..kept.len()).any(|start| {
            let window = &kept[start..kept.len().min(start + sought.len() + slop as usize)];
            let mut rest = window.chars();
            sought.chars().all(|word| if is_in_order { rest.any(|it| it == word) } else { window.contains(word) })
        });
        let words = sought.bytes().map(|word| vec![Pattern::Exact(vec![word])]).collect();
        let (phrase, text) = (Phrase { words, slop, is_in_order }, letters.replace("", " "));
        let stop_words = StopWords::default();
        let words = text::words(text.as_bytes(), &stop_words).enumerate();
        prop_assert_eq!(phrase.occurs_among(words, |place, word| phrase.words[place][0].matches(word, true)), expected);
    }
}
