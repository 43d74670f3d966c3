//! The operators of a query and its words, by recursive descent.
//!
//! ```text
//! query   = list [ "=>" "[" KNN ... "]" [ attributes ] ]
//! list    = operand { [ "|" ] operand }          "|" binds tighter than a space in dialect 1, looser in dialect 2
//! operand = ( "-" | "~" ) operand | primary [ attributes ]
//! primary = "(" list ")" | "@" field clause | "ismissing(" "@" field ")" | "*" | wildcard | phrase | words
//! ```

use super::input::Input;
use super::proximity::Proximity;
use super::{Fields, Filter, Glob, Pattern, Phrase, Query, QueryOptions, VectorClause};
use crate::schema::{Schema, WEIGHT_MAX};
use crate::{Error, FieldNo, Result, text};
use std::borrow::Cow;

const DEPTH_MAX: usize = 64;
const PHRASE_WORDS_MAX: usize = 256;
const FUZZY_BYTES_MAX: usize = 128;
const WILDCARD_BYTES_MAX: usize = 256;
const FUZZY_DISTANCE_MAX: u8 = 3;

/// `None` stands for an expression of nothing but stop words, which its operator leaves out.
pub(super) type Expression = Option<Filter>;

pub(super) struct Parser<'a> {
    pub input: Input<'a>,
    pub schema: &'a Schema,
    pub options: QueryOptions<'a>,
    pub vectors: Vec<VectorClause>,
    /// The default fields, for words without a field modifier. Such words are recognized by pointer equality with this.
    all_fields: Fields,
    depth: usize,
}

impl Query {
    /// # Errors
    /// If the query is malformed, does not suit the schema, exceeds a limit, or has a form that is not supported.
    pub fn parse(query: &[u8], schema: &Schema, options: QueryOptions<'_>) -> Result<Self> {
        let input = Input::new(query, options)?;
        let fields: Fields = schema.text_fields().collect();
        let mut parser = Parser { input, schema, options, vectors: Vec::new(), all_fields: fields.clone(), depth: 0 };
        parser.input.skip_separators();
        let filter = if parser.input.rest.is_empty() { None } else { parser.list(&fields)? };
        let mut filter = filter.unwrap_or(Filter::Or(Vec::new()));
        let nearest = parser.input.eat_pair("=>", "[").then(|| parser.nearest()).transpose()?;
        parser.input.skip_spaces();
        if !parser.input.rest.is_empty() {
            return Err(parser.input.error("expected the end of the query"));
        }
        if greatest_weight(&filter) > WEIGHT_MAX {
            return Err(Error(format!("ERR Weights, and products of nested weights, are limited to {WEIGHT_MAX}")));
        }
        if options.slop.is_some() || options.is_in_order {
            Proximity { slop: options.slop, is_in_order: options.is_in_order }.apply(&mut filter)?;
        }
        if !options.restrictions.is_empty() {
            let restrictions = options.restrictions.iter().map(|restriction| restriction.filter(schema));
            filter = Filter::And(std::iter::once(Ok(filter)).chain(restrictions).collect::<Result<_>>()?);
        }
        Ok(Self::new(filter, parser.vectors, nearest))
    }
}

/// An upper bound of the factors in a score, which must stay finite.
fn greatest_weight(filter: &Filter) -> f64 {
    match filter {
        Filter::And(operands) | Filter::Or(operands) => operands.iter().map(greatest_weight).fold(1.0, f64::max),
        Filter::Not(operand) | Filter::Optional(operand) => greatest_weight(operand),
        Filter::Weighted(weight, operand) => weight.max(1.0) * greatest_weight(operand),
        _ => 1.0,
    }
}

fn requires_word(filter: &Filter) -> bool {
    match filter {
        Filter::And(operands) => operands.iter().any(requires_word),
        Filter::Or(operands) => operands.iter().all(requires_word),
        Filter::Weighted(_, operand) => requires_word(operand),
        _ => matches!(filter, Filter::Word { .. } | Filter::Phrase { .. }),
    }
}

fn any_of(mut operands: Vec<Filter>) -> Expression {
    if operands.len() > 1 { Some(Filter::Or(operands)) } else { operands.pop() }
}

fn all_of(mut operands: Vec<Filter>) -> Expression {
    if operands.len() <= 1 {
        return operands.pop();
    }
    let mut flat = Vec::with_capacity(operands.len());
    for operand in operands {
        match operand {
            Filter::And(inner) => flat.extend(inner),
            other => flat.push(other),
        }
    }
    Some(Filter::And(flat))
}

/// The pattern for a term with a `*` before it, after it, or both.
pub(super) fn affix(has_open_start: bool, term: Vec<u8>, has_open_end: bool) -> Pattern {
    match (has_open_start, has_open_end) {
        (false, false) => Pattern::Exact(term),
        (false, true) => Pattern::Prefix(term),
        (true, false) => Pattern::Suffix(term),
        (true, true) => Pattern::Infix(term),
    }
}

