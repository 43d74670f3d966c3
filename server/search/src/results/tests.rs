use super::*;
use crate::Result;
use crate::index::{Meter, Progress, Reader};
use crate::schema::CursorCounts;
use larder_base::ids::DatabaseNo;
use larder_base::search_catalog::IndexRecord;
use larder_base::search_memory::SearchMemory;
use larder_json::Parsed;
use larder_keyspace::collections::{CollectionKind, hash::HashMut, json::JsonMut};
use larder_keyspace::{HashSeed, Keyspace};
use larder_protocol::scan::{Token, elements, reply_len};
use larder_protocol::{Args, ProtocolVersion, ReplyBuffer};
use std::sync::Arc;

const SCHEMA: &str =
    "SCHEMA n NUMERIC g TAG t TEXT SORTABLE x NUMERIC NOINDEX v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2";
/// About two rows.
const SLICE: u64 = 1000;
const HASHES: &str = "a n 10 g p t Pear v C x 1e100\nb n 9 g q t apple v B x 1\nc g p t plum,apple v B x -1e100
d n 9 g q t fig v A x 0.5\ne n 1700000000.123456 v E other 7";

struct Cluster {
    record: Arc<IndexRecord>,
    partitions: Vec<Keyspace>,
    version: ProtocolVersion,
    bytes_max: usize,
    is_overdue: bool,
    memory: Arc<SearchMemory>,
    /// Runs between the slices in which rows are read.
    meanwhile: fn(&mut Keyspace),
    /// Of the latest command.
    answers: Vec<Vec<u8>>,
    finished: Finished,
}

impl Cluster {
    /// Each line has a key, and then a JSON document or the fields of a hash.
    fn new(definition: &str, documents: &str, partitions: usize) -> Self {
        let mut keyspaces: Vec<_> = (0..partitions).map(|_| Keyspace::new(HashSeed::default())).collect();
        for (position, line) in documents.lines().rev().enumerate() {
            let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
            let kind = if words.len() == 2 { CollectionKind::Json } else { CollectionKind::Hash };
            let edited = keyspaces[position % partitions].edit_collection(words[0], 0, kind, true, None, |edit| {
                match &words[1..] {
                    [json] => JsonMut(edit).fill(&Parsed::new(json).unwrap()),
                    pairs => pairs.chunks(2).for_each(|pair| _ = HashMut(edit).set(pair[0], pair[1])),
                }
            });
            assert!(edited.is_ok());
        }
        let arguments = definition.split(' ').map(Vec::from).collect();
        Self {
            record: Arc::new(IndexRecord::new(1, DatabaseNo(0), b"index".to_vec(), arguments)),
            partitions: keyspaces,
            version: ProtocolVersion::Resp2,
            bytes_max: 1 << 24,
            is_overdue: false,
            memory: Arc::default(),
            meanwhile: |_| {},
            answers: Vec::new(),
            finished: Finished::default(),
        }
    }

    /// A `#` stands for a space within an argument.
    fn request(&self, kind: Kind, command: &str) -> Result<Arc<Request>> {
        let (mut buffer, mut ranges) = (String::new(), Vec::new());
        for word in command.split_whitespace() {
            ranges.push((buffer.len() as u32, (buffer.len() + word.len()) as u32));
            buffer += &word.replace('#', " ");
        }
        Request::parse(
            &self.record,
            kind,
            Args::new(buffer.as_bytes(), &ranges),
            larder_base::feature_level::FeatureLevel::NEWEST,
        )
    }

