//! Large documents. A large array or object is a *branch*: a sequence of pages. A page has a run of small members as
//! text, or one large member.

use crate::counts::Counts;
use crate::key_index::{KeyIndex, Seed};
use crate::location::Step;
use crate::text::{Run, is_container, string_end};
use crate::value::{Form, Members};
use crate::{Change, Operation, Value};
use larder_base::allocation::allocated_bytes;
use std::ops::{ControlFlow, Range};

/// New pages are filled up to this length.
const PAGE_BYTES: usize = if cfg!(test) { 24 } else { 1024 };
/// A longer array or object becomes a branch, and a longer page is split.
pub const INLINE_BYTES_MAX: usize = 2 * PAGE_BYTES;
/// A branch with more pages has an index.
const SCANNED_PAGES_MAX: usize = 4;

/// A document with pages.
pub struct Document {
    /// An array whose only element is the root.
    outer: Branch,
    seed: Seed,
}

impl Document {
    /// Divides canonical text. `seed` is the secret key for hashing the keys of objects.
    pub fn new(text: &[u8], seed: [u8; 16]) -> Self {
        Self { outer: Branch::new(Run { text, is_object: false }, seed), seed }
    }

    pub fn root(&self) -> Value<'_> {
        self.outer.pages[0].only_member(false).expect("a document has one root").1
    }

    pub fn apply(&mut self, change: &Change<'_>) {
        self.outer.apply(&change.steps(), &change.operation, self.seed);
    }

    /// The size of its allocations, including its own.
    pub fn memory_bytes(&self) -> usize {
        self.outer.memory_bytes() + size_of::<Seed>()
    }

    /// Moves its pages to new blocks of the allocator, unless that would take long. Returns how many bytes have moved.
    pub fn relocate(&mut self) -> usize {
        const BYTES_MAX: usize = 4 << 20;
        if self.memory_bytes() > BYTES_MAX {
            return 0;
        }
        let mut branches = vec![&mut self.outer];
        while let Some(branch) = branches.pop() {
            for page in &mut branch.pages {
                page.text = page.text.clone();
                branches.extend(page.child.as_deref_mut());
            }
        }
        self.memory_bytes()
    }

    /// Panics if a sum or an index is wrong.
    pub fn check(&self) {
        self.outer.check();
    }
}

#[derive(Default)]
pub(crate) struct Page {
    /// Its members; only the key and the colon, if the value is `child`.
    pub text: Box<[u8]>,
    child: Option<Box<Branch>>,
    count: u32,
    /// Its id in the key index.
    id: u32,
}

impl Page {
    fn text_bytes(&self) -> usize {
        self.text.len() + self.child.as_ref().map_or(0, |child| child.text_bytes())
    }

    fn memory_bytes(&self) -> usize {
        let text = if self.text.is_empty() { 0 } else { allocated_bytes(self.text.len()) };
        text + self.child.as_ref().map_or(0, |child| child.memory_bytes())
    }

    /// Whether its one member is too large to share it.
    fn is_closed(&self) -> bool {
        self.child.is_some() || self.text.len() > INLINE_BYTES_MAX
    }

    /// The member of a page that has one, found without scanning its value.
    pub fn only_member(&self, is_object: bool) -> Option<(&[u8], Value<'_>)> {
        (self.count == 1).then(|| {
            let key = &self.text[..if is_object { string_end(&self.text, 0) } else { 0 }];
            let text = &self.text[key.len() + usize::from(is_object)..];
            (key, Value(self.child.as_deref().map_or(Form::Text(text), Form::Branch)))
        })
    }

    fn keys(&self) -> impl Iterator<Item = &[u8]> {
        Members::new(Run { text: &[], is_object: true }, 0, std::slice::from_ref(self))
            .take(self.count as usize)
            .map(|(key, _)| key)
    }

    /// Where the member with this key begins.
    fn find_key(&self, key: &[u8]) -> Option<usize> {
        match self.count {
            1 => self.text.starts_with(key).then_some(0),
            _ => Run { text: &self.text, is_object: true }.find_key(key),
        }
    }
}

