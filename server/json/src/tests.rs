//! Compares documents, changes and paths with a naive tree. Pages are tiny in these tests.

use crate::location::Step;
use crate::{
    Change, Dialect, Document, Error, FloatType, Format, Location, Operation, Parsed, Path, Value, from_bson, merge,
};
use larder_base::random::SplitMix;
use std::cmp::Ordering;

#[derive(Debug, Clone, PartialEq)]
enum Tree {
    Null,
    Number(i64),
    String(&'static str),
    Array(Vec<Tree>),
    Object(Vec<(String, Tree)>),
}

struct Random(SplitMix);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        (self.0.next_u64() % bound as u64) as usize
    }

    fn key(&mut self) -> String {
        match self.below(8) {
            0 => ["", "a\"]", "é,", "\\"][self.below(4)].into(),
            1..4 => format!("k{}", self.below(200)),
            _ => ["a", "b", "ab"][self.below(3)].into(),
        }
    }

    fn tree(&mut self, depth: usize) -> Tree {
        let width = [0, 2, 4, 40 / (depth * depth + 1)][self.below(4)];
        match self.below(if depth < 4 { 8 } else { 4 }) {
            0 => Tree::Null,
            1 | 2 => Tree::Number(self.below(5) as i64 - 1),
            3 => Tree::String(["", "a", "},\"[\\", LONG][self.below(4)]),
            4 | 5 => Tree::Array((0..width).map(|_| self.tree(depth + 1)).collect()),
            _ => {
                let mut members: Vec<(String, Tree)> = Vec::new();
                for _ in 0..width {
                    let key = self.key();
                    if members.iter().all(|(known, _)| *known != key) {
                        members.push((key, self.tree(depth + 1)));
                    }
                }
                Tree::Object(members)
            }
        }
    }
}

const LONG: &str = "a string that is longer than two pages, and has a \"quote\" near its end";

fn quoted(string: &str) -> String {
    serde_json::to_string(string).unwrap()
}

fn joined(parts: impl Iterator<Item = String>) -> String {
    parts.collect::<Vec<_>>().join(",")
}

impl Tree {
    fn text(&self) -> String {
        match self {
            Self::Null => "null".into(),
            Self::Number(number) => number.to_string(),
            Self::String(string) => quoted(string),
            Self::Array(elements) => format!("[{}]", joined(elements.iter().map(Self::text))),
            Self::Object(all) => format!("{{{}}}", joined(all.iter().map(|it| quoted(&it.0) + ":" + &it.1.text()))),
        }
    }

    fn children(&self) -> Vec<&Self> {
        match self {
            Self::Array(elements) => elements.iter().collect(),
            Self::Object(members) => members.iter().map(|(_, value)| value).collect(),
            _ => Vec::new(),
        }
    }

    fn and_descendants(&self) -> Vec<&Self> {
        [self].into_iter().chain(self.children().into_iter().flat_map(Self::and_descendants)).collect()
    }

    fn member(&self, key: &str) -> Option<&Self> {
        let Self::Object(members) = self else {
            return None;
        };
        members.iter().find(|(known, _)| known == key).map(|(_, value)| value)
    }

    /// Makes a random change to itself, and returns the same change for a document.
    fn change(&mut self, random: &mut Random, at: Location) -> Change<'static> {
        let (choice, is_root) = (random.below(10), at == Location::default());
        match self {
            Self::Array(elements) if choice < 3 || elements.is_empty() => {
                let index = if choice == 0 { elements.len() } else { random.below(elements.len() + 1) };
                let new: Vec<_> = (0..=random.below(3)).map(|_| random.tree(2)).collect();
                let operation = Operation::Insert(joined(new.iter().map(Self::text)).into_bytes().into());
                elements.splice(index..index, new);
                Change { at: at.element(index), operation }
            }
            Self::Array(elements) if choice < 9 || is_root => {
                let index = random.below(elements.len());
                if choice > 4 {
                    return elements[index].change(random, at.element(index));
                }
                let count = if random.below(9) == 0 { 1 + random.below(elements.len() - index) } else { 1 };
                elements.drain(index..index + count);
                Change::remove(at.element(index), count)
            }
            Self::Object(members) if choice < 9 || is_root => {
                let key = if choice < 4 || members.is_empty() {
                    random.key()
                } else {
                    members[random.below(members.len())].0.clone()
                };
                let (text, value) = (quoted(&key), random.tree(2));
                let inner = at.then(Step::Key(text.as_bytes()));
                match members.iter().position(|(known, _)| *known == key) {
                    Some(index) if choice > 5 => members[index].1.change(random, inner),
                    Some(index) => {
                        members.remove(index);
                        Change::remove(inner, 1)
                    }
                    None => {
                        members.push((key, value.clone()));
                        Change::add(&at, text.as_bytes(), value.text().as_bytes())
                    }
                }
            }
            _ => {
                *self = random.tree(at.depth());
                Change::replace(at, self.text().into_bytes())
            }
        }
    }
}

