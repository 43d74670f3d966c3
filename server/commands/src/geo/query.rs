//! Parses the arguments of GEORADIUS, GEOSEARCH and their variants.

use super::area::{Area, AreaShape};
use super::arguments::{number, place, unit};
use super::hash::{Coordinates, place_of};
use super::polygon::Polygon;
use larder_base::text::until_nul;
use larder_engine::CommandError;
use larder_engine::exec::number as integers;
use larder_keyspace::collections::sorted_set::SortedSetRef;
use larder_protocol::Args;

/// The syntax of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// GEORADIUS, GEORADIUSBYMEMBER and their `_RO` forms.
    Radius {
        /// Whether STORE and STOREDIST are allowed: not in the `_RO` forms.
        stores: bool,
    },
    /// GEOSEARCH
    Search,
    /// GEOSEARCHSTORE
    SearchStore,
}

/// The order of the places in the reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// As they are found.
    None,
    /// The nearest first.
    Nearest,
    /// The farthest first.
    Farthest,
}

/// The arguments of a search. Centre or shape is missing only if the source key does not exist.
pub(super) struct Query<'a> {
    pub(super) centre: Option<Coordinates>,
    pub(super) shape: Option<AreaShape>,
    /// Length in metres of the unit in which distances are given.
    pub(super) metres: f64,
    pub(super) order: Order,
    /// The maximum number of results; 0 for all.
    pub(super) count: usize,
    /// ANY: any places will do, not only the nearest.
    pub(super) any: bool,
    pub(super) with_distance: bool,
    pub(super) with_hash: bool,
    pub(super) with_place: bool,
    /// The key to store the result at.
    pub(super) destination: Option<&'a [u8]>,
    /// Whether distances are stored rather than hashes.
    pub(super) store_distance: bool,
    from_member: bool,
    /// Whether BYPOLYGON is an option.
    takes_polygon: bool,
}

const UNDECODED: CommandError = CommandError::text("ERR could not decode requested zset member");

fn place_of_member(set: SortedSetRef<'_>, member: &[u8]) -> Result<Coordinates, CommandError> {
    set.score(member).map(place_of).ok_or(UNDECODED)
}

/// Parses a radius and its unit. Returns the circle, and the unit's length in metres.
fn circle(radius: &[u8], unit_name: &[u8]) -> Result<(AreaShape, f64), CommandError> {
    let radius = number(radius, "ERR need numeric radius")?;
    if radius < 0.0 {
        return Err(CommandError::text("ERR radius cannot be negative"));
    }
    let metres = unit(unit_name)?;
    Ok((AreaShape::Circle { radius: radius * metres }, metres))
}

/// Parses width, height and their unit. Returns the rectangle, and the unit's length in metres.
fn rectangle(width: &[u8], height: &[u8], unit_name: &[u8]) -> Result<(AreaShape, f64), CommandError> {
    let width = number(width, "ERR need numeric width")?;
    let height = number(height, "ERR need numeric height")?;
    if width < 0.0 || height < 0.0 {
        return Err(CommandError::text("ERR height or width cannot be negative"));
    }
    let metres = unit(unit_name)?;
    Ok((AreaShape::Rectangle { width: width * metres, height: height * metres }, metres))
}

impl<'a> Query<'a> {
    fn new() -> Self {
        Self {
            centre: None,
            shape: None,
            metres: 1.0,
            order: Order::None,
            count: 0,
            any: false,
            with_distance: false,
            with_hash: false,
            with_place: false,
            destination: None,
            store_distance: false,
            from_member: false,
            takes_polygon: false,
        }
    }

    /// Parses GEORADIUS: a place, a radius, and options.
    pub(super) fn around_place(args: Args<'a>, stores: bool) -> Result<Self, CommandError> {
        let mut query = Self::new();
        query.centre = Some(place(&args[2], &args[3])?);
        query.set_shape(circle(&args[4], &args[5])?);
        query.options(Form::Radius { stores }, None, args.from(6))?;
        query.checked(Form::Radius { stores }, b"")
    }

    /// Parses GEORADIUSBYMEMBER: a member, a radius, and options. If there is no set, only the options are checked.
    pub(super) fn around_member(
        set: Option<SortedSetRef<'_>>,
        args: Args<'a>,
        stores: bool,
    ) -> Result<Self, CommandError> {
        let mut query = Self::new();
        if let Some(set) = set {
            query.centre = Some(place_of_member(set, &args[2])?);
            query.set_shape(circle(&args[3], &args[4])?);
        }
        query.options(Form::Radius { stores }, None, args.from(5))?;
        query.checked(Form::Radius { stores }, b"")
    }

    /// Parses GEOSEARCH, or GEOSEARCHSTORE if there is a destination. Centre and shape are options here.
    pub(super) fn search(
        set: Option<SortedSetRef<'_>>,
        args: Args<'a>,
        destination: Option<&'a [u8]>,
        options: Args<'a>,
        takes_polygon: bool,
    ) -> Result<Self, CommandError> {
        let form = if destination.is_some() { Form::SearchStore } else { Form::Search };
        let mut query = Self { destination, takes_polygon, ..Self::new() };
        query.options(form, set, options)?;
        query.checked(form, &args[0])
    }