fn paginate(run: Run<'_>, seed: Seed) -> Vec<Page> {
    let (mut pages, mut start, mut count) = (Vec::new(), 0, 0);
    let page = |range: Range<usize>, count, child| Page { text: run.text[range].into(), child, count, id: 0 };
    for span in run.spans() {
        if count > 0 && span.end - start > PAGE_BYTES {
            pages.push(page(start..span.start - 1, count, None));
            (start, count) = (span.start, 0);
        }
        let value = &run.text[span.value..span.end];
        if is_container(value) && value.len() > INLINE_BYTES_MAX {
            pages.push(page(start..span.value, 1, Some(Box::new(Branch::new(Run::inside(value), seed)))));
            start = span.end + 1;
        } else {
            count += 1;
        }
    }
    if count > 0 {
        pages.push(page(start..run.text.len(), count, None));
    }
    pages
}

enum Index {
    /// There are few pages.
    None,
    Elements(Counts),
    Keys(Box<KeyIndex>),
}

pub(crate) struct Branch {
    pub is_object: bool,
    /// None is empty between two changes.
    pub pages: Vec<Page>,
    index: Index,
    /// Sums over the pages.
    pub count: usize,
    page_text_bytes: usize,
    page_memory_bytes: usize,
}

/// Reading.
impl Branch {
    pub fn text_bytes(&self) -> usize {
        self.page_text_bytes + self.pages.len().saturating_sub(1) + 2
    }

    pub fn memory_bytes(&self) -> usize {
        let index = match &self.index {
            Index::None => 0,
            Index::Elements(counts) => counts.memory_bytes(),
            Index::Keys(keys) => keys.memory_bytes(),
        };
        let pages = allocated_bytes(self.pages.capacity() * size_of::<Page>());
        allocated_bytes(size_of::<Self>()) + pages + self.page_memory_bytes + index
    }

    pub fn pieces(&self, take: &mut impl FnMut(&[u8]) -> ControlFlow<()>) -> ControlFlow<()> {
        take(if self.is_object { b"{" } else { b"[" })?;
        for (at, page) in self.pages.iter().enumerate() {
            take(if at == 0 { b"" } else { b"," })?;
            take(&page.text)?;
            page.child.iter().try_for_each(|child| child.pieces(take))?;
        }
        take(if self.is_object { b"}" } else { b"]" })
    }

    /// The page of an element, and its index there.
    fn find_index(&self, mut index: usize) -> Option<(usize, usize)> {
        match &self.index {
            _ if index >= self.count => None,
            Index::Elements(counts) => Some(counts.find(index)),
            _ => {
                let is_past = |page: &Page| index.checked_sub(page.count as usize).map(|rest| index = rest).is_none();
                let page = self.pages.iter().position(is_past)?;
                Some((page, index))
            }
        }
    }

    /// The page of a key, and where its member begins there.
    fn find_key(&self, key: &[u8]) -> Option<(usize, usize)> {
        let search = |at: usize| Some((at, self.pages[at].find_key(key)?));
        match &self.index {
            Index::Keys(keys) => keys.candidates(key).find_map(search),
            _ => (0..self.pages.len()).find_map(search),
        }
    }

    /// The page of a member, and the step to it from the beginning of that page.
    fn find<'s>(&self, step: Step<'s>) -> Option<(usize, Step<'s>)> {
        match step {
            Step::Index(index) => self.find_index(index).map(|(page, index)| (page, Step::Index(index))),
            Step::Key(key) => self.find_key(key).map(|(page, _)| (page, step)),
            Step::End => None,
        }
    }

    fn run(&self, page: usize) -> Run<'_> {
        Run { text: &self.pages[page].text, is_object: self.is_object }
    }

    pub fn members_from(&self, step: Step<'_>) -> Option<Members<'_>> {
        let (page, start) = match step {
            Step::Key(key) => self.find_key(key)?,
            Step::Index(index) => match self.find_index(index)? {
                (page, 0) => (page, 0),
                (page, index) => (page, self.run(page).find_index(index)?),
            },
            Step::End => return None,
        };
        Some(match start {
            0 => Members::new(Run { text: &[], is_object: self.is_object }, 0, &self.pages[page..]),
            _ => Members::new(self.run(page), start, &self.pages[page + 1..]),
        })
    }

    fn check(&self) {
        let sum = |of: fn(&Page) -> usize| self.pages.iter().map(of).sum::<usize>();
        assert_eq!(self.count, sum(|page| page.count as usize));
        assert_eq!((self.page_text_bytes, self.page_memory_bytes), (sum(Page::text_bytes), sum(Page::memory_bytes)));
        for page in &self.pages {
            assert!(page.count == 1 || page.count > 1 && !page.is_closed());
            page.child.iter().for_each(|child| child.check());
        }
        for (index, (key, value)) in Value(Form::Branch(self)).members().enumerate() {
            let step = if self.is_object { Step::Key(key) } else { Step::Index(index) };
            let found = self.members_from(step).and_then(|mut members| members.next());
            assert!(found.is_some_and(|found| found.0 == key && found.1.text_bytes() == value.text_bytes()));
        }
    }
}

