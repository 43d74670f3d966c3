//! The syntax of FT.SEARCH and FT.AGGREGATE. Names are resolved later, since the query depends on the last options.

use super::groups::Reduction;
use super::row::parse_number;
use super::{Kind, shown};
use crate::query::Restriction;
use crate::{Error, Result};
use larder_protocol::Args;
use std::time::Duration;

/// The greatest sum of the offset and the count of a LIMIT.
const ROWS_MAX: usize = 1_000_000;
/// The most clauses of a pipeline, reducers of a group, and arguments of a list.
const ITEMS_MAX: usize = 4096;
pub(super) const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
const IDLE_MAX: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(super) struct Options<'a> {
    pub query: &'a [u8],
    pub restrictions: Vec<Restriction<'a>>,
    pub dialect: u8,
    pub parameters: Vec<(&'a [u8], &'a [u8])>,
    pub is_verbatim: bool,
    pub is_in_order: bool,
    pub slop: Option<u32>,
    pub timeout: Option<Duration>,
    pub scorer: Option<&'a [u8]>,
    /// WITHSCORES or ADDSCORES.
    pub shows_scores: bool,
    pub omits_content: bool,
    pub returned: Option<Vec<Load<'a>>>,
    /// The SORTBY of FT.SEARCH.
    pub order: Option<Order<'a>>,
    /// The LIMIT of FT.SEARCH.
    pub window: Option<Window>,
    pub pipeline: Vec<Clause<'a>>,
    pub cursor: Option<CursorOptions>,
}

pub(super) enum Clause<'a> {
    Load(Vec<Load<'a>>),
    LoadAll,
    Apply { expression: &'a [u8], name: &'a [u8] },
    Filter(&'a [u8]),
    Group { properties: Vec<&'a [u8]>, reducers: Vec<Reduce<'a>> },
    Sort(Vec<Order<'a>>),
    Limit(Window),
}

pub(super) struct Load<'a> {
    pub identifier: &'a [u8],
    pub name: &'a [u8],
}

#[derive(Clone, Copy)]
pub(super) struct Order<'a> {
    pub property: &'a [u8],
    pub is_descending: bool,
}

pub(super) struct Reduce<'a> {
    pub reduction: Reduction,
    pub property: Option<&'a [u8]>,
    pub name: Vec<u8>,
}

#[derive(Clone, Copy)]
pub(super) struct Window {
    pub offset: usize,
    pub count: usize,
}

impl Window {
    pub const ALL: Self = Self { offset: 0, count: usize::MAX };

    /// The number of leading rows needed to fill the window.
    pub fn end(self) -> usize {
        if self.count == 0 { 0 } else { self.offset.saturating_add(self.count) }
    }
}

#[derive(Clone, Copy)]
pub(super) struct CursorOptions {
    pub count: usize,
    pub idle_limit: Duration,
}

impl<'a> Options<'a> {
    pub fn parse(kind: Kind, args: Args<'a>) -> Result<Self> {
        let mut words = Words { rest: args, option: b"the query" };
        let mut options = Self { query: words.word()?, dialect: 1, timeout: Some(TIMEOUT_DEFAULT), ..Self::default() };
        while !words.rest.is_empty() {
            words.option = words.word()?;
            options.parse_option(kind, &mut words)?;
            if options.pipeline.len() + options.restrictions.len() > ITEMS_MAX {
                return Err(words.expected(&format!("at most {ITEMS_MAX} clauses")));
            }
        }
        options.omits_content |= options.returned.as_ref().is_some_and(Vec::is_empty);
        Ok(options)
    }

