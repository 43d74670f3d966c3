//! Turns options into stages over numbered columns, and divides them between the partitions and the client's node.

use super::expression::Expression;
use super::groups::{Grouping, Reducer, Reduction};
use super::options::{Clause, Load, Options, Order, Reduce, Window};
use super::row::{Budget, ColumnNo, Row, SortKey, Value};
use super::source::{Purpose, Source};
use super::{Kind, shown};
use crate::query::Query;
use crate::schema::{Field, FieldKind, KeyType, Schema, Selector};
use crate::vector::Goal;
use crate::{Error, FieldNo, Result};
use std::sync::Arc;

/// The most properties that a command may load or compute.
const PROPERTIES_MAX: usize = 1024;
/// The length of all expressions and paths of a command together.
const TEXT_BYTES_MAX: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Plan {
    pub selectors: Vec<Selector>,
    /// The columns of a document's row.
    pub sources: Vec<Source>,
    /// How many columns are read for every match. The others are content, which only collected rows get.
    pub early_columns: usize,
    /// For a cursor: the first of the document columns that only the reply needs. Partitions may keep these columns
    /// until the client reads their rows.
    pub deferred_columns: Option<ColumnNo>,
    /// What partitions do before they collect a row.
    pub transforms: Vec<Transform>,
    pub collection: Collection,
    /// What the client's node does after it has collected the answers.
    pub later: Vec<Stage>,
    /// The `k` of a KNN clause. Then rows are collected by their distance, which is their first column.
    pub nearest: Option<usize>,
    pub outputs: Vec<(Vec<u8>, ColumnNo)>,
    /// The column with all fields of the document, which follow the outputs.
    pub everything: Option<ColumnNo>,
    /// The column for WITHSCORES.
    pub score: Option<ColumnNo>,
    pub is_grouped: bool,
    /// The cost for each row of the stages up to the collector, and of those after it.
    pub early_cost: u64,
    pub later_cost: u64,
}

pub(super) enum Stage {
    Transform(Transform),
    Collect(Collection),
}

pub(super) enum Transform {
    Apply(Expression, ColumnNo),
    Filter(Expression),
}

pub(super) enum Collection {
    /// After the collector, an empty order leaves the rows as they are.
    Page {
        order: Arc<[SortKey]>,
        window: Window,
    },
    Groups(Arc<Grouping>),
}

impl Default for Collection {
    fn default() -> Self {
        Self::Page { order: Arc::default(), window: Window::ALL }
    }
}

impl Transform {
    /// Returns whether the row stays.
    pub fn run(&self, row: &mut Row, budget: &mut Budget) -> Result<bool> {
        match self {
            Self::Filter(expression) => Ok(expression.evaluate(row)?.is_true()),
            Self::Apply(expression, column) => {
                let value = expression.evaluate(row)?;
                budget.take(value.bytes() + column.saturating_sub(row.values.len()) * size_of::<Value>())?;
                let value = value.or_null();
                row.set(*column, value);
                Ok(true)
            }
        }
    }
}

impl Plan {
    pub fn new(kind: Kind, schema: &Schema, query: &Query, options: &Options<'_>) -> Result<Self> {
        let mut planner = Planner {
            schema,
            plan: Self::default(),
            properties: Vec::new(),
            group_columns: 0,
            loads_all: false,
            has_collector: false,
            bindings: 0,
            text_bytes: 0,
        };
        for (position, clause) in query.vectors.iter().enumerate() {
            if let Goal::Nearest { count, .. } = clause.probe.goal() {
                let column = planner.column(Source::Distance(position));
                planner.sort(vec![SortKey { column, is_descending: false }]);
                planner.limit(Window { offset: 0, count });
                planner.plan.nearest = Some(count);
            }
            if let Some(alias) = &clause.alias {
                planner.bind(alias, Binding::Source(Source::Distance(position)))?;
            }
        }
        if kind == Kind::Search {
            planner.search(query, options)?;
        } else {
            planner.aggregate(options)?;
        }
        Ok(planner.finish(options.cursor.is_some()))
    }

    /// For FT.TAGVALS: one group, which lists the tags of all documents.
    pub fn of_tags(schema: &Schema, name: &[u8]) -> Result<Self> {
        let field = schema.field_named(name).ok_or_else(|| Error("No such field".into()))?;
        if !matches!(schema.fields[field].kind, FieldKind::Tag { .. }) {
            return Err(Error("Not a tag field".into()));
        }
        let grouping =
            Grouping { columns: Vec::new(), reducers: vec![Reducer { reduction: Reduction::Distinct, column: 0 }] };
        let collection = Collection::Groups(Arc::new(grouping));
        Ok(Self {
            sources: vec![Source::Tags(field)],
            early_columns: 1,
            collection,
            is_grouped: true,
            early_cost: 300,
            ..Self::default()
        })
    }

