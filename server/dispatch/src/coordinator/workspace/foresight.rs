//! Predicts the next keys and calls of a script that loops, so that one round can serve many of its calls.
//!
//! The arguments in a loop are nearly always constant, or a prefix and a suffix around a counter or around the strings
//! of a list: the script's arguments, or a recent reply. A prediction only chooses what is asked for early. A wrong one
//! costs work, and changes no result.

use super::Command;
use crate::watched_keys::Name;
use bytes::Bytes;
use larder_protocol::scan::{self, Body};
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, OnceLock};

/// How many lists from replies, patterns of keys and calls in a loop's body are remembered.
const REPLIES_MAX: usize = 4;
const PATTERNS_MAX: usize = 32;
const PERIOD_MAX: usize = 12;
/// Minimum and maximum number of keys that are prefetched for a pattern in one round.
const KEYS_MIN: usize = 16;
const KEYS_MAX: usize = 4096;
const KEY_BYTES_MAX: usize = 1024;
/// The largest step of a counter.
const STRIDE_MAX: i64 = 16;
/// How many places in a text are tried as the start, and as the end, of its variable part.
const BOUNDARIES_MAX: usize = 6;
/// A string of this length in a short list may be a list itself, such as a JSON array.
const PACKED_BYTES_MIN: usize = 64;
const SHORT_LIST_MAX: usize = 8;

enum Origin {
    Arguments(Arc<Command>),
    Reply(Bytes),
}

/// The strings of a command or reply. They are indexed only if a round is needed.
struct List {
    origin: Origin,
    index: OnceLock<(Vec<Bytes>, HashMap<Bytes, usize>)>,
}

impl List {
    fn new(origin: Origin) -> Arc<Self> {
        Arc::new(Self { origin, index: OnceLock::new() })
    }

    fn index(&self) -> &(Vec<Bytes>, HashMap<Bytes, usize>) {
        self.index.get_or_init(|| {
            let mut strings: Vec<Bytes> = match &self.origin {
                Origin::Arguments(command) => command.call().args.iter().skip(3).map(Bytes::copy_from_slice).collect(),
                Origin::Reply(reply) => strings_in(reply),
            };
            if strings.len() <= SHORT_LIST_MAX {
                strings = strings.iter().flat_map(unpack).collect();
            }
            let positions = strings.iter().cloned().enumerate().rev().map(|(at, string)| (string, at)).collect();
            (strings, positions)
        })
    }
}

/// All strings of a reply, at any depth.
fn strings_in(reply: &Bytes) -> Vec<Bytes> {
    let (mut strings, mut at) = (Vec::new(), 0);
    while let Some(Ok(Some(header))) = reply.get(at..).map(scan::header) {
        at += header.length;
        if let Body::Bytes(length) = header.body {
            strings.extend(reply.get(at..at + length).map(|string| reply.slice_ref(string)));
            at += length + 2;
        }
    }
    strings
}

fn unpack(string: &Bytes) -> Vec<Bytes> {
    if string.len() < PACKED_BYTES_MIN {
        return vec![string.clone()];
    }
    let words = string.split(|byte| byte.is_ascii_whitespace() || b"\",[]".contains(byte));
    words.filter(|word| !word.is_empty()).map(|word| string.slice_ref(word)).collect()
}

/// A position in a sequence of texts `prefix + variable + suffix`. The variable runs through the strings of `list` or,
/// without a list, through the integers.
#[derive(Clone)]
struct Series {
    prefix: Vec<u8>,
    suffix: Vec<u8>,
    list: Option<Arc<List>>,
    position: i64,
}

impl Series {
    fn position_of(&self, text: &[u8]) -> Option<i64> {
        position_in(self.list.as_deref(), text.strip_prefix(&self.prefix[..])?.strip_suffix(&self.suffix[..])?)
    }

    fn after(&self, offset: i64) -> Option<Vec<u8>> {
        let position = usize::try_from(self.position + offset).ok()?;
        Some(match &self.list {
            Some(list) => [&self.prefix[..], list.index().0.get(position)?, &self.suffix].concat(),
            None => [&self.prefix[..], position.to_string().as_bytes(), &self.suffix].concat(),
        })
    }