    fn parse_option(&mut self, kind: Kind, words: &mut Words<'a>) -> Result<()> {
        use Kind::{Aggregate, Search};
        match (kind, &words.option.to_ascii_uppercase()[..]) {
            (_, b"VERBATIM") => self.is_verbatim = true,
            (_, b"INORDER") => self.is_in_order = true,
            (_, b"SLOP") => self.slop = Some(u32::try_from(words.count()?).unwrap_or(u32::MAX)),
            (_, b"TIMEOUT") => self.timeout = words.duration()?,
            (_, b"SCORER") => self.scorer = Some(words.word()?),
            (_, b"PARAMS") => self.parse_parameters(words.list()?)?,
            (_, b"DIALECT") => match words.count()? {
                dialect @ (1 | 2) => self.dialect = dialect as u8,
                dialect => return Err(Error(format!("ERR DIALECT {dialect} is not supported: use 1 or 2"))),
            },
            (_, b"LANGUAGE") if words.skip("english") => {}
            (_, b"LANGUAGE") => {
                return Err(Error(format!("ERR LANGUAGE {} is not supported: use english", shown(words.word()?))));
            }
            // Counts are always exact.
            (_, b"WITHCOUNT" | b"WITHOUTCOUNT") => {}
            (Search, b"FILTER") => self.restrictions.push(Restriction::Numeric(words.words()?)),
            (Search, b"GEOFILTER") => self.restrictions.push(Restriction::Geo(words.words()?)),
            (Search, b"WITHSCORES") | (Aggregate, b"ADDSCORES") => self.shows_scores = true,
            (Search, b"NOCONTENT") => self.omits_content = true,
            (Search, b"RETURN") => self.returned.get_or_insert_default().extend(words.loads(Words::word)?),
            (Search, b"SORTBY") if self.order.is_some() => return Err(words.expected("only one")),
            (Search, b"SORTBY") => self.order = Some(words.order()?),
            (Search, b"LIMIT") => self.window = Some(words.window()?),
            (Aggregate, b"LOAD") if words.skip("*") => self.pipeline.push(Clause::LoadAll),
            (Aggregate, b"LOAD") => self.pipeline.push(Clause::Load(words.loads(Words::property)?)),
            (Aggregate, b"APPLY") => {
                let expression = words.word()?;
                self.pipeline.push(Clause::Apply { expression, name: words.alias()?.unwrap_or(expression) });
            }
            (Aggregate, b"FILTER") => self.pipeline.push(Clause::Filter(words.word()?)),
            (Aggregate, b"GROUPBY") => self.pipeline.push(words.group()?),
            (Aggregate, b"SORTBY") => self.parse_sort(words)?,
            (Aggregate, b"LIMIT") => match words.window()? {
                Window { offset: 1.., count: 0 } => return Err(words.expected("an offset of 0 if the count is 0")),
                window => {
                    self.take_limit();
                    self.pipeline.push(Clause::Limit(window));
                }
            },
            (Aggregate, b"WITHCURSOR") => self.cursor = Some(words.cursor()?),
            _ => {
                let command = if kind == Search { "FT.SEARCH" } else { "FT.AGGREGATE" };
                let (option, advice) = (shown(words.option), "if it is part of the query, quote the whole query");
                return Err(Error(format!("ERR the argument '{option}' of {command} is not supported: {advice}")));
            }
        }
        Ok(())
    }

    /// Removes the limit of the last step. A SORTBY and the limits next to it are one step, which sorts first, and
    /// whose last limit counts.
    fn take_limit(&mut self) -> Option<Window> {
        let at = self.last_step()?;
        let Clause::Limit(window) = self.pipeline[at] else { return None };
        self.pipeline.remove(at);
        Some(window)
    }

    fn last_step(&self) -> Option<usize> {
        self.pipeline.iter().rposition(|clause| !matches!(clause, Clause::Load(_) | Clause::LoadAll))
    }

    fn parse_sort(&mut self, words: &mut Words<'a>) -> Result<()> {
        let (mut list, mut order) = (words.list()?, Vec::new());
        // node-redis counts MAX among the arguments of the list.
        while !(list.rest.is_empty() || !order.is_empty() && list.rest.len() == 2 && list.skip("MAX")) {
            order.push(list.order()?);
        }
        let mut window = self.take_limit();
        // A second SORTBY begins a step of its own.
        if self.last_step().is_some_and(|at| matches!(self.pipeline[at], Clause::Sort(_))) {
            self.pipeline.extend(window.take().map(Clause::Limit));
        }
        let max = if list.rest.is_empty() { words.skip("MAX").then_some(words) } else { Some(&mut list) };
        if let Some(count @ 1..) = max.map(Words::count).transpose()? {
            window = Some(Window { offset: window.map_or(0, |window| window.offset), count });
        }
        self.pipeline.push(Clause::Sort(order));
        self.pipeline.extend(window.map(Clause::Limit));
        Ok(())
    }

    fn parse_parameters(&mut self, list: Words<'a>) -> Result<()> {
        if !self.parameters.is_empty() {
            return Err(list.expected("only one"));
        }
        self.parameters = list.all(|list| Ok((list.word()?, list.word()?)))?;
        for (position, (name, _)) in self.parameters.iter().enumerate() {
            if self.parameters[..position].iter().any(|earlier| earlier.0 == *name) {
                return Err(Error(format!("ERR Duplicate parameter `{}`", shown(name))));
            }
        }
        Ok(())
    }
}

/// The unread arguments, and the option that they belong to.
struct Words<'a> {
    rest: Args<'a>,
    option: &'a [u8],
}

impl<'a> Words<'a> {
    fn expected(&self, what: &str) -> Error {
        Error(format!("ERR Bad arguments for {}: expected {what}", shown(self.option)))
    }