    /// The rows that the collector passes on, unless it groups them.
    pub fn window(&self) -> Option<Window> {
        if let Collection::Page { window, .. } = self.collection { Some(window) } else { None }
    }

    /// Whether the number of matches is all that partitions report.
    pub fn only_counts(&self) -> bool {
        self.window().is_some_and(|window| window.count == 0)
            && !self.transforms.iter().any(|it| matches!(it, Transform::Filter(_)))
    }

    pub fn reads_content(&self) -> bool {
        self.sources[self.early_columns..].iter().any(|source| source.needs_document())
    }
}

/// What a property name refers to. A column is allocated only on first use, so a needless LOAD costs nothing.
#[derive(Clone, Copy)]
enum Binding {
    Source(Source),
    Stored { selector: usize, field: Option<FieldNo> },
    Column(ColumnNo),
}

struct Planner<'a> {
    schema: &'a Schema,
    plan: Plan,
    /// The properties that the reply would have at this point of the pipeline, in order.
    properties: Vec<(Vec<u8>, Binding)>,
    /// The width of rows after the latest GROUPBY, which numbers columns anew.
    group_columns: usize,
    loads_all: bool,
    has_collector: bool,
    bindings: usize,
    text_bytes: usize,
}

impl Planner<'_> {
    fn search(&mut self, query: &Query, options: &Options<'_>) -> Result<()> {
        let window = options.window.unwrap_or(Window { offset: 0, count: 10 });
        let mut order = Vec::new();
        if let Some(by) = options.order {
            let renamed = options.returned.iter().flatten().find(|load| load.name == by.property);
            if let Some(load) = renamed.filter(|_| self.schema.field_named(by.property).is_none()) {
                self.load(std::slice::from_ref(load))?;
            }
            order.push(self.sort_key(by)?);
        } else {
            if query.has_words() {
                order.push(SortKey { column: self.column(Source::Score), is_descending: true });
            }
            let range = (!query.vectors.is_empty()).then_some(0);
            if let Some(clause) = query.nearest.or(range) {
                order.push(SortKey { column: self.column(Source::Distance(clause)), is_descending: false });
            }
        }
        if window.count > 0 {
            self.sort(order);
        }
        self.limit(window);
        self.plan.score = options.shows_scores.then(|| self.column(Source::Score));
        match &options.returned {
            _ if options.omits_content => self.properties.clear(),
            None => self.loads_all = true,
            Some(loads) => {
                let bindings = self.locate_all(loads)?;
                self.properties.clear();
                // Distances come first, as they do without RETURN.
                for is_distance in [true, false] {
                    for (load, binding) in loads.iter().zip(&bindings) {
                        if matches!(binding, Binding::Source(Source::Distance(_))) == is_distance {
                            self.bind(load.name, *binding)?;
                        }
                    }
                }
            }
        }
        Ok(())
    }

    fn aggregate(&mut self, options: &Options<'_>) -> Result<()> {
        if options.shows_scores {
            self.bind(b"__score", Binding::Source(Source::Score))?;
        }
        for clause in &options.pipeline {
            match clause {
                Clause::Load(_) | Clause::LoadAll if self.plan.is_grouped => {
                    return Err(Error("ERR LOAD cannot follow GROUPBY".into()));
                }
                Clause::Load(loads) => self.load(loads)?,
                Clause::LoadAll => self.loads_all = true,
                Clause::Apply { expression, name } => {
                    let expression = self.expression(expression)?;
                    let column = self.computed(name)?;
                    self.push(Stage::Transform(Transform::Apply(expression, column)));
                }
                Clause::Filter(expression) => {
                    let expression = self.expression(expression)?;
                    self.push(Stage::Transform(Transform::Filter(expression)));
                }
                Clause::Group { properties, reducers } => self.group(properties, reducers)?,
                Clause::Sort(order) => {
                    let order = order.iter().map(|by| self.sort_key(*by)).collect::<Result<_>>()?;
                    self.sort(order);
                }
                Clause::Limit(window) => self.limit(*window),
            }
        }
        Ok(())
    }

    fn finish(mut self, may_defer: bool) -> Plan {
        if !self.has_collector {
            self.push(Stage::Collect(Collection::default()));
        }
        let (mut properties, mut deferred) = (std::mem::take(&mut self.properties), None);
        if may_defer && !self.plan.is_grouped {
            for (_, binding) in &mut properties {
                if let Binding::Source(source) = *binding {
                    *binding = Binding::Column(self.column(source));
                }
            }
            deferred = Some(self.plan.sources.len());
        }
        for (name, binding) in properties {
            let column = self.column_of(binding, Purpose::Reply);
            self.plan.outputs.push((name, column));
        }
        self.plan.everything = self.loads_all.then(|| self.column(Source::Everything));
        self.plan.deferred_columns = deferred.filter(|first| *first < self.plan.sources.len());
        self.plan
    }

    fn push(&mut self, stage: Stage) {
        self.add_cost(match &stage {
            Stage::Transform(_) => 20,
            Stage::Collect(Collection::Page { order, .. }) if self.has_collector => 300 * order.len(),
            Stage::Collect(Collection::Page { order, .. }) => 40 + 20 * order.len(),
            Stage::Collect(Collection::Groups(it)) => 20 + 200 * it.columns.len() + 30 * it.reducers.len(),
        });
        match stage {
            _ if self.has_collector => self.plan.later.push(stage),
            Stage::Transform(transform) => self.plan.transforms.push(transform),
            Stage::Collect(collection) => {
                self.plan.collection = collection;
                self.plan.early_columns = self.plan.sources.len();
                self.has_collector = true;
            }
        }
    }

    fn add_cost(&mut self, cost: usize) {
        *if self.has_collector { &mut self.plan.later_cost } else { &mut self.plan.early_cost } += cost as u64;
    }

    /// The latest collection, unless a filter has followed it.
    fn latest(&mut self) -> Option<&mut Collection> {
        match self.plan.later.iter_mut().rfind(|it| !matches!(it, Stage::Transform(Transform::Apply(..)))) {
            Some(Stage::Collect(collection)) => Some(collection),
            Some(Stage::Transform(_)) => None,
            None => self.has_collector.then_some(&mut self.plan.collection),
        }
    }

    fn sort(&mut self, keys: Vec<SortKey>) {
        if !keys.is_empty() && !matches!(self.latest(), Some(Collection::Page { order, .. }) if order[..] == keys) {
            self.push(Stage::Collect(Collection::Page { order: keys.into(), window: Window::ALL }));
        }
    }

    fn limit(&mut self, inner: Window) {
        if let Some(Collection::Page { window, .. }) = self.latest() {
            window.count = window.count.saturating_sub(inner.offset).min(inner.count);
            window.offset = window.offset.saturating_add(inner.offset);
        } else {
            self.push(Stage::Collect(Collection::Page { order: Arc::default(), window: inner }));
        }
    }

    fn group(&mut self, properties: &[&[u8]], reducers: &[Reduce<'_>]) -> Result<()> {
        let mut grouping = Grouping { columns: Vec::new(), reducers: Vec::new() };
        for name in properties {
            grouping.columns.push(self.resolve(name, Purpose::Operand)?);
        }
        for reduce in reducers {
            let column = reduce.property.map(|name| self.resolve(name, Purpose::Operand)).transpose()?;
            grouping.reducers.push(Reducer { reduction: reduce.reduction, column: column.unwrap_or_default() });
        }
        self.push(Stage::Collect(Collection::Groups(Arc::new(grouping))));
        self.properties.clear();
        (self.plan.is_grouped, self.loads_all, self.group_columns) = (true, false, 0);
        for name in properties.iter().copied().chain(reducers.iter().map(|reduce| &reduce.name[..])) {
            if self.bound(name).is_some() {
                return Err(Error(format!("ERR Property `{}` specified more than once", shown(name))));
            }
            self.computed(name)?;
        }
        Ok(())
    }

    fn expression(&mut self, text: &[u8]) -> Result<Expression> {
        self.count_text(text)?;
        self.add_cost(3 * text.len());
        Expression::parse(text, &mut |name| self.resolve(name, Purpose::Operand))
    }

    fn count_text(&mut self, text: &[u8]) -> Result<()> {
        self.text_bytes += text.len();
        if self.text_bytes > TEXT_BYTES_MAX {
            return Err(Error(format!("ERR expressions and paths have at most {TEXT_BYTES_MAX} bytes together")));
        }
        Ok(())
    }

    fn sort_key(&mut self, by: Order<'_>) -> Result<SortKey> {
        Ok(SortKey { column: self.resolve(by.property, Purpose::SortKey)?, is_descending: by.is_descending })
    }

    fn load(&mut self, loads: &[Load<'_>]) -> Result<()> {
        loads.iter().zip(self.locate_all(loads)?).try_for_each(|(load, binding)| self.bind(load.name, binding))
    }

    fn bound(&self, name: &[u8]) -> Option<Binding> {
        self.properties.iter().find(|it| it.0 == name).map(|it| it.1)
    }

    fn bind(&mut self, name: &[u8], binding: Binding) -> Result<()> {
        self.bindings += 1;
        if self.bindings > PROPERTIES_MAX {
            return Err(Error(format!("ERR a search has at most {PROPERTIES_MAX} properties")));
        }
        match self.properties.iter_mut().find(|it| it.0 == name) {
            Some(property) => property.1 = binding,
            None => self.properties.push((name.to_vec(), binding)),
        }
        Ok(())
    }

    /// Adds a column that a stage fills.
    fn computed(&mut self, name: &[u8]) -> Result<ColumnNo> {
        let column = if self.plan.is_grouped {
            self.group_columns += 1;
            self.group_columns - 1
        } else {
            self.column(Source::Nothing)
        };
        self.bind(name, Binding::Column(column)).map(|()| column)
    }

    /// The column of a property that a stage names. A field of the schema is loaded implicitly.
    fn resolve(&mut self, name: &[u8], purpose: Purpose) -> Result<ColumnNo> {
        if let Some(binding) = self.bound(name) {
            return Ok(self.column_of(binding, purpose));
        }
        let is_loaded = self.loads_all && self.schema.key_type == KeyType::Hash;
        if self.plan.is_grouped || !(is_loaded || name == b"__key" || self.schema.field_named(name).is_some()) {
            let place = if self.plan.is_grouped { "pipeline" } else { "schema" };
            return Err(Error(format!("ERR Property `{}` not loaded nor in {place}", shown(name))));
        }
        let binding = self.locate(name)?;
        self.bind(name, binding)?;
        Ok(self.column_of(binding, purpose))
    }

    fn locate_all(&mut self, loads: &[Load<'_>]) -> Result<Vec<Binding>> {
        loads.iter().map(|load| self.locate(load.identifier)).collect()
    }

    /// What an identifier of RETURN or LOAD selects.
    fn locate(&mut self, identifier: &[u8]) -> Result<Binding> {
        self.count_text(identifier)?;
        if let Some(binding @ Binding::Source(Source::Distance(_) | Source::Score)) = self.bound(identifier) {
            return Ok(binding);
        }
        let (field, key_type) = (self.schema.field_named(identifier), self.schema.key_type);
        let selector = match field {
            Some(field) => self.schema.fields[field].selector.clone(),
            None if identifier == b"__key" => return Ok(Binding::Source(Source::Key)),
            None if key_type == KeyType::Hash || identifier.starts_with(b"$") => Selector::new(key_type, identifier)?,
            None => return Ok(Binding::Source(Source::Nothing)),
        };
        self.plan.selectors.push(selector);
        Ok(Binding::Stored { selector: self.plan.selectors.len() - 1, field })
    }

    fn column_of(&mut self, binding: Binding, purpose: Purpose) -> ColumnNo {
        let (selector, field) = match binding {
            Binding::Column(column) => return column,
            Binding::Source(source) => return self.column(source),
            Binding::Stored { selector, field } => (selector, field),
        };
        let is_hash = self.schema.key_type == KeyType::Hash;
        let source = match field.map(|number| (number, &self.schema.fields[number])) {
            _ if purpose == Purpose::Reply => Source::Stored(selector, purpose),
            Some((number, field)) if field.kind == FieldKind::Numeric => {
                if field.is_indexed {
                    Source::IndexedNumber(number)
                } else {
                    Source::StoredNumber(number)
                }
            }
            _ if !is_hash => Source::Stored(selector, Purpose::Operand),
            Some((_, field)) if purpose == Purpose::SortKey && sorts_without_case(field) => {
                Source::Stored(selector, purpose)
            }
            _ => Source::Stored(selector, Purpose::Reply),
        };
        self.column(source)
    }

    fn column(&mut self, source: Source) -> ColumnNo {
        let sources = &mut self.plan.sources;
        sources.iter().position(|it| *it == source && source != Source::Nothing).unwrap_or_else(|| {
            sources.push(source);
            sources.len() - 1
        })
    }
}

fn sorts_without_case(field: &Field) -> bool {
    let ignores_case = matches!(field.kind, FieldKind::Text { .. } | FieldKind::Tag { is_case_sensitive: false, .. });
    ignores_case && field.is_sortable && !field.is_unnormalized
}