/// Changing.
impl Branch {
    fn new(run: Run<'_>, seed: Seed) -> Self {
        let (is_object, pages, index) = (run.is_object, Vec::new(), Index::None);
        let mut branch = Self { is_object, pages, index, count: 0, page_text_bytes: 0, page_memory_bytes: 0 };
        branch.replace_pages(0..0, paginate(run, seed), seed);
        branch.pages.shrink_to_fit();
        branch
    }

    fn apply(&mut self, steps: &[Step<'_>], operation: &Operation<'_>, seed: Seed) {
        let (found, inner, is_object) = (self.find(steps[0]), &steps[1..], self.is_object);
        let (at, step) = match (operation, found) {
            (Operation::Insert(members), _) if inner.is_empty() => return self.insert(found, members, seed),
            (Operation::Remove(count), _) if inner.is_empty() => return self.remove(steps[0], *count, seed),
            _ => found.expect("the location exists"),
        };
        self.edit_page(at, |page| match (&mut page.child, operation) {
            (Some(child), _) if !inner.is_empty() => child.apply(inner, operation, seed),
            (Some(_), Operation::Replace(value)) => {
                (page.text, page.child) = ([&page.text[..], value].concat().into(), None);
            }
            _ => {
                let steps: smallvec::SmallVec<Step<'_>, 8> = [step].iter().chain(inner).copied().collect();
                page.text = Run { text: &page.text, is_object }.edited(&[], &steps, operation).into();
            }
        });
        self.rebalance(at, seed);
    }

    /// Inserts before a member, or at the end.
    fn insert(&mut self, before: Option<(usize, Step<'_>)>, members: &[u8], seed: Seed) {
        let new = Run { text: members, is_object: self.is_object };
        let (at, step) = before.unwrap_or((self.pages.len().saturating_sub(1), Step::End));
        if self.pages.get(at).is_none_or(Page::is_closed) {
            let at = if before.is_some() { at } else { self.pages.len() };
            self.replace_pages(at..at, paginate(new, seed), seed);
            return self.rebalance(at, seed);
        }
        let text = self.run(at).edited(&[], &[step], &Operation::Insert(members.into()));
        self.edit_page(at, |page| (page.text, page.count) = (text.into(), page.count + new.spans().count() as u32));
        match &mut self.index {
            Index::Keys(keys) if keys.fits(1, 0, self.count) => {
                keys.insert(&members[..string_end(members, 0)], self.pages[at].id);
            }
            Index::Keys(_) => self.rebuild_index(seed),
            _ => {}
        }
        self.rebalance(at, seed);
    }

    fn remove(&mut self, first: Step<'_>, mut count: usize, seed: Seed) {
        while count > 0 {
            let (at, step) = self.find(first).expect("the location exists");
            let skipped = if let Step::Index(index) = step { index } else { 0 };
            let is_covered = |page: &&Page| count.checked_sub(page.count as usize).map(|rest| count = rest).is_some();
            let whole = if skipped == 0 { self.pages[at..].iter().take_while(is_covered).count() } else { 0 };
            if whole > 0 {
                self.replace_pages(at..at + whole, Vec::new(), seed);
                continue;
            }
            let part = count.min(self.pages[at].count as usize - skipped);
            let text = self.run(at).edited(&[], &[step], &Operation::Remove(part));
            self.edit_page(at, |page| (page.text, page.count) = (text.into(), page.count - part as u32));
            if let (Index::Keys(keys), Step::Key(key)) = (&mut self.index, step) {
                keys.remove(key, self.pages[at].id);
            }
            self.rebalance(at, seed);
            count -= part;
        }
    }

    /// Lets `edit` change a page, and updates the sums. The caller updates the key index.
    fn edit_page(&mut self, at: usize, edit: impl FnOnce(&mut Page)) {
        let page = &mut self.pages[at];
        let old_count = page.count;
        self.page_text_bytes -= page.text_bytes();
        self.page_memory_bytes -= page.memory_bytes();
        edit(page);
        self.page_text_bytes += page.text_bytes();
        self.page_memory_bytes += page.memory_bytes();
        self.count = self.count + page.count as usize - old_count as usize;
        if let Index::Elements(counts) = &mut self.index {
            counts.change(at, old_count, page.count);
        }
    }

    /// Splits a page that has grown, or merges one that has shrunk.
    fn rebalance(&mut self, at: usize, seed: Seed) {
        let page = &self.pages[at];
        let merges_with = |other: &usize| {
            self.pages.get(*other).is_some_and(|it| it.child.is_none() && it.text.len() + page.text.len() < PAGE_BYTES)
        };
        let (range, text) = match &page.child {
            Some(child) if child.text_bytes() > PAGE_BYTES => return,
            Some(child) => (at..at + 1, [&page.text[..], &Value(Form::Branch(child)).text()].concat()),
            None if page.text.len() > INLINE_BYTES_MAX => {
                let is_scalar = |(_, value): (_, Value<'_>)| value.as_text().is_some_and(|text| !is_container(text));
                if page.only_member(self.is_object).is_some_and(is_scalar) {
                    return;
                }
                let pages = paginate(self.run(at), seed);
                return self.replace_pages(at..at + 1, pages, seed);
            }
            None => {
                let Some(other) = [at.wrapping_sub(1), at + 1].into_iter().find(merges_with) else { return };
                let first = at.min(other);
                (first..first + 2, [self.run(first).text, b",", self.run(first + 1).text].concat())
            }
        };
        self.replace_pages(range, paginate(Run { text: &text, is_object: self.is_object }, seed), seed);
    }

    /// Takes time in proportion to the number of later pages.
    fn replace_pages(&mut self, range: Range<usize>, new: Vec<Page>, seed: Seed) {
        let (from, added, added_keys) = (range.start, new.len(), new.iter().map(|page| page.count as usize).sum());
        self.count += added_keys;
        self.page_text_bytes += new.iter().map(Page::text_bytes).sum::<usize>();
        self.page_memory_bytes += new.iter().map(Page::memory_bytes).sum::<usize>();
        let old: Vec<Page> = self.pages.splice(range, new).collect();
        self.count -= old.iter().map(|page| page.count as usize).sum::<usize>();
        self.page_text_bytes -= old.iter().map(Page::text_bytes).sum::<usize>();
        self.page_memory_bytes -= old.iter().map(Page::memory_bytes).sum::<usize>();
        if self.pages.capacity() > 3 * self.pages.len() {
            self.pages.shrink_to(2 * self.pages.len());
        }
        match &mut self.index {
            _ if self.pages.len() <= SCANNED_PAGES_MAX => self.index = Index::None,
            Index::Elements(counts) => counts.replace_from(from, self.pages[from..].iter().map(|page| page.count)),
            Index::Keys(keys) if keys.fits(added_keys, added, self.count) => {
                old.iter().for_each(|page| page.keys().for_each(|key| keys.remove(key, page.id)));
                index_pages(keys, &mut self.pages, from..from + added);
            }
            _ => self.rebuild_index(seed),
        }
    }

    fn rebuild_index(&mut self, seed: Seed) {
        self.index = if self.is_object {
            let (mut keys, all) = (KeyIndex::new(seed, self.count, self.pages.len()), 0..self.pages.len());
            index_pages(&mut keys, &mut self.pages, all);
            Index::Keys(Box::new(keys))
        } else {
            let mut counts = Counts::default();
            counts.replace_from(0, self.pages.iter().map(|page| page.count));
            Index::Elements(counts)
        };
    }
}

/// Adds the `new` pages to an index, and records where the later ones have moved.
fn index_pages(keys: &mut KeyIndex, pages: &mut [Page], new: Range<usize>) {
    for page in &mut pages[new.clone()] {
        page.id = keys.new_id();
        page.keys().for_each(|key| keys.insert(key, page.id));
    }
    pages.iter().enumerate().skip(new.start).for_each(|(at, page)| keys.place(page.id, at));
}
