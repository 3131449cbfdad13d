//! Polygon triangulation by ear clipping (Meisters, *Polygons have ears*, 1975). Both scene formats
//! allow concave polygons.

use super::vector::Vec3;

/// Maximum number of corners per polygon. Ear clipping takes quadratic time.
pub(super) const CORNERS_MAX: usize = 4096;

/// Triangulates a simple, planar polygon. Returns triples of corner indices with the polygon's
/// winding order.
///
/// A polygon with zero area yields no triangles. A self-intersecting polygon yields an unspecified
/// triangulation.
pub(super) fn triangulate(corners: &[Vec3]) -> Vec<[usize; 3]> {
    let Some(flat) = project(corners) else {
        return Vec::new();
    };
    let mut remaining: Vec<usize> = (0..corners.len()).collect();
    let mut triangles = Vec::with_capacity(corners.len() - 2);
    let mut start = 0;
    while remaining.len() > 3 {
        let count = remaining.len();
        let mut candidates = (0..count).map(|step| (start + step) % count);
        let ear = candidates.find(|&at| is_ear(&flat, &remaining, at));
        // Rounding may hide the last ears. Clipping an arbitrary corner then guarantees
        // termination.
        let ear = ear.unwrap_or(start % count);
        triangles.push(ear_triangle(&remaining, ear));
        remaining.remove(ear);
        start = ear;
    }
    triangles.extend((remaining.len() == 3).then(|| [remaining[0], remaining[1], remaining[2]]));
    triangles
}

/// Projects the corners onto the coordinate plane most nearly parallel to the polygon, so that they
/// are counterclockwise. Returns `None` if the polygon has zero area.
fn project(corners: &[Vec3]) -> Option<Vec<[f64; 2]>> {
    let normal = area_vector(corners).normalize()?.to_array();
    let axis = (0..3).max_by(|&a, &b| normal[a].abs().total_cmp(&normal[b].abs()))?;
    let (mut u, mut v) = ((axis + 1) % 3, (axis + 2) % 3);
    if normal[axis] < 0.0 {
        (u, v) = (v, u);
    }
    let project = |corner: &Vec3| [corner.to_array()[u], corner.to_array()[v]];
    Some(corners.iter().map(project).collect())
}

/// Returns the polygon's normal, scaled to twice its area (Newell's formula).
fn area_vector(corners: &[Vec3]) -> Vec3 {
    let origin = corners.first().copied().unwrap_or_default();
    corners.windows(2).fold(Vec3::default(), |sum, edge| {
        sum + (edge[0] - origin).cross(edge[1] - origin)
    })
}

fn ear_triangle(remaining: &[usize], at: usize) -> [usize; 3] {
    let count = remaining.len();
    [at + count - 1, at, at + 1].map(|index| remaining[index % count])
}

/// Returns whether the corner at `at` is convex and its triangle contains no other corner.
fn is_ear(flat: &[[f64; 2]], remaining: &[usize], at: usize) -> bool {
    let triangle = ear_triangle(remaining, at);
    let [a, b, c] = triangle.map(|corner| flat[corner]);
    let is_inside = |p: [f64; 2]| {
        let is_left_of = |from, to| orientation(from, to, p) >= 0.0;
        ![a, b, c].contains(&p) && is_left_of(a, b) && is_left_of(b, c) && is_left_of(c, a)
    };
    let mut others = remaining.iter().filter(|corner| !triangle.contains(corner));
    orientation(a, b, c) > 0.0 && !others.any(|&corner| is_inside(flat[corner]))
}

/// Returns a positive value if `a`, `b` and `c` are in counterclockwise order.
fn orientation(a: [f64; 2], b: [f64; 2], c: [f64; 2]) -> f64 {
    (b[0] - a[0]) * (c[1] - a[1]) - (b[1] - a[1]) * (c[0] - a[0])
}

#[cfg(test)]
mod tests {
    use super::super::vector::vec3;
    use super::*;

    fn area(corners: &[Vec3], triangles: &[[usize; 3]]) -> f64 {
        let area = |triangle: &[usize; 3]| area_vector(&triangle.map(|i| corners[i])).length();
        triangles.iter().map(area).sum::<f64>() / 2.0
    }

    #[test]
    fn concave_polygons_are_covered_exactly_in_any_orientation() {
        // Each outline lists its u coordinates and then its v coordinates. A fan triangulation
        // would overestimate the area of both outlines.
        let arrowhead: (&[u8], &[u8]) = (&[0, 2, 0, 1], &[0, 1, 2, 1]);
        let comb: (&[u8], &[u8]) = (
            &[0, 5, 5, 4, 4, 3, 3, 2, 2, 1, 1, 0],
            &[0, 0, 3, 3, 1, 1, 3, 3, 1, 1, 3, 3],
        );
        for ((us, vs), expected) in [(arrowhead, 1.0), (comb, 11.0)] {
            let outline = us.iter().zip(vs).map(|(&u, &v)| [u, v].map(f64::from));
            for embed in [
                |[u, v]: [f64; 2]| vec3(u, v, 7.0),
                |[u, v]: [f64; 2]| vec3(v, u, -7.0),
                |[u, v]: [f64; 2]| vec3(1.0, u, v),
                |[u, v]: [f64; 2]| vec3(u, 3.0, v),
            ] {
                let corners: Vec<Vec3> = outline.clone().map(embed).collect();
                let triangles = triangulate(&corners);
                assert_eq!(triangles.len(), corners.len() - 2);
                assert!((area(&corners, &triangles) - expected).abs() < 1e-12);
                let normal = area_vector(&corners);
                for triangle in triangles {
                    assert!(area_vector(&triangle.map(|i| corners[i])).dot(normal) > 0.0);
                }
            }
        }
    }

    #[test]
    fn polygons_without_area_have_no_triangles() {
        let line: Vec<Vec3> = (0..5).map(|i| vec3(f64::from(i), 0.0, 0.0)).collect();
        for corners in [&line[..], &line[..2], &[], &[vec3(f64::NAN, 0.0, 0.0); 4]] {
            assert!(triangulate(corners).is_empty());
        }
    }

    #[test]
    fn self_intersecting_polygon_terminates() {
        let star: Vec<Vec3> = (0..101)
            .map(|i| std::f64::consts::TAU * f64::from(i * 40 % 101) / 101.0)
            .map(|angle| vec3(libm::cos(angle), libm::sin(angle), 0.0))
            .collect();
        assert_eq!(triangulate(&star).len(), 99);
    }
}
