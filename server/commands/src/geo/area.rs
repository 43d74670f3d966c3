//! The area of a geo search, and the cells of the grid that may contain its members.

use super::hash::{
    Cell, Coordinates, DegreeRange, EARTH_RADIUS_M, LATITUDES, LONGITUDES, degrees, distance, distance_north, radians,
};
use super::polygon::Polygon;
use smallvec::SmallVec;

/// The shape of an area, in metres.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum AreaShape {
    Circle {
        radius: f64,
    },
    Rectangle {
        /// From west to east.
        width: f64,
        /// From south to north.
        height: f64,
    },
    Polygon(Polygon),
}

/// A shape around a place.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Area {
    pub(super) centre: Coordinates,
    pub(super) shape: AreaShape,
}

/// Half of the earth's circumference in the Mercator projection.
const MERCATOR_MAX_M: f64 = 20_037_726.37;

impl Area {
    /// The distance of a place from the centre; `None` if it lies outside of the area.
    pub(super) fn distance(&self, place: Coordinates) -> Option<f64> {
        let inside = match self.shape {
            AreaShape::Circle { radius } => {
                let distance = distance(self.centre, place);
                return (distance <= radius).then_some(distance);
            }
            AreaShape::Rectangle { width, height } => {
                let across = Coordinates { longitude: self.centre.longitude, latitude: place.latitude };
                distance_north(place.latitude, self.centre.latitude) <= height / 2.0
                    && distance(place, across) <= width / 2.0
            }
            AreaShape::Polygon(ref polygon) => polygon.contains(place),
        };
        inside.then(|| distance(self.centre, place))
    }

    /// How far the area reaches from its centre.
    fn reach(&self) -> f64 {
        match self.shape {
            AreaShape::Circle { radius } => radius,
            AreaShape::Rectangle { width, height } => {
                ((width / 2.0) * (width / 2.0) + (height / 2.0) * (height / 2.0)).sqrt()
            }
            AreaShape::Polygon(ref polygon) => polygon.reach(self.centre),
        }
    }

    /// South-west and north-east corners of a box around the area.
    fn corners(&self) -> (Coordinates, Coordinates) {
        let (half_width, half_height) = match self.shape {
            AreaShape::Circle { radius } => (radius, radius),
            AreaShape::Rectangle { width, height } => (width / 2.0, height / 2.0),
            AreaShape::Polygon(ref polygon) => return (polygon.low, polygon.high),
        };
        let Coordinates { longitude, latitude } = self.centre;
        let north = degrees(half_height / EARTH_RADIUS_M);
        // In degrees, the box is widest at its edge next to a pole, where meridians are closest to each other.
        let widest = if latitude < 0.0 { latitude - north } else { latitude + north };
        let east = degrees(half_width / EARTH_RADIUS_M / libm::cos(radians(widest)));
        let corner = |sign: f64| Coordinates { longitude: longitude + sign * east, latitude: latitude + sign * north };
        (corner(-1.0), corner(1.0))
    }

    /// Steps of the finest grid in which a cell and its neighbours cover the area, nearly always.
    fn steps(&self) -> u32 {
        let mut range = self.reach();
        if range == 0.0 {
            return super::hash::STEPS_MAX;
        }
        let mut steps = -1;
        while range < MERCATOR_MAX_M {
            range *= 2.0;
            steps += 1;
        }
        // Cells are narrow near the poles.
        let north = self.centre.latitude.abs();
        steps -= i32::from(north > 66.0) + i32::from(north > 80.0);
        steps.clamp(1, super::hash::STEPS_MAX as i32) as u32
    }

    /// The cell around the centre, in a grid of so many steps.
    fn middle_cell(&self, steps: u32) -> Cell {
        let AreaShape::Polygon(_) = self.shape else { return Cell::of(self.centre, steps) };
        // The centre of a polygon may lie outside of the grid.
        let within = |degrees: f64, range: DegreeRange| degrees.clamp(range.min, range.max - 1e-9);
        let centre = Coordinates {
            longitude: within(self.centre.longitude, LONGITUDES),
            latitude: within(self.centre.latitude, LATITUDES),
        };
        Cell::of(centre, steps)
    }

    /// Whether a cell and its neighbours cover the box around the area.
    fn is_covered_by(&self, cell: Cell) -> bool {
        let (low, high) = self.corners();
        let covers = |range: DegreeRange, low: f64, high: f64| {
            2.0 * range.min - range.max <= low && high <= 2.0 * range.max - range.min
        };
        covers(cell.longitudes(), low.longitude, high.longitude)
            && covers(cell.latitudes(), low.latitude, high.latitude)
    }

    /// The cells to search, in Redis's order.
    pub(super) fn cells(&self) -> SmallVec<Cell, 9> {
        /// The middle cell and its neighbours, as columns to the east and rows to the north.
        const AROUND: [(i64, i64); 9] = [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];
        let (low, high) = self.corners();
        let mut centre = self.middle_cell(self.steps());
        let too_small = centre.moved(0, 1).latitudes().max < high.latitude
            || centre.moved(0, -1).latitudes().min > low.latitude
            || centre.moved(1, 0).longitudes().max < high.longitude
            || centre.moved(-1, 0).longitudes().min > low.longitude;
        if too_small && centre.steps > 1 {
            centre = self.middle_cell(centre.steps - 1);
        }
        while matches!(self.shape, AreaShape::Polygon(_)) && centre.steps > 1 && !self.is_covered_by(centre) {
            centre = self.middle_cell(centre.steps - 1);
        }
        // Neighbours are not needed on a side where the middle cell reaches beyond the area already. This does not hold
        // in a grid of two columns and rows (one step), in which every neighbour lies on both sides.
        let (columns, rows) = (centre.longitudes(), centre.latitudes());
        let useless = |east: i64, north: i64| {
            centre.steps >= 2
                && (north < 0 && rows.min < low.latitude
                    || north > 0 && rows.max > high.latitude
                    || east < 0 && columns.min < low.longitude
                    || east > 0 && columns.max > high.longitude)
        };
        let mut cells: SmallVec<Cell, 9> = SmallVec::new();
        for (east, north) in AROUND {
            let cell = centre.moved(east, north);
            // In a coarse grid several neighbours are the same cell, one right after another. None equals the middle
            // cell, since the grid has at least two columns and rows, so the first neighbour is not compared.
            let again = cells.len() > 1 && cells.last() == Some(&cell);
            if !useless(east, north) && !again {
                cells.push(cell);
            }
        }
        cells
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// Every place in a circle, away from the poles and the date line, is in one of the cells.
        #[test]
        fn cells_cover_the_circle(
            longitude in -90.0..90.0,
            latitude in -60.0..60.0,
            radius in 1.0..1_000_000.0f64,
            east in -1.0..1.0,
            north in -1.0..1.0,
        ) {
            let centre = Coordinates { longitude, latitude };
            let area = Area { centre, shape: AreaShape::Circle { radius } };
            let reach = degrees(radius / EARTH_RADIUS_M);
            let place = Coordinates { longitude: longitude + east * reach, latitude: latitude + north * reach };
            let score = Cell::of(place, super::super::hash::STEPS_MAX).bits() as f64;
            if area.distance(super::super::hash::place_of(score)).is_some() {
                let cells = area.cells();
                let holds = |cell: &&Cell| (cell.scores().0..cell.scores().1).contains(&score);
                prop_assert_eq!(cells.iter().filter(holds).count(), 1, "{:?}", cells);
            }
        }
    }
}