    fn answer(&mut self, partition: usize, request: &Arc<Request>, header: &[u8]) -> Result<Vec<u8>> {
        let (mut task, mut advance, mut budget) =
            (Task::new(request.clone(), header, self.bytes_max)?, Advance::Unprepared, SLICE);
        loop {
            let meter = &Meter::new(if self.is_overdue { u64::MAX } else { budget }, || 1, u64::from(!self.is_overdue));
            let (keyspace, record, memory) = (&mut self.partitions[partition], &*self.record, &self.memory);
            let reader = &mut Reader { keyspace, record, now: 2, owns: None, meter, memory, may_build: true };
            advance = match advance {
                Advance::Unprepared | Advance::Lost => match task.prepare(reader)? {
                    Progress::Ready => {
                        task.begin(reader).inspect(|it| budget *= 1 + u64::from(*it == Advance::Unprepared))?
                    }
                    _ => {
                        while !task.scan() {}
                        continue;
                    }
                },
                Advance::Reading => {
                    (self.meanwhile)(reader.keyspace);
                    task.advance(reader)?
                }
                Advance::Answered => return Ok(task.take_answer()()),
            };
        }
    }

    fn run_rounds(&mut self, request: &Arc<Request>, search: &mut Search) -> Result<()> {
        loop {
            for is_abandoned in [true, false] {
                search.restart_round();
                for partition in 0..self.partitions.len() {
                    let answer = self.answer(partition, request, &search.header(&|_| true))?;
                    self.answers.extend((!is_abandoned).then(|| answer.clone()));
                    search.absorb(answer.into())?;
                }
            }
            if !search.end_round() {
                return Ok(());
            }
        }
    }

    fn conclude(&mut self, request: &Arc<Request>, mut outcome: Outcome, mut out: ReplyBuffer) -> Result<String> {
        self.answers.clear();
        self.finished = loop {
            let mut search = match outcome {
                Outcome::Finished(finished) => break finished,
                Outcome::Continued(search) => search,
            };
            self.run_rounds(request, &mut search)?;
            outcome = search.finish(&CursorCounts::default, &mut out)?;
        };
        Ok(render(out.as_slice()))
    }

    fn run(&mut self, kind: Kind, command: &str) -> Result<String> {
        let request = self.request(kind, command)?;
        let search = Search::new(request.clone(), 77, self.bytes_max);
        self.conclude(&request, Outcome::Continued(search.into()), ReplyBuffer::new(self.version))
    }

    /// Reads the cursor of the latest command.
    fn read(&mut self, count: Option<usize>) -> Result<String> {
        let (mut cursor, mut out) = (self.finished.cursor.take().unwrap(), ReplyBuffer::new(self.version));
        let request = cursor.request.clone();
        cursor.turn_page(count);
        let outcome = Search::resume(cursor, self.bytes_max, &mut out)?;
        self.conclude(&request, outcome, out)
    }
}

fn set(keyspace: &mut Keyspace, key: &str, field: &str, value: &str) {
    _ = keyspace.edit_collection(key.as_bytes(), 2, CollectionKind::Hash, false, None, |edit| {
        HashMut(edit).set(field.as_bytes(), value.as_bytes())
    });
}

fn render(mut reply: &[u8]) -> String {
    assert_eq!(reply_len(reply), Ok(Some(reply.len())));
    let inner = || elements(reply).unwrap().map(|it| render(it.unwrap())).collect::<Vec<_>>().join(" ");
    match reply {
        [b'*', ..] => format!("[{}]", inner()),
        [b'%', ..] => format!("{{{}}}", inner()),
        b"$-1\r\n" => "nil".into(),
        _ => String::from_utf8_lossy(Token::take(&mut reply).unwrap().text).into(),
    }
}

/// Each line is `command -> reply`, which must hold for any division of the keys and both orders of the answers.
fn check(definition: &str, documents: &str, kind: Kind, cases: &str) {
    for partitions in [1, 2, 3, 7] {
        let mut cluster = Cluster::new(definition, documents, partitions);
        for case in cases.lines().flat_map(|case| [case; 2]) {
            let (command, expected) = case.split_once(" -> ").unwrap();
            cluster.partitions.reverse();
            match cluster.run(kind, &format!("{command} PARAMS 2 p A DIALECT 2")) {
                Ok(reply) => assert_eq!(reply, expected, "{command}"),
                Err(Error(text)) => assert!(text.starts_with(expected), "{command}: {text}"),
            }
        }
    }
}

fn many_hashes() -> String {
    (0..900).map(|n| format!("k{n:03} n {} v {} body <<{n}>>\n", n % 3, n % 3)).collect()
}