fn shown(value: Value<'_>) -> String {
    String::from_utf8(value.text().into_owned()).unwrap()
}

#[test]
fn changes_and_their_inverses_agree_with_a_tree() {
    for seed in 0..150 {
        let mut random = Random(SplitMix::new(seed));
        let mut tree = random.tree(0);
        let (mut text, mut history) = (tree.text().into_bytes(), Vec::new());
        let mut document = Document::new(&text, [seed as u8; 16]);
        for _ in 0..200 {
            let (before, change) = (tree.text(), tree.change(&mut random, Location::default()));
            let inverse = change.inverse(document.root());
            assert_eq!(inverse, change.inverse(Value::of_canonical(&text)), "seed {seed}");
            history.push((inverse, before));
            document.apply(&change);
            text = change.apply_to_text(&[], &text);
            assert_eq!((shown(document.root()), &text), (tree.text(), &tree.text().into_bytes()), "seed {seed}");
            assert_eq!(document.root().text_bytes(), text.len(), "seed {seed}");
            document.check();
        }
        assert_eq!(Parsed::new(&text).unwrap().text, text, "seed {seed}");
        for (inverse, before) in history.into_iter().rev() {
            document.apply(&inverse);
            assert_eq!(shown(document.root()), before, "seed {seed}");
        }
        document.check();
    }
}

type Select = Box<dyn Fn(&Tree) -> Vec<&Tree>>;
type Test = Box<dyn Fn(&Tree) -> bool>;

fn random_filter(random: &mut Random, depth: usize) -> (String, Test) {
    let choice = random.below(if depth < 2 { 7 } else { 4 });
    if choice >= 4 {
        let ((one, first), (other, second)) = (random_filter(random, depth + 1), random_filter(random, depth + 1));
        return match choice {
            4 => (format!("({one} && {other})"), Box::new(move |tree| first(tree) && second(tree))),
            5 => (format!("({one}||{other})"), Box::new(move |tree| first(tree) || second(tree))),
            _ => (format!("!({one})"), Box::new(move |tree| !first(tree))),
        };
    }
    if choice == 0 {
        return ("@.a".into(), Box::new(|tree| tree.member("a").is_some()));
    }
    let (bound, is_member) = (random.below(3) as i64, choice == 1);
    let operator = ["==", "!=", "<", "<=", ">", ">="][random.below(6)];
    let test = move |tree: &Tree| match (if is_member { tree.member("b") } else { Some(tree) }, operator) {
        (Some(Tree::Number(number)), _) => match number.cmp(&bound) {
            Ordering::Less => operator.contains(['<', '!']),
            Ordering::Equal => operator.contains('=') && operator != "!=",
            Ordering::Greater => operator.contains(['>', '!']),
        },
        _ => operator == "!=",
    };
    (format!("@{} {operator}{bound}.0", if is_member { ".b" } else { "" }), Box::new(test))
}

fn random_selector(random: &mut Random, descends: bool) -> (String, Select) {
    let (one, other) = (random.below(9) as i64 - 4, random.below(9) as i64 - 4);
    let resolve = |index: i64, length: usize| {
        if index < 0 { index + length as i64 } else { index }
    };
    match random.below(5) {
        0 => ("*".into(), Box::new(Tree::children)),
        1 => {
            let keys = [random.key(), random.key()];
            (
                joined(keys.iter().map(|key| quoted(key))),
                Box::new(move |it| keys.iter().filter_map(|key| it.member(key)).collect()),
            )
        }
        2 => (
            format!("{one}, {other}"),
            Box::new(move |tree| match tree {
                Tree::Array(all) => {
                    [one, other].iter().filter_map(|at| all.get(resolve(*at, all.len()) as usize)).collect()
                }
                _ => Vec::new(),
            }),
        ),
        3 => {
            let step = 1 + random.below(2);
            (
                format!("{one}:{other}:{step}"),
                Box::new(move |tree| match tree {
                    Tree::Array(all) => {
                        let range = resolve(one, all.len()).max(0)..resolve(other, all.len());
                        range.step_by(step).filter_map(|at| all.get(at as usize)).collect()
                    }
                    _ => Vec::new(),
                }),
            )
        }
        _ => {
            let (text, test) = random_filter(random, 0);
            (
                format!("?({text})"),
                Box::new(move |tree| {
                    let tested = if descends || matches!(tree, Tree::Array(_) | Tree::Object(_)) {
                        tree.children()
                    } else {
                        vec![tree]
                    };
                    tested.into_iter().filter(|tree| test(tree)).collect()
                }),
            )
        }
    }
}