impl Parser<'_> {
    fn list(&mut self, fields: &Fields) -> Result<Expression> {
        let unions_bind_tighter = self.options.dialect < 2;
        let [join_inner, join_outer] = if unions_bind_tighter { [any_of, all_of] } else { [all_of, any_of] };
        let (mut inner, mut outer) = (Vec::new(), Vec::new());
        loop {
            inner.extend(self.operand(fields)?);
            self.input.skip_separators();
            let is_last = matches!(self.input.rest, [] | [b')' | b'=', ..]);
            if is_last || self.input.eat("|") != unions_bind_tighter {
                outer.extend(self.without_stop_words(join_inner(std::mem::take(&mut inner))));
            }
            if is_last {
                return Ok(self.without_stop_words(join_outer(outer)));
            }
        }
    }

    /// Leaves quoted and substituted stop words out of an intersection that requires another word.
    fn without_stop_words(&self, expression: Expression) -> Expression {
        let Some(Filter::And(mut operands)) = expression else { return expression };
        let is_kept = |operand: &Filter| match operand {
            Filter::Word { fields, pattern: Pattern::Exact(word) | Pattern::Stemmed { word, .. } } => {
                !Fields::ptr_eq(fields, &self.all_fields) || !self.schema.stop_words.contains(word)
            }
            _ => true,
        };
        if operands.len() > 1 && operands.iter().any(|it| is_kept(it) && requires_word(it)) {
            operands.retain(is_kept);
            return all_of(operands);
        }
        Some(Filter::And(operands))
    }

    fn operand(&mut self, fields: &Fields) -> Result<Expression> {
        if self.depth > DEPTH_MAX {
            return Err(Error(format!("ERR The query is nested too deeply: the limit is {DEPTH_MAX} levels")));
        }
        self.depth += 1;
        self.input.skip_separators();
        let expression = if let Some(number) = self.negative_number() {
            Some(Filter::Word { fields: fields.clone(), pattern: Pattern::Exact(number) })
        } else if self.input.eat("-") {
            self.operand(fields)?.map(|operand| Filter::Not(operand.into()))
        } else if self.input.eat("~") {
            self.operand(fields)?.map(|operand| Filter::Optional(operand.into()))
        } else {
            self.primary(fields)?
        };
        self.depth -= 1;
        self.with_attributes(expression)
    }

    /// Reads `-20`, which is a word and not a negation.
    fn negative_number(&mut self) -> Option<Vec<u8>> {
        let rest = self.input.rest.strip_prefix(b"-")?;
        let word = &rest[..text::word_length(rest)];
        (!word.is_empty() && word.iter().all(u8::is_ascii_digit)).then(|| self.input.take(1 + word.len()).to_vec())
    }

    fn primary(&mut self, fields: &Fields) -> Result<Expression> {
        if self.input.eat("(") {
            let expression = self.list(fields)?;
            return self.input.expect(")").map(|()| expression);
        }
        if self.input.eat("@") {
            return self.field_clause(fields);
        }
        if self.input.eat_pair("ismissing", "(") {
            return self.missing().map(Some);
        }
        if let Some(pattern) = self.wildcard(false)? {
            return Ok(Some(Filter::Word { fields: fields.clone(), pattern }));
        }
        if let Some(text) = self.input.quoted()? {
            let phrase = self.phrase(text, fields)?;
            let has_no_words = matches!(&phrase, Filter::Or(operands) if operands.is_empty());
            return Ok((!has_no_words || !Fields::ptr_eq(fields, &self.all_fields)).then_some(phrase));
        }
        if matches!(self.input.rest, [b'*', b'"' | b'\'', ..]) {
            return Err(self.input.error("a wildcard before a phrase is not supported"));
        }
        if matches!(self.input.rest, [b'*', rest @ ..] if !text::starts_with_word(rest) && !rest.starts_with(b"$")) {
            self.input.take(1);
            return Ok(Some(Filter::All));
        }
        self.words(fields)
    }

    /// Parses the clause after `@field:` for TEXT fields.
    pub fn text_clause(&mut self, fields: &Fields) -> Result<Expression> {
        self.input.skip_separators();
        let start = self.input.rest;
        let mut operands = Vec::from_iter(self.operand(fields)?);
        while self.options.dialect < 2
            && matches!(self.input.rest, [b'|', rest @ ..] if text::starts_with_word(rest.trim_ascii_start()))
        {
            self.input.take(1);
            operands.extend(self.operand(fields)?);
        }
        // Keep a lone stop word: LangGraph deletes what `@prefix:a @key:{k}` finds, and without `a` that is `k` in
        // every namespace.
        let written = start[..start.len() - self.input.rest.len()].trim_ascii_end();
        let written = written.strip_suffix(b"'").unwrap_or(written);
        if operands.is_empty() && text::word_length(written) == written.len() && !self.input.is_at_word() {
            operands.push(Filter::Word { fields: fields.clone(), pattern: Pattern::Exact(text::fold(written).into()) });
        }
        Ok(any_of(operands))
    }

    /// Words that are joined by punctuation and, in dialect 1, by spaces.
    fn words(&mut self, fields: &Fields) -> Result<Expression> {
        let mut words = Vec::new();
        loop {
            words.extend(self.pattern(fields)?.map(|pattern| Filter::Word { fields: fields.clone(), pattern }));
            if self.input.skip_joint() {
                continue;
            }
            self.input.skip_separators();
            let is_special = self.input.is_at_wildcard() || self.input.rest.starts_with(b"ismissing(");
            if self.options.dialect >= 2 || is_special || !self.input.is_at_word() {
                return Ok(all_of(words));
            }
        }
    }

    /// `None` for a stop word.
    fn pattern(&mut self, fields: &Fields) -> Result<Option<Pattern>> {
        let mut distance = 0;
        while distance < FUZZY_DISTANCE_MAX && self.input.eat_adjacent("%") {
            distance += 1;
        }
        let has_open_start = distance == 0 && self.input.eat_adjacent("*");
        let parameter = self.input.term_parameter()?;
        let word = match &parameter {
            Some(value) => text::fold(value).into_owned(),
            None => text::fold(&self.word()?).into_owned(),
        };
        self.check_empty(&word, fields)?;
        if distance > 0 {
            if word.len() > FUZZY_BYTES_MAX {
                return Err(Error(format!("ERR A fuzzy word is limited to {FUZZY_BYTES_MAX} bytes")));
            }
            (0..distance).try_for_each(|_| self.input.expect("%"))?;
            return Ok(Some(Pattern::Fuzzy(word, distance)));
        }
        Ok(match affix(has_open_start, word, self.open_end()?) {
            // The value of a parameter must not make its condition disappear.
            Pattern::Exact(word) if parameter.is_none() && self.schema.stop_words.contains(&word) => None,
            Pattern::Exact(word) if !self.options.is_verbatim && !word.is_empty() => {
                Some(Pattern::Stemmed { stem: text::stem(&word).into_owned(), word })
            }
            pattern => Some(pattern),
        })
    }

    pub fn wildcard(&mut self, is_case_sensitive: bool) -> Result<Option<Pattern>> {
        let Some(written) = self.input.wildcard()? else { return Ok(None) };
        if written.len() > WILDCARD_BYTES_MAX {
            return Err(Error(format!("ERR A wildcard pattern is limited to {WILDCARD_BYTES_MAX} bytes")));
        }
        let written = if is_case_sensitive { written.into() } else { text::fold(written) };
        let (mut bytes, mut parts) = (written.iter().copied(), Vec::new());
        while let Some(byte) = bytes.next() {
            parts.push(match byte {
                b'*' => Glob::Any,
                b'?' => Glob::One,
                b'\\' => Glob::Byte(bytes.next().unwrap_or(byte)),
                _ => Glob::Byte(byte),
            });
        }
        Ok(Some(Pattern::Wildcard(parts)))
    }

    fn word(&mut self) -> Result<Cow<'_, [u8]>> {
        let word = self.input.word()?;
        if self.input.rest.starts_with(b":") && self.schema.field_named(&word).is_some() {
            return Err(self.input.error(&format!("to search a field, write `@{}:`", text::excerpt(&word))));
        }
        Ok(word)
    }

    /// Reads the `*` at the end of a word or tag, if there is one.
    pub fn open_end(&mut self) -> Result<bool> {
        let is_open = self.input.eat_adjacent("*");
        if is_open && self.input.is_at_word() {
            return Err(self.input.error("a wildcard inside a word or tag needs the form w'a*b'"));
        }
        Ok(is_open)
    }

    fn phrase(&self, text: &[u8], fields: &Fields) -> Result<Filter> {
        self.check_empty(text, fields)?;
        if self.input.rest.starts_with(b"*") {
            return Err(self.input.error("a wildcard after a phrase is not supported"));
        }
        let mut words: Vec<_> =
            text::words(text, &self.schema.stop_words).map(|it| Pattern::Exact(it.into())).collect();
        let fields = fields.clone();
        Ok(match words.len() {
            0 if text.is_empty() => Filter::Word { fields, pattern: Pattern::Exact(Vec::new()) },
            0 => Filter::Or(Vec::new()),
            1 => Filter::Word { fields, pattern: words.remove(0) },
            2..=PHRASE_WORDS_MAX => {
                let words = words.into_iter().map(|word| vec![word]).collect();
                Filter::Phrase { fields, phrase: Phrase { words, slop: 0, is_in_order: true } }
            }
            _ => return Err(Error(format!("ERR A phrase is limited to {PHRASE_WORDS_MAX} words"))),
        })
    }

    pub fn check_empty(&self, term: &[u8], fields: &[FieldNo]) -> Result<()> {
        if term.is_empty() && !fields.iter().any(|&field| self.schema.fields[field].indexes_empty) {
            return Err(Error("ERR Use `INDEXEMPTY` in field creation to search for the empty string".into()));
        }
        Ok(())
    }
}
