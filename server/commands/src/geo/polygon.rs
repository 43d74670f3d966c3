//! The polygon of BYPOLYGON. As in Valkey, its edges are straight lines in the plane of longitudes and latitudes.

use super::arguments::place;
use super::hash::{Coordinates, degrees, distance, radians};
use larder_engine::CommandError;
use larder_engine::exec::number;
use larder_protocol::Args;

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Polygon {
    /// At least three.
    vertices: Vec<Coordinates>,
    /// The south-west corner of the bounding box.
    pub(super) low: Coordinates,
    /// Its north-east corner.
    pub(super) high: Coordinates,
}

impl Polygon {
    /// Parses the number of vertices and their coordinates. Other arguments may follow.
    pub(super) fn parse(args: Args<'_>) -> Result<Self, CommandError> {
        let count = number::narrow(&args[0]).map_err(|_| CommandError::text("ERR invalid number of vertices"))?;
        let count = usize::try_from(count).ok().filter(|count| (3..=(args.len() - 1) / 2).contains(count));
        let count = count.ok_or(CommandError::text("ERR GEOSEARCH BYPOLYGON must have at least 3 vertices"))?;
        let vertices =
            (0..count).map(|at| place(&args[1 + 2 * at], &args[2 + 2 * at])).collect::<Result<Vec<_>, _>>()?;
        let corner = |pick: fn(f64, f64) -> f64| {
            vertices.iter().fold(vertices[0], |corner, vertex| Coordinates {
                longitude: pick(corner.longitude, vertex.longitude),
                latitude: pick(corner.latitude, vertex.latitude),
            })
        };
        Ok(Self { low: corner(f64::min), high: corner(f64::max), vertices })
    }

    /// How many arguments it was parsed from.
    pub(super) fn argument_count(&self) -> usize {
        1 + 2 * self.vertices.len()
    }

    /// The mean of the vertices in space, projected onto the earth. Distances are measured from here.
    pub(super) fn centre(&self) -> Coordinates {
        let mut sum = [0.0; 3];
        for vertex in &self.vertices {
            let (longitude, latitude) = (radians(vertex.longitude), radians(vertex.latitude));
            sum[0] += libm::cos(latitude) * libm::cos(longitude);
            sum[1] += libm::cos(latitude) * libm::sin(longitude);
            sum[2] += libm::sin(latitude);
        }
        let [x, y, z] = sum.map(|sum| sum / self.vertices.len() as f64);
        Coordinates { longitude: degrees(libm::atan2(y, x)), latitude: degrees(libm::atan2(z, (x * x + y * y).sqrt())) }
    }

    /// The distance from `centre` to the farthest corner of the bounding box.
    pub(super) fn reach(&self, centre: Coordinates) -> f64 {
        let corners = [self.low.longitude, self.high.longitude].into_iter().flat_map(|longitude| {
            [self.low.latitude, self.high.latitude].map(|latitude| Coordinates { longitude, latitude })
        });
        corners.map(|corner| distance(centre, corner)).fold(0.0, f64::max)
    }

    /// Whether a ray from `place` to the east crosses an odd number of edges.
    pub(super) fn contains(&self, place: Coordinates) -> bool {
        let ends = self.vertices.last().into_iter().chain(&self.vertices);
        let crosses = |(from, to): &(&Coordinates, &Coordinates)| {
            (from.latitude > place.latitude) != (to.latitude > place.latitude)
                && place.longitude
                    < (to.longitude - from.longitude) * (place.latitude - from.latitude) / (to.latitude - from.latitude)
                        + from.longitude
        };
        self.vertices.iter().zip(ends).filter(crosses).count() % 2 == 1
    }
}
