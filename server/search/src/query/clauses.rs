//! The clauses that name a field, and the attributes that follow `=>`.

use super::parser::{Expression, Parser, affix};
use super::proximity::Proximity;
use super::restrictions::meters_of;
use super::{Fields, Filter, Pattern, VectorClause};
use crate::document::is_on_earth;
use crate::schema::FieldKind;
use crate::text::{self, excerpt, keyword};
use crate::vector::{Goal, Probe, VectorSpec};
use crate::{Error, FieldNo, Result};
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;

const VECTOR_CLAUSES_MAX: usize = 64;
const ALIAS_BYTES_MAX: usize = 1024;

/// What attributes are attached to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Subject {
    Nearest,
    VectorRange,
    Other,
}

#[derive(Default)]
struct Attributes {
    weight: Option<f64>,
    proximity: Option<Proximity>,
    alias: Option<Vec<u8>>,
    ef_runtime: Option<usize>,
}

impl Parser<'_> {
    /// Parses the clause after an `@`. A text clause searches only those of its fields that are also in `outer`.
    pub fn field_clause(&mut self, outer: &Fields) -> Result<Expression> {
        let field = self.field()?;
        let is_indexed = self.schema.fields[field].is_indexed;
        let if_indexed = |filter| Some(if is_indexed { filter } else { Filter::Or(Vec::new()) });
        let filter = match &self.schema.fields[field].kind {
            FieldKind::Text { .. } => {
                let fields = self.text_fields(field, outer)?;
                return self.text_clause(&fields);
            }
            FieldKind::Tag { is_case_sensitive, .. } if self.input.eat_pair(":", "{") => {
                let mut patterns = Vec::new();
                while patterns.is_empty() || self.input.eat("|") {
                    patterns.push(self.tag(field, *is_case_sensitive)?);
                }
                return self.input.expect("}").map(|()| if_indexed(Filter::Tag { field, patterns }));
            }
            FieldKind::Numeric if self.input.eat_pair(":", "[") => self.numeric_range(field)?,
            FieldKind::Numeric => return self.comparison(field).map(if_indexed),
            FieldKind::Geo if self.input.eat_pair(":", "[") => self.circle(field)?,
            FieldKind::Vector(spec) if self.input.eat_pair(":", "[") => {
                self.input.expect("VECTOR_RANGE")?;
                let (radius, blob) = (self.input.magnitude()?, self.input.blob()?);
                Filter::VectorRange(self.add_vector(field, spec, blob, Goal::Within(radius))?)
            }
            _ => return Err(self.wrong_kind(field)),
        };
        self.input.expect("]").map(|()| if_indexed(filter))
    }

    fn field(&mut self) -> Result<FieldNo> {
        let (offset, name) = (self.input.offset() - 1, self.input.word()?);
        let field = self.schema.field_named(&name);
        field.ok_or_else(|| Error(format!("ERR Unknown field at offset {offset} near {}", excerpt(&name))))
    }

    fn check_indexed(&self, field: FieldNo) -> Result<()> {
        match &self.schema.fields[field] {
            field if field.is_indexed => Ok(()),
            field => Err(Error(format!("ERR Field `{}` has NOINDEX, and cannot be searched", excerpt(&field.name)))),
        }
    }

    fn wrong_kind(&self, field: FieldNo) -> Error {
        let field = &self.schema.fields[field];
        let (kind, name) = (field.kind.name(), excerpt(&field.name));
        let form = match field.kind {
            FieldKind::Text { .. } => "word",
            FieldKind::Tag { .. } => "{tag}",
            FieldKind::Numeric => &format!("[min max], @{name}==5 or @{name}>5"),
            FieldKind::Geo => "[longitude latitude radius unit]",
            FieldKind::Vector(_) => "[VECTOR_RANGE radius $vector]",
        };
        self.input.error(&format!("the clause does not suit the {kind} field `{name}`: write @{name}:{form}"))
    }

    fn text_fields(&mut self, first: FieldNo, outer: &Fields) -> Result<Fields> {
        let mut fields = vec![first];
        while self.input.eat("|") {
            self.input.eat("@");
            let field = self.field()?;
            if !matches!(self.schema.fields[field].kind, FieldKind::Text { .. }) {
                return Err(self.wrong_kind(field));
            }
            if let Err(place) = fields.binary_search(&field) {
                fields.insert(place, field);
            }
        }
        if !self.input.eat(":") || self.input.eat("{") || self.input.eat("[") {
            return Err(self.wrong_kind(first));
        }
        fields.retain(|field| outer.binary_search(field).is_ok());
        Ok(fields.into())
    }

    /// Parses the clause after `ismissing(`.
    pub fn missing(&mut self) -> Result<Filter> {
        self.input.expect("@")?;
        let field = self.field()?;
        self.check_indexed(field)?;
        if !self.schema.fields[field].indexes_missing {
            let name = excerpt(&self.schema.fields[field].name);
            return Err(Error(format!("ERR 'ismissing' requires field '{name}' to be defined with 'INDEXMISSING'")));
        }
        self.input.expect(")").map(|()| Filter::Missing(field))
    }

    fn tag(&mut self, field: FieldNo, is_case_sensitive: bool) -> Result<Pattern> {
        self.input.skip_spaces();
        if let Some(pattern) = self.wildcard(is_case_sensitive)? {
            return Ok(pattern);
        }
        let has_open_start = self.input.eat("*");
        let tag = if let Some(value) = self.input.term_parameter()? {
            value
        } else if let Some(quoted) = self.input.quoted()? {
            text::unescape(quoted)
        } else {
            let length = self.input.length_until(b"{}|*$").unwrap_or(self.input.rest.len());
            let trimmed = self.input.rest[..length].trim_ascii_end();
            if trimmed.is_empty() {
                return Err(self.input.error("expected a tag"));
            }
            let escaped_spaces = trimmed.iter().rev().take_while(|&&byte| byte == b'\\').count() % 2;
            text::unescape(self.input.take(length.min(trimmed.len() + escaped_spaces)))
        };
        self.check_empty(&tag, &[field])?;
        let tag = if is_case_sensitive { tag.into_owned() } else { text::fold(&tag).into_owned() };
        Ok(affix(has_open_start, tag, self.open_end()?))
    }

    fn bound(&mut self) -> Result<Bound<f64>> {
        let bound = if self.input.eat("(") { Excluded } else { Included };
        self.input.number().map(bound)
    }

    fn numeric_range(&mut self, field: FieldNo) -> Result<Filter> {
        let min = self.bound()?;
        let is_single = !self.input.eat(",") && self.input.rest.starts_with(b"]") && matches!(min, Included(_));
        Ok(Filter::Numeric { field, range: (min, if is_single { min } else { self.bound()? }) })
    }

    fn comparison(&mut self, field: FieldNo) -> Result<Filter> {
        let operator = ["==", "!=", "<=", ">=", "<", ">"].into_iter().find(|operator| self.input.eat(operator));
        let (operator, number) = (operator.ok_or_else(|| self.wrong_kind(field))?, self.input.number()?);
        let range = match operator {
            "<" => (Unbounded, Excluded(number)),
            "<=" => (Unbounded, Included(number)),
            ">" => (Excluded(number), Unbounded),
            ">=" => (Included(number), Unbounded),
            _ => (Included(number), Included(number)),
        };
        let filter = Filter::Numeric { field, range };
        Ok(if operator == "!=" { Filter::Not(filter.into()) } else { filter })
    }

    fn circle(&mut self, field: FieldNo) -> Result<Filter> {
        let longitude = self.input.number()?;
        self.input.eat(",");
        let latitude = self.input.number()?;
        if !is_on_earth(longitude, latitude) {
            return Err(self.input.error("the longitude or the latitude is out of range"));
        }
        let radius = self.input.magnitude()?;
        let unit = self.input.parsed("m, km, mi or ft", meters_of)?;
        Ok(Filter::Geo { field, longitude, latitude, meters: radius * unit })
    }

    /// Parses the KNN clause after `=>[`. Returns its position among the vector clauses.
    pub fn nearest(&mut self) -> Result<usize> {
        self.input.expect("KNN")?;
        let count = self.input.count()?;
        self.input.expect("@")?;
        let field = self.field()?;
        let FieldKind::Vector(spec) = &self.schema.fields[field].kind else { return Err(self.wrong_kind(field)) };
        let (blob, mut attributes) = (self.input.blob()?, Attributes::default());
        while !self.input.eat("]") {
            let name = self.input.word().map_err(|_| self.input.error("expected ']'"))?;
            self.attribute(&name, Subject::Nearest, &mut attributes)?;
        }
        self.attributes(Subject::Nearest, &mut attributes)?;
        let goal = Goal::Nearest { count, ef_runtime: attributes.ef_runtime.unwrap_or(spec.ef_runtime) };
        let clause = self.add_vector(field, spec, blob, goal)?;
        let default = || [b"__", &self.schema.fields[field].name[..], b"_score"].concat();
        self.name_distance(clause, attributes.alias.unwrap_or_else(default)).map(|()| clause)
    }

    fn add_vector(&mut self, field: FieldNo, spec: &VectorSpec, blob: &[u8], goal: Goal) -> Result<usize> {
        self.check_indexed(field)?;
        if self.vectors.len() == VECTOR_CLAUSES_MAX {
            return Err(Error(format!("ERR A query is limited to {VECTOR_CLAUSES_MAX} vector clauses")));
        }
        self.vectors.push(VectorClause { field, probe: Arc::new(Probe::new(spec, blob, goal)?), alias: None });
        Ok(self.vectors.len() - 1)
    }

    fn name_distance(&mut self, clause: usize, alias: Vec<u8>) -> Result<()> {
        let problem = if alias.len() > ALIAS_BYTES_MAX {
            "has too long a name"
        } else if self.schema.field_named(&alias).is_some() {
            "already exists in schema"
        } else if self.vectors.iter().any(|it| it.alias.as_ref() == Some(&alias)) {
            "is specified more than once"
        } else {
            self.vectors[clause].alias = Some(alias);
            return Ok(());
        };
        Err(Error(format!("ERR Property `{}` {problem}", excerpt(&alias))))
    }

    /// Applies `=>{...}` to an expression, if that comes next.
    pub fn with_attributes(&mut self, expression: Expression) -> Result<Expression> {
        let is_range = matches!(expression, Some(Filter::VectorRange(_)));
        let mut attributes = Attributes::default();
        self.attributes(if is_range { Subject::VectorRange } else { Subject::Other }, &mut attributes)?;
        let Some(mut filter) = expression else { return Ok(None) };
        if let (Filter::VectorRange(clause), Some(alias)) = (&filter, attributes.alias) {
            self.name_distance(*clause, alias)?;
        }
        if let Some(proximity) = attributes.proximity {
            proximity.apply(&mut filter)?;
        }
        if let Some(weight) = attributes.weight {
            filter = Filter::Weighted(weight, filter.into());
        }
        Ok(Some(filter))
    }

    fn attributes(&mut self, subject: Subject, attributes: &mut Attributes) -> Result<()> {
        if !self.input.eat_pair("=>", "{") {
            return Ok(());
        }
        while self.input.eat("$") {
            let name = self.input.word()?;
            self.input.expect(":")?;
            self.attribute(&name, subject, attributes)?;
            if !self.input.eat(";") {
                break;
            }
        }
        self.input.expect("}")
    }

    fn attribute(&mut self, name: &[u8], subject: Subject, attributes: &mut Attributes) -> Result<()> {
        let input = &mut self.input;
        let inherited = Proximity { slop: self.options.slop, is_in_order: self.options.is_in_order };
        match (keyword(name).as_str(), subject) {
            ("WEIGHT", Subject::Other | Subject::VectorRange) => attributes.weight = Some(input.magnitude()?),
            ("SLOP", Subject::Other) => {
                let slop = if input.eat("-1") { None } else { Some(input.count()? as u32) };
                attributes.proximity.get_or_insert(inherited).slop = slop;
            }
            ("INORDER", Subject::Other) => {
                let parse = |it: &[u8]| excerpt(it).to_ascii_lowercase().parse().ok();
                attributes.proximity.get_or_insert(inherited).is_in_order = input.parsed("true or false", parse)?;
            }
            ("AS" | "YIELD_DISTANCE_AS", Subject::Nearest | Subject::VectorRange) => {
                if attributes.alias.replace(text::unescape(input.value()?).into()).is_some() {
                    return Err(input.error("the distance has two names"));
                }
            }
            ("EF_RUNTIME", Subject::Nearest) => attributes.ef_runtime = Some(input.count()?),
            // These tune how Redis approximates a result. A scan has no use for them.
            ("EPSILON", Subject::Nearest | Subject::VectorRange) | ("SHARD_K_RATIO", Subject::Nearest) => {
                input.magnitude()?;
            }
            ("BATCH_SIZE", Subject::Nearest) => _ = input.count()?,
            ("HYBRID_POLICY", Subject::Nearest) => {
                let parse = |it: &[u8]| matches!(keyword(it).as_str(), "BATCHES" | "ADHOC_BF").then_some(());
                input.parsed("BATCHES or ADHOC_BF", parse)?;
            }
            (name, _) => return Err(Error(format!("ERR The attribute {name} is not supported for this clause"))),
        }
        Ok(())
    }
}