    fn set_shape(&mut self, (shape, metres): (AreaShape, f64)) {
        (self.shape, self.metres) = (Some(shape), metres);
    }

    /// Returns the number of the polygon's arguments.
    fn set_polygon(&mut self, polygon: Polygon) -> usize {
        let count = polygon.argument_count();
        (self.centre, self.shape) = (Some(polygon.centre()), Some(AreaShape::Polygon(polygon)));
        count
    }

    fn options(&mut self, form: Form, set: Option<SortedSetRef<'_>>, args: Args<'a>) -> Result<(), CommandError> {
        let mut at = 0;
        // Each arm returns how many arguments its option takes; `follow` says how many are left.
        while let Some(word) = args.get(at) {
            let follow = args.len() - at - 1;
            // A polygon has its own centre, and excludes the other shapes.
            let is_polygon = matches!(self.shape, Some(AreaShape::Polygon(_)));
            let searches = !matches!(form, Form::Radius { .. }) && !is_polygon;
            let is_open = self.shape.is_none() && self.centre.is_none() && !self.from_member;
            at += 1 + match word.to_ascii_uppercase().as_slice() {
                b"WITHDIST" => set_flag(&mut self.with_distance),
                b"WITHHASH" => set_flag(&mut self.with_hash),
                b"WITHCOORD" => set_flag(&mut self.with_place),
                b"ANY" => set_flag(&mut self.any),
                b"ASC" => {
                    self.order = Order::Nearest;
                    0
                }
                b"DESC" => {
                    self.order = Order::Farthest;
                    0
                }
                b"COUNT" if follow >= 1 => {
                    let count = integers::integer(&args[at + 1])?;
                    let count = usize::try_from(count).ok().filter(|count| *count > 0);
                    self.count = count.ok_or(CommandError::text("ERR COUNT must be > 0"))?;
                    1
                }
                b"STORE" | b"STOREDIST" if form == (Form::Radius { stores: true }) && follow >= 1 => {
                    self.destination = args.get(at + 1);
                    self.store_distance = word.len() > b"STORE".len();
                    1
                }
                b"FROMMEMBER" if searches && follow >= 1 && (self.centre.is_none() || self.from_member) => {
                    self.centre = set.map(|set| place_of_member(set, &args[at + 1])).transpose()?;
                    self.from_member = true;
                    1
                }
                b"FROMLONLAT" if searches && follow >= 2 && !self.from_member => {
                    self.centre = Some(place(&args[at + 1], &args[at + 2])?);
                    2
                }
                b"BYRADIUS" if searches && follow >= 2 && !matches!(self.shape, Some(AreaShape::Rectangle { .. })) => {
                    self.set_shape(circle(&args[at + 1], &args[at + 2])?);
                    2
                }
                b"BYBOX" if searches && follow >= 3 && !matches!(self.shape, Some(AreaShape::Circle { .. })) => {
                    self.set_shape(rectangle(&args[at + 1], &args[at + 2], &args[at + 3])?);
                    3
                }
                b"BYPOLYGON" if self.takes_polygon && follow >= 2 && (is_open || is_polygon) => {
                    self.set_polygon(Polygon::parse(args.from(at + 1))?)
                }
                b"STOREDIST" if form == Form::SearchStore => set_flag(&mut self.store_distance),
                _ => return Err(CommandError::Syntax),
            };
        }
        Ok(())
    }

    /// Refuses missing options and those that exclude each other, in the order of Redis's checks.
    fn checked(self, form: Form, name: &[u8]) -> Result<Self, CommandError> {
        let named = |text: &str| {
            // Redis prints this as a C string, which ends at the first NUL.
            let name = until_nul(name);
            let words = format!("ERR exactly one of {text} can be specified for ");
            Err(CommandError::repeating(&[words.as_bytes(), name]))
        };
        let searches = !matches!(form, Form::Radius { .. });
        if self.destination.is_some() && (self.with_distance || self.with_hash || self.with_place) {
            let who = if searches { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            let text = format!("ERR {who} is not compatible with WITHDIST, WITHHASH and WITHCOORD options");
            return Err(CommandError::Other(text.into()));
        }
        if searches && self.centre.is_none() && !self.from_member {
            return named("FROMMEMBER or FROMLONLAT");
        }
        if searches && self.shape.is_none() {
            return named("BYRADIUS and BYBOX");
        }
        if self.any && self.count == 0 {
            return Err(CommandError::text("ERR the ANY argument requires COUNT argument"));
        }
        Ok(self)
    }

    /// The area to search; `None` if the source key does not exist.
    pub(super) fn area(&self) -> Option<Area> {
        Some(Area { centre: self.centre?, shape: self.shape.clone()? })
    }
}

/// Sets an option without arguments, and returns their number: 0.
fn set_flag(flag: &mut bool) -> usize {
    *flag = true;
    0
}