#[test]
fn searches_sort_page_and_project() {
    let cases = "* LIMIT 0 0 -> [5]
        * NOCONTENT LIMIT 1 2 -> [5 b c]
        * LIMIT 100 2 -> [5]
        * RETURN 0 SORTBY n -> [5 b d a e c]
        * NOCONTENT SORTBY n desc -> [5 e a b d c]
        * NOCONTENT SORTBY t -> [5 b d a c e]
        * NOCONTENT SORTBY x -> [5 c d b a e]
        * SORTBY n DESC LIMIT 0 1 -> [5 e [n 1700000000.123456 v E other 7]]
        * RETURN 5 g other AS o g LIMIT 3 2 -> [5 d [g q] e [o 7]]
        @g:{p} WITHSCORES NOCONTENT -> [2 a 1 c 1]
        apple|fig NOCONTENT -> [3 d b c]
        *=>[KNN#2#@v#$p#AS#far] RETURN 2 g far -> [2 d [far 0 g q] b [far 1 g q]]
        *=>[KNN#4#@v#$p] SORTBY __v_score NOCONTENT LIMIT 0 1 -> [4 d]
        *=>[KNN#3#@v#$p] SORTBY g NOCONTENT -> [3 c b d]
        *=>[KNN#3#@v#$p] LIMIT 0 0 -> [3]
        *=>[KNN#9#@v#$p#AS#far] SORTBY far DESC LIMIT 0 1 -> [5 e [far 16 n 1700000000.123456 v E other 7]]
        @v:[VECTOR_RANGE#1#$p]=>{$YIELD_DISTANCE_AS:far} SORTBY far NOCONTENT -> [3 d b c]
        @v:[VECTOR_RANGE#4#$p] NOCONTENT -> [4 d b c a]
        * FILTER n (9 +inf NOCONTENT FILTER n -inf 10 WITHOUTCOUNT -> [1 a]
        *=>[KNN#1#@v#$p] FILTER n 10 inf NOCONTENT -> [1 a]
        * FILTER n 1 x -> ERR Bad arguments for FILTER: expected two bounds
        * FILTER g 1 2 -> ERR Bad arguments for FILTER: expected a NUMERIC field, not `g`
        * GEOFILTER n 1 2 3 km -> ERR Bad arguments for GEOFILTER: expected a GEO field
        w'p*?r' NOCONTENT -> [1 a]
        * SORTBY other -> ERR Property `other` not loaded nor in schema
        * HIGHLIGHT -> ERR the argument 'HIGHLIGHT'
        fast bike -> ERR the argument 'bike' of FT.SEARCH is not supported: if it is part of the query, quote
        * DIALECT 3 -> ERR DIALECT 3
        * LIMIT 1 1000000 -> ERR LIMIT exceeds
        * RETURN 99 n -> ERR Bad arguments for RETURN
        apple SCORER TFIDF -> ERR SCORER TFIDF";
    check(SCHEMA, HASHES, Kind::Search, cases);
}

#[test]
fn json_values_are_returned_as_text() {
    let definition = "ON JSON SCHEMA $.n AS n NUMERIC";
    let documents = r#"a {"n":10.0,"s":"x\"y","b":true,"z":null,"l":[1,2]}"#.to_owned() + "\nb {\"n\":9}";
    let cases = r#"* SORTBY n LIMIT 0 1 -> [2 b [n 9 $ {"n":9}]]
        * RETURN 7 n s $.s $.b $.z $.l $.l[*] -> [2 a [n 10 $.s x"y $.b 1 $.z nil $.l [1,2] $.l[*] 1] b [n 9]]
        * RETURN 3 $.n AS m SORTBY m -> [2 b [m 9] a [m 10]]"#;
    check(definition, &documents, Kind::Search, cases);
}

#[test]
fn aggregations_run_their_clauses_in_order() {
    let cases = "@g:{p} SCORER TFIDF -> [2 [] []]
        @g:{p} ADDSCORES LOAD 2 @__key n -> [2 [__score 1 __key a n 10] [__score 1 __key c]]
        * LOAD * FILTER @other>6 -> [1 [other 7 n 1700000000.123456 v E]]
        * FILTER @g=='q' LIMIT 0 0 -> [2]
        * LIMIT 5 0 -> ERR Bad arguments for LIMIT
        * SORTBY 3 @g DESC @t MAX 3 LIMIT 1 3 -> [5 [g q t fig] [g p t Pear] [g p t plum,apple]]
        * LIMIT 0 2 SORTBY 1 @n APPLY @n*2 AS n -> [5 [n 18] [n 18]]
        * LIMIT 0 1 LIMIT 2 9 LOAD 1 g SORTBY 1 @n MAX 1 -> [5 [g p n 10]]
        * LIMIT 0 2 APPLY @n*2 AS n SORTBY 1 @n -> [5 [n 18] [n 20]]
        * SORTBY 1 @n MAX 3 SORTBY 2 @n DESC -> [5 [n 10] [n 9] [n 9]]
        * SORTBY 1 @t FILTER @n<11 LIMIT 1 1 -> [3 [t fig n 9]]
        * GROUPBY 1 @g REDUCE COUNT 0 AS c REDUCE MAX 1 t AS m -> [3 [g p c 2 m plum,apple] [g q c 2 m fig] \
            [g nil c 1 m nil]]
        * GROUPBY 0 REDUCE SUM 1 @x REDUCE MIN 1 @n AS m -> [1 [__generated_aliassumx 1.5 m 9]]
        * GROUPBY 1 @g REDUCE COUNT 0 AS c GROUPBY 1 @c -> [2 [c 1] [c 2]]
        * GROUPBY 0 -> [1 []]
        *=>[KNN#3#@v#$p] FILTER @g=='p' GROUPBY 0 REDUCE COUNT 0 AS c -> [1 [c 1]]
        @v:[VECTOR_RANGE#4#$p]=>{$YIELD_DISTANCE_AS:far} GROUPBY 1 @g REDUCE AVG 1 far AS m \
            FILTER (@g=='p'&&@m<=3)||(@g=='q'&&@m<=1e-05) SORTBY 1 @m MAX 1 -> [1 [g p m 2.5]]
        * GROUPBY 1 @g SORTBY 1 @n -> ERR Property `n` not loaded nor in pipeline
        * GROUPBY 1 @g LOAD 1 n -> ERR LOAD cannot
        * GROUPBY 0 REDUCE TOLIST 1 @n AS l -> [1 [l [9 10 1700000000.12]]]
        * GROUPBY 1 @g REDUCE TOLIST 1 @__key AS l -> [3 [g p l [a c]] [g q l [b d]] [g nil l [e]]]
        * GROUPBY 1 @g REDUCE TOLIST 1 @t AS l GROUPBY 0 REDUCE TOLIST 1 l AS l -> [1 [l [Pear apple fig plum,apple]]]
        * GROUPBY 0 REDUCE STDDEV 1 @n -> ERR the reducer 'STDDEV'
        @g:{q} APPLY @g*2 AS x -> ERR Could not convert the value 'q' to a number
        @g:{q} FILTER @g<2 -> ERR Could not convert the value 'q' to a number
        * APPLY upper(@t) AS u -> ERR the function 'upper'
        * FILTER 1+ -> ERR Syntax error";
    check(SCHEMA, HASHES, Kind::Aggregate, cases);
}

#[test]
fn expressions_have_precedence_and_limits() {
    let mut cluster = Cluster::new(SCHEMA, "a n 1", 1);
    let mut apply = |expression: &str| cluster.run(Kind::Aggregate, &format!("* APPLY {expression} AS r"));
    let cases = r"1+2*3-4:3 #(1#+#2)#*#3#:9 8/2/2:2 2^3^2:512 -2^2:-4 7%4:3 1||0&&0:1 !(1<2):0 @g*2:nil 'a'==1:0 'a'!=1:1 '2'*2:4
        'a\'b':a'b exists(@g):0 @g!=1:1 @g<1:0 sqrt(13):3.60555127546 1/0:nan 1%0:nan 0/0:nan 2^-23:1.19209289551e-07
        1e30:1e+30 2^62:4611686018427387904 99.9999999999999:100 0.1+0.2:0.3";
    for (expression, expected) in cases.split_whitespace().filter_map(|case| case.split_once(':')) {
        assert_eq!(apply(expression), Ok(format!("[1 [r {expected}]]")), "{expression}");
    }
    assert_eq!(apply(&["1"; 20_000].join("+")).unwrap(), "[1 [r 20000]]");
    for opening in ["(", "-", "!", "2^", "abs("] {
        assert!(apply(&opening.repeat(10_000)).unwrap_err().0.contains("levels"));
    }
    assert!(apply(&"1".repeat(300_000)).unwrap_err().0.contains("bytes"));
}

#[test]
fn sums_are_rounded_once() {
    let hashes = "a n 9007199254740992\nb n 1\nc n 1e-30\nd n 0.1\ne n -0.1";
    check(SCHEMA, hashes, Kind::Aggregate, "* GROUPBY 0 REDUCE SUM 1 n AS s -> [1 [s 9007199254740994]]");
}

#[test]
fn words_are_counted_only_for_scores() {
    let (mut one, mut three) = (Cluster::new(SCHEMA, HASHES, 1), Cluster::new(SCHEMA, HASHES, 3));
    for (kind, command, rounds) in [
        (Kind::Search, "apple|fig WITHSCORES", 2),
        (Kind::Search, "apple SORTBY n", 1),
        (Kind::Search, "apple LIMIT 0 0", 1),
        (Kind::Search, "* WITHSCORES", 1),
        (Kind::Aggregate, "apple", 1),
        (Kind::Aggregate, "(~@t:apple)=>[KNN#3#@v#$p] ADDSCORES SORTBY 1 @__score PARAMS 2 p A DIALECT 2", 2),
    ] {
        assert_eq!(one.run(kind, command).unwrap(), three.run(kind, command).unwrap());
        assert_eq!(one.answers.len(), rounds, "{command}");
    }
}

#[test]
fn a_later_page_ships_no_earlier_content() {
    let mut cluster = Cluster::new(SCHEMA, &many_hashes(), 4);
    let (sorted, nearest) = ("* SORTBY n", "*=>[KNN#1000#@v#$p] PARAMS 2 p 0 DIALECT 2");
    for (query, offset, first, second) in [(sorted, 599, 898, 2), (nearest, 599, 898, 2), (sorted, 2, 6, 9)] {
        let reply = cluster.run(Kind::Search, &format!("{query} LIMIT {offset} 2 RETURN 1 body")).unwrap();
        assert_eq!(reply, format!("[900 k{first:03} [body <<{first}>>] k{second:03} [body <<{second}>>]]"));
        assert_eq!(cluster.finished.used, [first, second].map(|no| format!("k{no:03}")));
        assert!(cluster.answers.concat().windows(2).filter(|it| it == b"<<").count() <= 4 * 2);
    }
}

#[test]
fn memory_and_time_are_bounded() {
    let mut cluster = Cluster::new(SCHEMA, &many_hashes(), 2);
    cluster.bytes_max = 2000;
    assert_eq!(cluster.run(Kind::Aggregate, "* SORTBY 2 @n DESC MAX 2").unwrap(), "[900 [n 2] [n 2]]");
    assert_eq!(cluster.run(Kind::Aggregate, "* GROUPBY 1 @n").unwrap(), "[3 [n 0] [n 1] [n 2]]");
    assert!(cluster.finished.used.is_empty());
    for command in ["* LOAD *", "* GROUPBY 1 @__key", &format!("* LOAD 3 n AS {} LIMIT 0 3", "n".repeat(900))] {
        assert!(cluster.run(Kind::Aggregate, command).unwrap_err().0.contains("more than 2000 bytes"));
    }
    cluster.is_overdue = true;
    assert_eq!(cluster.run(Kind::Aggregate, "* GROUPBY 1 @n"), Err(Error::timeout()));
}

#[test]
fn cursors_and_resp3() {
    let mut cluster = Cluster::new(SCHEMA, HASHES, 2);
    let reply = cluster.run(Kind::Aggregate, "* WITHCURSOR COUNT 4 MAXIDLE 1500.0 LOAD 1 __key").unwrap();
    assert_eq!(reply, "[[5 [__key a] [__key b] [__key c] [__key d]] 77]");
    let idle_limit = cluster.finished.cursor.as_ref().unwrap().idle_limit();
    assert_eq!((cluster.finished.used.len(), idle_limit.as_millis()), (4, 1500));

    cluster.version = ProtocolVersion::Resp3;
    let map = |row| format!("{{attributes [] format STRING results [{{{row} values []}}] total_results 5 warning []}}");
    assert_eq!(cluster.read(None).unwrap(), format!("[{} 0]", map("extra_attributes {__key e}")));
    assert!(cluster.finished.cursor.is_none() && cluster.finished.used == ["e"]);
    let reply = cluster.run(Kind::Search, "* WITHSCORES RETURN 1 n LIMIT 0 1").unwrap();
    assert_eq!(reply, map("id a score 1 extra_attributes {n 10}"));
    assert!(cluster.run(Kind::Info, "").unwrap().contains("num_docs 5"));
}

#[test]
fn tags_are_listed_and_places_filtered() {
    let (schema, hashes) = ("SCHEMA g TAG p GEO", "a g X,y p 13.4,52.5\nb g y,z p 13.5,52.5\nc p 2.3,48.8");
    let cases = "* GEOFILTER p 13.4 52.5 10 km NOCONTENT -> [2 a b]
        @g:{z} GEOFILTER p 13.4 52.5 1 MI NOCONTENT -> [0]
        * GEOFILTER p 13.4 91 1 m -> ERR Bad arguments for GEOFILTER";
    check(schema, hashes, Kind::Search, cases);
    let replies = ["g", "p", "q"]
        .map(|field| Cluster::new(schema, hashes, 2).run(Kind::TagValues, field).unwrap_or_else(|it| it.0));
    assert_eq!(replies, ["[x y z]", "Not a tag field", "No such field"]);
}

#[test]
fn rows_are_those_of_the_instant_of_the_matches() {
    let sorted = "@n:[0#0] LOAD 2 body v SORTBY 2 @body DESC MAX 40";
    for command in [sorted, "@n:[0#1] LOAD 1 v GROUPBY 1 @n REDUCE SUM 1 @v", "* LOAD *"] {
        let answer = |meanwhile| {
            let mut cluster = Cluster { meanwhile, ..Cluster::new("SCHEMA n NUMERIC", &many_hashes(), 1) };
            let request = cluster.request(Kind::Aggregate, command).unwrap();
            let mut search = Search::new(request.clone(), 0, 1 << 24);
            search.absorb(cluster.answer(0, &request, &search.header(&|_| true)).unwrap().into()).unwrap();
            let mut out = ReplyBuffer::default();
            search.finish(&CursorCounts::default, &mut out).unwrap();
            (render(out.as_slice()), cluster.partitions[0].total_len())
        };
        let ((calm, _), (busy, left)) = (
            answer(|_| {}),
            answer(|keyspace| {
                let count = keyspace.total_len();
                ["n", "v", "body"]
                    .into_iter()
                    .for_each(|field| set(keyspace, &format!("k{:03}", count * 7 % 900), field, "5"));
                keyspace.remove(format!("k{:03}", count.saturating_sub(1) * 11 % 900).as_bytes());
            }),
        );
        assert!(calm == busy && left < 880, "{command}: {left} keys are left, {busy}");
    }
}

fn long_hashes() -> String {
    (0..900).map(|n| format!("k{n:03} n {n} body {}\n", format!("{n:03}").repeat(300))).collect()
}

fn page(numbers: std::ops::Range<usize>, cursor: u8) -> String {
    let rows = numbers.map(|n| format!("[body {} n {n}]", format!("{n:03}").repeat(300)));
    format!("[[900 {}] {cursor}]", Vec::from_iter(rows).join(" "))
}

const LONG_CURSOR: &str = "* LOAD 1 body SORTBY 1 @n WITHCURSOR COUNT 100";

#[test]
fn a_cursor_keeps_only_keys_and_the_old_values_of_unread_rows() {
    let mut cluster = Cluster::new(SCHEMA, &long_hashes(), 2);
    assert_eq!(cluster.run(Kind::Aggregate, LONG_CURSOR).unwrap(), page(0..100, 77));
    assert!(cluster.finished.cursor.as_ref().unwrap().bytes() < 60_000);
    let change = |cluster: &mut Cluster, numbers: std::ops::Range<usize>| {
        for (keyspace, key) in numbers.flat_map(|n| [0, 1].map(|partition| (partition, format!("k{n:03}")))) {
            match key.ends_with('0') {
                true => _ = cluster.partitions[keyspace].remove(key.as_bytes()),
                false => set(&mut cluster.partitions[keyspace], &key, "body", "new"),
            }
        }
        cluster.memory.readers()
    };
    assert_eq!(change(&mut cluster, 0..100), 0);
    assert!(change(&mut cluster, 150..250) > 50_000);
    assert_eq!(cluster.read(Some(200)).unwrap(), page(100..300, 77));
    assert_eq!(cluster.memory.readers(), 0);
    change(&mut cluster, 300..900);
    assert_eq!(cluster.read(Some(1000)).unwrap(), page(300..900, 0));
    assert_eq!(cluster.memory.readers(), 0);
}

#[test]
fn a_cursor_that_has_ended_keeps_no_rows_that_it_never_had() {
    let mut cluster = Cluster::new(SCHEMA, &long_hashes(), 2);
    assert_eq!(cluster.run(Kind::Aggregate, &format!("{LONG_CURSOR} LIMIT 0 150")).unwrap(), page(0..100, 77));
    assert_eq!(cluster.read(None).unwrap(), page(100..150, 0));
    (0..1800).for_each(|n| set(&mut cluster.partitions[n % 2], &format!("k{:03}", n / 2), "body", "new"));
    assert_eq!(cluster.memory.readers(), 0);
}

#[test]
fn without_its_snapshots_a_cursor_returns_unchanged_rows_and_then_fails() {
    let mut cluster = Cluster::new(SCHEMA, &long_hashes(), 2);
    cluster.run(Kind::Aggregate, LONG_CURSOR).unwrap();
    // Other replicas take over.
    cluster.partitions = Cluster::new(SCHEMA, &long_hashes(), 3).partitions;
    for (keyspace, n) in (0..3).flat_map(|partition| (200..300).map(move |n| (partition, n))) {
        set(&mut cluster.partitions[keyspace], &format!("k{n:03}"), "body", "new");
    }
    assert_eq!(cluster.read(None).unwrap(), page(100..200, 77));
    assert!(cluster.read(None).unwrap_err().0.starts_with("ERR Cursor lost"));
}

#[test]
fn damaged_answers_cause_no_panic() {
    let mut cluster = Cluster::new(SCHEMA, HASHES, 1);
    for (kind, command) in [
        (Kind::Search, "* SORTBY n LIMIT 1 2"),
        (Kind::Search, "apple"),
        (Kind::Aggregate, "* GROUPBY 1 @g REDUCE AVG 1 @x AS m APPLY @m+1 AS m SORTBY 1 @m"),
        (Kind::Info, ""),
    ] {
        cluster.run(kind, command).unwrap();
        let merge = |answer: Vec<u8>| {
            let mut search = Search::new(cluster.request(kind, command)?, 0, 1 << 20);
            search.absorb(answer.into())?;
            search.finish(&CursorCounts::default, &mut ReplyBuffer::new(ProtocolVersion::Resp2))
        };
        let answer = &cluster.answers[0];
        for position in 0..answer.len() {
            assert!(merge(answer[..position].to_vec()).is_err());
            for byte in [0, 1, 3, 0x7f, 0xff] {
                _ = merge([&answer[..position], &[byte], &answer[position + 1..]].concat());
            }
        }
    }
}