    fn has_form_of(&self, other: &Self) -> bool {
        (&self.prefix, &self.suffix, self.list.is_some()) == (&other.prefix, &other.suffix, other.list.is_some())
    }

    fn allows(&self, stride: i64) -> bool {
        stride != 0 && (self.list.is_some() || stride.abs() <= STRIDE_MAX)
    }
}

fn position_in(list: Option<&List>, part: &[u8]) -> Option<i64> {
    match list {
        Some(list) => list.index().1.get(part).map(|at| *at as i64),
        None if part.len() > 17 || !part.iter().all(u8::is_ascii_digit) => None,
        None => std::str::from_utf8(part).ok()?.parse().ok(),
    }
}

/// A series of keys that the script had to fetch, and the keys predicted from it.
struct Pattern {
    series: Series,
    stride: i64,
    misses: u32,
    anticipated: Vec<Name>,
}

/// How an argument changes from one pass of a loop to the next: along a series by a stride, or not at all.
type Rule = Option<(Series, i64)>;

/// Prediction state for a running script: its arguments, recent calls and replies, and key patterns.
pub(super) struct Foresight {
    arguments: Arc<List>,
    replies: VecDeque<Arc<List>>,
    calls: VecDeque<Arc<Command>>,
    patterns: VecDeque<Pattern>,
}

fn push_limited<T>(queue: &mut VecDeque<T>, value: T, max: usize) {
    if queue.len() == max {
        queue.pop_front();
    }
    queue.push_back(value);
}

fn gcd(one: i64, other: i64) -> i64 {
    if other == 0 { one.abs() } else { gcd(other, one % other) }
}

impl Foresight {
    pub fn new(script: &Arc<Command>) -> Self {
        let arguments = List::new(Origin::Arguments(Arc::clone(script)));
        Self { arguments, replies: VecDeque::new(), calls: VecDeque::new(), patterns: VecDeque::new() }
    }

    pub fn note_call(&mut self, call: &Arc<Command>) {
        push_limited(&mut self.calls, Arc::clone(call), 3 * PERIOD_MAX);
    }

    pub fn note_reply(&mut self, reply: &Bytes) {
        if reply.len() >= PACKED_BYTES_MIN || reply.first().is_some_and(|kind| b"*~%".contains(kind)) {
            push_limited(&mut self.replies, List::new(Origin::Reply(reply.clone())), REPLIES_MAX);
        }
    }

    /// The series to which a text may belong: those with the longest variable part first, and counters last.
    fn series_of(&self, text: &[u8]) -> Vec<Series> {
        let kind = |at: usize| (text[at].is_ascii_alphabetic(), text[at].is_ascii_digit());
        let is_boundary = |at: &usize| kind(at - 1) != kind(*at) || !text[*at].is_ascii_alphanumeric();
        let inner: Vec<usize> = (1..text.len()).filter(|_| text.len() <= KEY_BYTES_MAX).filter(is_boundary).collect();
        let outermost =
            inner.iter().take(BOUNDARIES_MAX).chain(inner.iter().skip(BOUNDARIES_MAX).rev().take(BOUNDARIES_MAX));
        let places: Vec<usize> = outermost.copied().chain([0, text.len()]).collect();
        let spans = places.iter().flat_map(|start| places.iter().map(move |end| *start..*end));
        let mut spans: Vec<_> = spans.filter(|span| !span.is_empty()).collect();
        spans.sort_by_key(|span| std::cmp::Reverse(span.len()));
        // Also search the lists of known patterns, which later replies may have displaced from `replies`.
        let kept = self.patterns.iter().rev().filter_map(|pattern| pattern.series.list.as_ref());
        let lists: Vec<&Arc<List>> = self.replies.iter().rev().chain(kept).chain([&self.arguments]).collect();
        let series = |span: &std::ops::Range<usize>, list: Option<&Arc<List>>| {
            let position = position_in(list.map(|list| &**list), &text[span.clone()])?;
            let (prefix, suffix) = (text[..span.start].to_vec(), text[span.end..].to_vec());
            Some(Series { prefix, suffix, list: list.cloned(), position })
        };
        let listed = spans.iter().filter_map(|span| lists.iter().find_map(|list| series(span, Some(list))));
        listed.chain(spans.iter().filter_map(|span| series(span, None))).collect()
    }