#[test]
fn paths_select_what_a_naive_evaluator_does() {
    let mut found = 0;
    for seed in 0..4000 {
        let mut random = Random(SplitMix::new(seed));
        let tree = random.tree(0);
        let (text, mut path, mut expected) = (tree.text(), "$".to_string(), vec![&tree]);
        for _ in 0..=random.below(3) {
            let descends = random.below(3) == 0;
            if descends {
                path += "..";
                expected = expected.into_iter().flat_map(Tree::and_descendants).collect();
            }
            let (selector, select) = random_selector(&mut random, descends);
            path += &format!("[{selector}]");
            expected = expected.into_iter().flat_map(select).collect();
        }
        let expected: Vec<String> = expected.into_iter().map(Tree::text).collect();
        found += expected.len();
        let document = Document::new(text.as_bytes(), [0; 16]);
        for root in [Value::of_canonical(text.as_bytes()), document.root()] {
            let matches = Path::parse(path.as_bytes()).unwrap().select(root).unwrap();
            assert_eq!(matches.iter().map(|it| shown(it.value)).collect::<Vec<_>>(), expected, "seed {seed}: {path}");
            for one in matches {
                let located = root.at(&one.at);
                assert!(located.is_some_and(|located| located.equals(one.value)), "seed {seed}: {path}");
            }
        }
    }
    assert!(found > 10_000, "{found}");
}

fn select(text: &str, path: &str) -> Result<String, Error> {
    select_in(Dialect::Current, text, path)
}

fn select_in(dialect: Dialect, text: &str, path: &str) -> Result<String, Error> {
    let parsed = Parsed::new(text.as_bytes())?;
    Ok(joined(
        Path::parse(path.as_bytes())?.in_dialect(dialect).select(parsed.value())?.iter().map(|it| shown(it.value)),
    ))
}