    fn word(&mut self) -> Result<&'a [u8]> {
        let word = self.rest.get(0).ok_or_else(|| self.expected("another argument"))?;
        self.rest = self.rest.from(1);
        Ok(word)
    }

    fn words<const N: usize>(&mut self) -> Result<[&'a [u8]; N]> {
        let mut words = [&[][..]; N];
        words.iter_mut().try_for_each(|word| self.word().map(|next| *word = next)).map(|()| words)
    }

    fn skip(&mut self, keyword: &str) -> bool {
        let is_next = self.rest.get(0).is_some_and(|word| word.eq_ignore_ascii_case(keyword.as_bytes()));
        self.rest = self.rest.from(usize::from(is_next));
        is_next
    }

    fn property(&mut self) -> Result<&'a [u8]> {
        self.word().map(|word| word.strip_prefix(b"@").unwrap_or(word))
    }

    fn count(&mut self) -> Result<usize> {
        let count = str::from_utf8(self.word()?).ok().and_then(|text| text.parse().ok());
        count.ok_or_else(|| self.expected("a non-negative integer"))
    }

    /// Milliseconds, which redis-py may send with a fraction. Zero sets no limit.
    fn duration(&mut self) -> Result<Option<Duration>> {
        let number = parse_number(self.word()?).filter(|number| *number >= 0.0);
        let milliseconds = number.ok_or_else(|| self.expected("a non-negative number"))?.ceil() as u32;
        Ok((milliseconds > 0).then(|| Duration::from_millis(milliseconds.into())))
    }

    /// A count, and that many arguments.
    fn list(&mut self) -> Result<Self> {
        let count = self.count()?;
        if count > ITEMS_MAX {
            return Err(self.expected(&format!("at most {ITEMS_MAX} arguments")));
        } else if count > self.rest.len() {
            return Err(self.expected(&format!("{count} arguments")));
        }
        let list = Self { rest: self.rest.between(0, count), option: self.option };
        self.rest = self.rest.from(count);
        Ok(list)
    }

    fn all<T>(mut self, read: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut items = Vec::with_capacity(self.rest.len());
        while !self.rest.is_empty() {
            items.push(read(&mut self)?);
        }
        Ok(items)
    }

    fn alias(&mut self) -> Result<Option<&'a [u8]>> {
        self.skip("AS").then(|| self.word()).transpose()
    }

    fn loads(&mut self, identifier: fn(&mut Self) -> Result<&'a [u8]>) -> Result<Vec<Load<'a>>> {
        self.list()?.all(|list| {
            let identifier = identifier(list)?;
            Ok(Load { identifier, name: list.alias()?.unwrap_or(identifier) })
        })
    }

    fn order(&mut self) -> Result<Order<'a>> {
        Ok(Order { property: self.property()?, is_descending: !self.skip("ASC") && self.skip("DESC") })
    }

    fn window(&mut self) -> Result<Window> {
        let window = Window { offset: self.count()?, count: self.count()? };
        if window.offset.saturating_add(window.count) > ROWS_MAX {
            return Err(Error(format!("ERR LIMIT exceeds maximum of {ROWS_MAX}, for offset and count together")));
        }
        Ok(window)
    }

    fn group(&mut self) -> Result<Clause<'a>> {
        let (properties, mut reducers) = (self.list()?.all(Self::property)?, Vec::new());
        while self.skip("REDUCE") {
            self.option = self.word()?;
            let reduction = match &self.option.to_ascii_uppercase()[..] {
                b"COUNT" => Reduction::Count,
                b"SUM" => Reduction::Sum,
                b"AVG" => Reduction::Average,
                b"MIN" => Reduction::Minimum,
                b"MAX" => Reduction::Maximum,
                b"TOLIST" => Reduction::Distinct,
                _ => return Err(Error(format!("ERR the reducer '{}' is not supported", shown(self.option)))),
            };
            let property = match (reduction, &self.list()?.all(Self::property)?[..]) {
                _ if reducers.len() == ITEMS_MAX => return Err(self.expected("fewer reducers")),
                (Reduction::Count, []) => None,
                (Reduction::Count, _) => return Err(self.expected("no property")),
                (_, [property]) => Some(*property),
                _ => return Err(self.expected("one property")),
            };
            let name = match self.alias()? {
                Some(alias) => alias.to_vec(),
                None => [b"__generated_alias", self.option, property.unwrap_or_default()].concat().to_ascii_lowercase(),
            };
            reducers.push(Reduce { reduction, property, name });
        }
        Ok(Clause::Group { properties, reducers })
    }

    fn cursor(&mut self) -> Result<CursorOptions> {
        let mut cursor = CursorOptions { count: 1000, idle_limit: IDLE_MAX };
        loop {
            if self.skip("COUNT") {
                cursor.count = self.count()?;
            } else if self.skip("MAXIDLE") {
                cursor.idle_limit = self.duration()?.map_or(IDLE_MAX, |limit| limit.min(IDLE_MAX));
            } else {
                return if cursor.count > 0 { Ok(cursor) } else { Err(self.expected("a positive COUNT")) };
            }
        }
    }
}