    /// Predicts the keys that the script uses after a missing one. A batch grows with the number of keys used from the
    /// last batch, so wrong predictions soon become rare.
    pub fn next_keys(&mut self, (database, key): &Name, is_used: impl Fn(&Name) -> bool) -> Vec<Name> {
        let mut next = Vec::new();
        for series in self.series_of(key) {
            let known = self.patterns.iter().position(|pattern| pattern.series.has_form_of(&series));
            let Some(last) = known.and_then(|at| self.patterns.remove(at)) else {
                let pattern = Pattern { series, stride: 0, misses: 1, anticipated: Vec::new() };
                push_limited(&mut self.patterns, pattern, PATTERNS_MAX);
                continue;
            };
            let is_same_list = last.series.list.as_ref().map(Arc::as_ptr) == series.list.as_ref().map(Arc::as_ptr);
            let step = if is_same_list { series.position - last.series.position } else { 0 };
            let stride = if last.stride == 0 { step } else { gcd(last.stride, step) * last.stride.signum() };
            // Counters need more misses than lists, since two consecutive numbers are often a coincidence.
            let (misses, misses_min) = (last.misses + 1, if series.list.is_some() { 2 } else { 4 });
            let fresh = if misses >= misses_min && misses.is_power_of_two() { KEYS_MIN } else { 0 };
            let count = fresh + 3 * last.anticipated.iter().filter(|name| is_used(name)).count();
            let count = if next.is_empty() && series.allows(stride) { count.min(KEYS_MAX) } else { 0 };
            let keys = (1..=count as i64).map_while(|steps| series.after(steps * stride));
            let anticipated: Vec<Name> =
                keys.filter(|key| key.len() <= KEY_BYTES_MAX).map(|key| (*database, key.into())).collect();
            next.extend(anticipated.iter().cloned());
            self.patterns.push_back(Pattern { series, stride, misses, anticipated });
        }
        next
    }

    /// How each argument of the call at `at` changes, if the call repeats those one and two periods earlier.
    fn rules(&self, at: usize, period: usize) -> Option<Vec<Rule>> {
        let calls = [at.checked_sub(2 * period)?, at - period, at].map(|at| self.calls[at].call());
        let [first, second, last] = calls;
        if calls
            .iter()
            .any(|it| (it.spec.id, it.options, it.args.len()) != (last.spec.id, last.options, last.args.len()))
        {
            return None;
        }
        let rule = |at: usize| {
            if at == 0 || first.args[at] == last.args[at] && second.args[at] == last.args[at] {
                return Some(None);
            }
            self.series_of(&last.args[at]).into_iter().find_map(|series| {
                let [first, second] = [series.position_of(&first.args[at])?, series.position_of(&second.args[at])?];
                let stride = series.position - second;
                (stride == second - first && series.allows(stride)).then_some(Some((series, stride)))
            })
        };
        (0..last.args.len()).map(rule).collect()
    }