#[test]
fn paths_have_the_syntax_of_redis() {
    let text = r#"{"a":{"b-c":[1,2.5,"Xy"],"é":true},"$x":null,"re":"^x","o":[{"n":1,"m":2},{"m":2,"n":1}]}"#;
    for (path, expected) in [
        ("a.b-c[-1]", r#""Xy""#),
        (".a['b-c'][:2]", "1,2.5"),
        ("[\"a\"].é", "true"),
        ("$x", "null"),
        ("$.a.['b-c'][::2]", r#"1,"Xy""#),
        ("..é", "true"),
        ("$.a.b-c[-4]", ""),
        ("$.a.b-c[?@ =~ '(?i)^x']", r#""Xy""#),
        ("$.a.b-c[?(@ =~ $.re || @ =~ '(')]", ""),
        ("$.a.b-c[?(@ == 1 || @ > 2 && @ < 1)]", "1"),
        ("$.a.b-c[?(@ >= \"X\")]", r#""Xy""#),
        ("$.o[?(@ == $.o[0])].n", "1,1"),
        ("$[?(@.é == true)].b-c[0]", "1"),
    ] {
        assert_eq!(select(text, path).as_deref(), Ok(expected), "{path}");
    }
    for path in ["", "$.", "$..", "$[", "$[a]", "$['a]", "$[0:1:0]", "$[?(@.a = 1)]", "a b", "$[1,2:3]", "$[?()]"] {
        assert!(matches!(select(text, path), Err(Error::Path { .. })), "{path}");
    }
}

#[test]
fn limits_end_hostile_texts_and_paths() {
    let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
    assert_eq!(Parsed::new(nested(128).as_bytes()).map(|parsed| parsed.depth), Ok(128));
    assert_eq!(Parsed::new(nested(129).as_bytes()), Err(Error::TooDeep));
    for path in ["..*".repeat(30) + ".x", format!("[?{}@]", "!".repeat(1000)), "[0,0]".repeat(60) + ".x"] {
        assert_eq!(select(&nested(128), &format!("${path}")), Err(Error::TooComplex), "{path}");
    }
    assert_eq!(select(r#"["a"]"#, "$[?!(@ =~ '(.{1000}){1000}')]"), Err(Error::TooComplex));
    let numbers = |sign: i32| joined((1..2000).map(|at| (sign * at).to_string()));
    let lists = format!(r#"{{"a":[{}],"b":[{}]}}"#, numbers(1), numbers(-1));
    for path in ["$.a[?@ == $.b[*]]", "$.a[?@ =~ 'x' || @ < $.b[*]]"] {
        assert_eq!(select(&lists, path), Err(Error::TooComplex), "{path}");
    }
    assert_eq!(select(r#"["abc"]"#, "$[?@ =~ '^[a-z]{1,1000}$']").as_deref(), Ok(r#""abc""#));
    assert_eq!(select("1", &format!("${}", "[?@]".repeat(10_000))), Err(Error::TooComplex));
}

#[test]
fn the_budget_grows_with_the_document_times_the_path() {
    let any = |count, test: fn(usize) -> String| (0..count).map(test).collect::<Vec<_>>().join("||");
    let records = format!("[{}]", joined((0..3000).map(|at| format!(r#"{{"id":{at},"to":"user{at}@example.org"}}"#))));
    let digits = format!("[1,{}]", ["0"; 3000].join(","));
    for (text, filter, count) in [
        (&records, r"@.to =~ '^[\w.+-]{1,64}@[a-z0-9.-]{1,255}\.[a-z]{2,24}$'".into(), 3000),
        (&records, "@.to =~ '^.{1,1000}$'".into(), 3000),
        (&records, any(300, |at| format!("@.id=={at}")), 300),
        (&records, any(12, |at| format!("@.to=~'^user{at}@'")), 12),
        (&records, "@.id == $[?@.id == 7].id".into(), 1),
        (&digits, any(100, |at| format!("@>{at}")), 1),
    ] {
        let path = Path::parse(format!("$[?{filter}]").as_bytes()).unwrap();
        let count_of = |path: &Path| path.select(Value::of_canonical(text.as_bytes())).map(|all| all.len());
        assert_eq!(count_of(&path), Ok(count), "{filter}");
        assert_eq!(count_of(&path.in_dialect(Dialect::Third)), Err(Error::TooComplex), "{filter}");
    }
}

#[test]
fn filters_compare_each_value_of_an_operand() {
    let text = r#"{"all":[{"n":1,"t":["a","b"]},{"n":2,"t":["b"]},{"n":3,"t":[]}],"ids":[3,1]}"#;
    for (path, expected, at_third_level) in [
        ("$.all[?@.t[*] == 'b'].n", "1,2", "2"),
        ("$.all[?@.t[*] != 'a'].n", "2,3", "1,2,3"),
        ("$.all[?@..* =~ '^a'].n", "1", ""),
        ("$.all[?@.n == $.ids[*]].n", "1,3", ""),
        ("$.all[?@.* > $.ids[*]].n", "2,3", ""),
        ("$.all[?@.t[*]].n", "1,2", "1,2"),
        ("$.ids..[?@ > 2]", "3", "3,3"),
        ("$.ids[0][?@ > 2]", "3", "3"),
    ] {
        assert_eq!(select(text, path).as_deref(), Ok(expected), "{path}");
        assert_eq!(select_in(Dialect::Third, text, path).as_deref(), Ok(at_third_level), "{path}");
    }
}

#[test]
fn a_list_of_literals_selects_what_its_tests_do() {
    let text = r#"[1,1.0,2.5,"1","a\"",true,null,[1,7],{"a":1},-0.0,9223372036854775808]"#;
    let tests =
        ["@==1", "0==@", "(@=='1')", "@=='a\"'", "@==null", "@==1.0", "@.*==7", "@.*==1", "@==9223372036854775807"];
    for (one, other) in tests.iter().flat_map(|one| tests.map(|other| (one, other))) {
        let expected = select(text, &format!("$[?!(!({one}) && !({other}))]")).unwrap();
        assert_eq!(select(text, &format!("$[?{one} || {other}]")), Ok(expected), "{one} || {other}");
    }
}

#[test]
fn bson_gives_its_first_field() {
    let document = |fields: &[u8]| [&(fields.len() as u32 + 5).to_le_bytes(), fields, &[0]].concat();
    let around = |head: &[u8], inner: &[u8]| document(&[head, inner].concat());
    let scalars = b"\x010\0\0\0\0\0\0\0\xf8\x3f\x021\0\x02\0\0\0\"\0\x082\0\x01\x0a3\0\x104\0\xff\xff\xff\xff";
    let whole = around(b"\x03v\0", &around(b"\x12n\0\0\0\0\0\x01\0\0\0\x04a\0", &document(scalars)));
    assert_eq!(from_bson(&whole).unwrap(), br#"{"n":4294967296,"a":[1.5,"\"",true,null,-1]}"#);
    assert_eq!(from_bson(&document(scalars)).unwrap(), b"1.5");
    assert_eq!(from_bson(&document(b"")).unwrap(), b"null");
    assert!((0..whole.len()).all(|length| from_bson(&whole[..length]).is_err()));
    assert_eq!(from_bson(&document(b"\x7fa\0")).unwrap_err().to_string(), "the BSON type 0x7f is not supported");
    assert_eq!(from_bson(&(0..129).fold(document(b""), |inner, _| around(b"\x040\0", &inner))), Err(Error::TooDeep));
}

#[test]
fn texts_become_canonical() {
    let canonical = |text: &str, floats: &str| {
        let parsed = Parsed::with_floats(text.as_bytes(), FloatType::named(floats.as_bytes()));
        parsed.map_or_else(|error| error.to_string(), |parsed| shown(parsed.value()))
    };
    for (text, floats, expected) in [
        (" { \"b\" : 1 , \"a\" : [ ] , \"\\u0062\" : { } } ", "", r#"{"b":{},"a":[]}"#),
        (r#""\u00e9\/\u0001\n\ud83d\ude00""#, "", r#""é/\u0001\n😀""#),
        (
            "[1.0,1E2,-0,1e100,18446744073709551615,18446744073709551616]",
            "",
            "[1.0,100.0,-0.0,1e100,18446744073709551615,1.8446744073709552e19]",
        ),
        ("[1,]", "", "trailing comma at line 1 column 4"),
        ("1e999", "", "number out of range at line 1 column 5"),
        ("[[0.3,1,0,1e-9,3.14159],[3.14159,null]]", "fp16", "[[0.3,1.0,0.0,0.0,3.14],[3.14159,null]]"),
        ("[0.123456789012]", "fp32", "[0.12345679]"),
        ("[0.123456789012,5e-324,1.7e308]", "fp64", "[0.123456789012,5e-324,1.7e308]"),
        ("[65520]", "FP16", "value out of range for F16 at line 1 column 7"),
    ] {
        assert_eq!(canonical(text, floats), expected);
    }
    let format = Format { indent: b">", newline: b"|", space: b"_" };
    let text = br#"{"a":[1,"[,"],"b":{}}"#;
    assert_eq!(format.apply(text, 100).unwrap(), br#"{|>"a":_[|>>1,|>>"[,"|>],|>"b":_{}|}"#);
    assert_eq!(format.apply(text, 30), None);
}

#[test]
fn patches_are_merged_as_the_rfc_says() {
    for (target, patch, expected) in [
        (r#"{"a":"b"}"#, r#"{"a":null,"c":1,"b":2}"#, r#"{"c":1,"b":2}"#),
        (r#"{"a":{"b":"c"}}"#, r#"{"a":{"b":"d","c":null}}"#, r#"{"a":{"b":"d"}}"#),
        (r#"{"a":[{"b":"c"}]}"#, r#"{"a":[null]}"#, r#"{"a":[null]}"#),
        ("[1,2]", r#"{"a":"b","c":null}"#, r#"{"a":"b"}"#),
        (r#"{"e":null}"#, r#"{"a":{"bb":{"ccc":null}}}"#, r#"{"e":null,"a":{"bb":{}}}"#),
        (r#"{"a":"foo"}"#, "null", "null"),
    ] {
        let (mut changes, [old, new]) = (Vec::new(), [target, patch].map(|text| Value::of_canonical(text.as_bytes())));
        merge(Location::default(), old, new, &mut changes).unwrap();
        Change::order(&mut changes);
        let merged = changes.iter().fold(target.as_bytes().to_vec(), |text, change| change.apply_to_text(&[], &text));
        assert_eq!(merged, expected.as_bytes());
    }
}
