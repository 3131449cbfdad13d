//! Ray-primitive intersection tests and BVH traversal.

use super::scene::{Node, Sphere, TREE_DEPTH_MAX, Triangle};
use super::vector::{Vec3, vec3};
use super::view::SceneView;

/// A ray with a precomputed inverse direction for slab tests.
pub(super) struct Ray {
    pub(super) origin: Vec3,
    /// A unit vector.
    pub(super) direction: Vec3,
    /// Reciprocals of the direction's coordinates, finite even where those are zero.
    inverse: Vec3,
}

impl Ray {
    pub(super) fn new(origin: Vec3, direction: Vec3) -> Self {
        let invert = |d: f64| match d.abs() < 1e-200 {
            true => 1e200_f64.copysign(d),
            false => 1.0 / d,
        };
        let [x, y, z] = direction.to_array();
        let inverse = vec3(invert(x), invert(y), invert(z));
        Self {
            origin,
            direction,
            inverse,
        }
    }

    /// The point at distance `t`.
    pub(super) fn at(&self, t: f64) -> Vec3 {
        self.origin + self.direction * t
    }
}

/// The primitive that a ray hit.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Surface {
    Sphere(usize),
    Triangle(usize),
}

/// An intersection of a ray with a primitive.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Hit {
    /// Distance from the ray's origin. Always positive.
    pub(super) t: f64,
    pub(super) surface: Surface,
}

/// Returns the nearest intersection along `ray`.
pub(super) fn nearest(view: &SceneView<'_>, ray: &Ray) -> Option<Hit> {
    let mut nearest = None;
    traverse(view, ray, f64::INFINITY, |hit| {
        nearest = Some(hit);
        hit.t
    });
    nearest
}

/// Returns whether `ray` hits a primitive before the distance `limit`.
pub(super) fn is_occluded(view: &SceneView<'_>, ray: &Ray, limit: f64) -> bool {
    let mut is_occluded = false;
    traverse(view, ray, limit, |_| {
        is_occluded = true;
        // A limit of 0 stops the traversal.
        0.0
    });
    is_occluded
}

/// Traverses the BVH along `ray`, nearer child first, and calls `visit` for each hit closer than
/// `limit`. `visit` returns the new limit.
fn traverse(view: &SceneView<'_>, ray: &Ray, mut limit: f64, mut visit: impl FnMut(Hit) -> f64) {
    let nodes = view.parts().nodes;
    let enter = |node| intersect_box(node, ray, limit);
    let Some(mut entry) = nodes.first().and_then(enter) else {
        return;
    };
    // The stack cannot overflow: validation bounds the depth, and each inner node pushes at most
    // one child.
    let mut stack = [(0u32, 0.0f64); TREE_DEPTH_MAX];
    let mut stack_len = 0;
    let mut at = 0;
    loop {
        let node = &nodes[at];
        if entry >= limit {
            // Skip the node, because a nearer hit was found after the node was pushed.
        } else if node.is_leaf() {
            limit = visit_leaf(view, node, ray, limit, &mut visit);
        } else {
            let (left, right) = (at + 1, node.right as usize);
            let to_left = intersect_box(&nodes[left], ray, limit);
            let to_right = intersect_box(&nodes[right], ray, limit);
            match (to_left, to_right) {
                (Some(to_left), Some(to_right)) => {
                    let (mut near, mut far) = ((left, to_left), (right, to_right));
                    if to_left > to_right {
                        std::mem::swap(&mut near, &mut far);
                    }
                    stack[stack_len] = (far.0 as u32, far.1);
                    stack_len += 1;
                    (at, entry) = near;
                    continue;
                }
                (Some(to_left), None) => {
                    (at, entry) = (left, to_left);
                    continue;
                }
                (None, Some(to_right)) => {
                    (at, entry) = (right, to_right);
                    continue;
                }
                (None, None) => {}
            }
        }
        if stack_len == 0 {
            return;
        }
        stack_len -= 1;
        (at, entry) = (stack[stack_len].0 as usize, stack[stack_len].1);
    }
}