    /// Up to `count` calls that will probably follow the latest one.
    pub fn next_calls(&self, count: usize) -> Vec<Arc<Command>> {
        let latest = self.calls.len().saturating_sub(1);
        let period = (1..=PERIOD_MAX).filter(|_| count > 0).find(|period| self.rules(latest, *period).is_some());
        let Some(period) = period else { return Vec::new() };
        let body =
            (latest + 1 - period..=latest).filter_map(|at| Some((self.calls[at].call(), self.rules(at, period)?)));
        let body: Vec<_> = body.collect();
        let passes = (1..).flat_map(|pass| body.iter().map(move |(call, rules)| (pass, call, rules)));
        let mut bytes_left = 4 * 1024 * 1024_usize;
        let calls = passes.map_while(|(pass, call, rules)| {
            let word = |(rule, same): (&Rule, &[u8])| match rule {
                Some((series, stride)) => series.after(pass * stride),
                None => Some(same.to_vec()),
            };
            let words: Vec<Vec<u8>> = rules.iter().zip(call.args.iter()).map(word).collect::<Option<_>>()?;
            bytes_left = bytes_left.checked_sub(words.iter().map(Vec::len).sum())?;
            Some(Arc::new(Command::new(call.spec, call.options, words.iter().map(Vec::as_slice))))
        });
        calls.take(count).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::ids::DatabaseNo;
    use larder_commands::generic::del::DEL;
    use larder_protocol::ReplyBuffer;
    use std::collections::BTreeSet;

    fn command(words: &[String]) -> Arc<Command> {
        Arc::new(Command::new(&DEL, Default::default(), words.iter().map(String::as_bytes)))
    }

    fn foresight(arguments: &[String]) -> Foresight {
        Foresight::new(&command(&[&["eval", "script", "0"].map(String::from), arguments].concat()))
    }

    /// How many rounds a script needs for these keys, and how many it fetches in vain.
    fn cost(mut foresight: Foresight, keys: impl Iterator<Item = String>) -> (usize, usize) {
        let (mut fetched, mut used, mut rounds) = (BTreeSet::new(), BTreeSet::new(), 0);
        for name in keys.map(|key| (DatabaseNo::FIRST, Bytes::from(key))) {
            if fetched.insert(name.clone()) {
                fetched.extend(foresight.next_keys(&name, |name| used.contains(name)));
                rounds += 1;
            }
            used.insert(name);
        }
        (rounds, fetched.len() - used.len())
    }

    fn id(number: u64) -> String {
        format!("{:x}", larder_base::random::mix(number))
    }

    #[test]
    fn loops_need_few_rounds() {
        let ids: Vec<String> = (0..1000).map(id).collect();
        let pairs: Vec<String> = ids.iter().flat_map(|id| [id.clone(), format!("value {id}")]).collect();
        let keys = || ids.iter().map(|id| format!("user:{id}:name"));
        assert_eq!(cost(foresight(&ids), keys()), (6, 0));
        assert_eq!(cost(foresight(&pairs), ids.iter().cloned()), (6, 0));
        assert_eq!(cost(foresight(&[format!("{ids:?}")]), keys()), (6, 0));
        let (mut after_reply, mut reply) = (foresight(&[]), ReplyBuffer::default());
        reply.array_header(ids.len());
        ids.iter().for_each(|id| reply.bulk(id.as_bytes()));
        after_reply.note_reply(&reply.take());
        assert_eq!(cost(after_reply, keys()), (6, 0));
        let (rounds, wasted) = cost(foresight(&["user".into()]), (1..=1000).map(|number| format!("user:{number}")));
        assert!(rounds < 12 && wasted < 2000, "{rounds} rounds, {wasted} keys in vain");
    }

    #[test]
    fn little_is_fetched_in_vain_for_a_chain() {
        let chain = (0..2000).map(|number| format!("node:{}", larder_base::random::mix(number) % 1_000_000));
        let (_, wasted) = cost(foresight(&[]), chain);
        assert!(wasted <= 12 * KEYS_MIN, "{wasted}");
        assert_eq!(cost(foresight(&[]), ["job:7", "job:8"].into_iter().map(String::from)), (2, 0));
    }

    #[test]
    fn the_calls_of_a_loop_continue() {
        let mut foresight = foresight(&["a", "b", "c", "d"].map(String::from));
        for words in ["del list", "del hash a 1", "del list", "del hash b 3", "del list", "del hash c 5"] {
            assert!(foresight.next_calls(9).len() < 9 || words == "del hash c 5");
            foresight.note_call(&command(&Vec::from_iter(words.split(' ').map(String::from))));
        }
        let text =
            |call: &Arc<Command>| String::from_utf8(Vec::from_iter(call.call().args.iter()).join(&b' ')).unwrap();
        assert_eq!(Vec::from_iter(foresight.next_calls(9).iter().map(text)), ["del list", "del hash d 7", "del list"]);
    }
}