fn visit_leaf(
    view: &SceneView<'_>,
    leaf: &Node,
    ray: &Ray,
    mut limit: f64,
    visit: &mut impl FnMut(Hit) -> f64,
) -> f64 {
    let parts = view.parts();
    let first = leaf.first_sphere as usize;
    for index in first..first + usize::from(leaf.spheres) {
        if let Some(t) = intersect_sphere(&parts.spheres[index], ray).filter(|&t| t < limit) {
            let surface = Surface::Sphere(index);
            limit = visit(Hit { t, surface });
        }
    }
    let first = leaf.first_triangle as usize;
    for index in first..first + usize::from(leaf.triangles) {
        let hit = intersect_triangle(&parts.triangles[index], ray);
        if let Some(t) = hit.filter(|&t| t < limit) {
            let surface = Surface::Triangle(index);
            limit = visit(Hit { t, surface });
        }
    }
    limit
}

/// Returns the distance at which `ray` enters the node's box, if it does so before `limit`. The
/// distance is 0 if the ray starts inside. Uses the slab method (Kay and Kajiya, 1986).
#[inline]
fn intersect_box(node: &Node, ray: &Ray, limit: f64) -> Option<f64> {
    let (mut near, mut far) = (0.0, limit);
    let (low, high) = (node.min - ray.origin, node.max - ray.origin);
    slab(low.x, high.x, ray.inverse.x, &mut near, &mut far);
    slab(low.y, high.y, ray.inverse.y, &mut near, &mut far);
    slab(low.z, high.z, ray.inverse.z, &mut near, &mut far);
    // The factor compensates for rounding errors in the distances.
    (near <= far * (1.0 + 1e-14)).then_some(near)
}

#[inline]
fn slab(low: f64, high: f64, inverse: f64, near: &mut f64, far: &mut f64) {
    let (a, b) = (low * inverse, high * inverse);
    let (first, last) = if a < b { (a, b) } else { (b, a) };
    // Unlike `f64::max`, these comparisons compile to single instructions.
    *near = if first > *near { first } else { *near };
    *far = if last < *far { last } else { *far };
}

/// Returns the distance to the sphere's surface. The discriminant is computed at the ray's closest
/// approach to the center, which preserves precision for small, distant spheres.
#[inline]
pub(super) fn intersect_sphere(sphere: &Sphere, ray: &Ray) -> Option<f64> {
    let to_center = sphere.center - ray.origin;
    let middle = to_center.dot(ray.direction);
    let miss = to_center - ray.direction * middle;
    let discriminant = sphere.radius * sphere.radius - miss.dot(miss);
    if discriminant < 0.0 {
        return None;
    }
    let half = discriminant.sqrt();
    let (front, back) = (middle - half, middle + half);
    if front > 0.0 {
        Some(front)
    } else {
        (back > 0.0).then_some(back)
    }
}

/// Returns the distance to the triangle (Möller and Trumbore, *Fast, minimum storage ray/triangle
/// intersection*, 1997). Triangles are two-sided.
#[inline]
pub(super) fn intersect_triangle(triangle: &Triangle, ray: &Ray) -> Option<f64> {
    let [a, b, c] = triangle.corners;
    let (edge_b, edge_c) = (b - a, c - a);
    let p = ray.direction.cross(edge_c);
    let determinant = edge_b.dot(p);
    if determinant == 0.0 {
        return None;
    }
    let inverse = 1.0 / determinant;
    let s = ray.origin - a;
    let u = s.dot(p) * inverse;
    if !(0.0..=1.0).contains(&u) {
        return None;
    }
    let q = s.cross(edge_b);
    let v = ray.direction.dot(q) * inverse;
    if !(v >= 0.0 && u + v <= 1.0) {
        return None;
    }
    let t = edge_c.dot(q) * inverse;
    (t > 0.0 && t.is_finite()).then_some(t)
}

#[cfg(test)]
mod tests;
