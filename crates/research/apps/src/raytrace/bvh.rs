//! Builds the bounding volume hierarchy (BVH): a binary tree of boxes over the spheres and
//! triangles, stored in preorder. Splits use the binned surface area heuristic (Wald, *On fast
//! construction of SAH-based bounding volume hierarchies*, 2007).

use super::scene::{ITEMS_MAX, Node, Sphere, TREE_DEPTH_MAX, Triangle};
use super::vector::Vec3;

/// Number of bins along the split axis.
const BINS: usize = 16;
/// Maximum number of primitives in a leaf.
const MAX_LEAF_ITEMS: usize = 4;
/// Cost of visiting a node, relative to intersecting one primitive.
const NODE_COST: f64 = 1.0;
/// Nodes at or below this depth are split at the median, which bounds the depth for any scene.
const MEDIAN_SPLIT_DEPTH: usize = TREE_DEPTH_MAX - (2 * ITEMS_MAX).ilog2() as usize - 1;

type Bounds = (Vec3, Vec3);

/// A sphere or triangle to be placed in a leaf.
#[derive(Clone, Copy)]
struct Item {
    bounds: Bounds,
    center: Vec3,
    is_sphere: bool,
    index: u32,
}

/// Builds the BVH and sorts `spheres` and `triangles` into leaf order. Each may have at most
/// [`ITEMS_MAX`] elements.
pub(super) fn build(spheres: &mut Vec<Sphere>, triangles: &mut Vec<Triangle>) -> Vec<Node> {
    let sphere = |(index, sphere)| item(sphere_bounds(sphere), true, index);
    let triangle = |(index, triangle)| item(triangle_bounds(triangle), false, index);
    let mut items: Vec<Item> = (0..).zip(&*spheres).map(sphere).collect();
    items.extend((0..).zip(&*triangles).map(triangle));
    if items.is_empty() {
        return Vec::new();
    }
    let mut tree = Tree {
        nodes: Vec::new(),
        from: (spheres, triangles),
        spheres: Vec::with_capacity(spheres.len()),
        triangles: Vec::with_capacity(triangles.len()),
    };
    tree.push_subtree(&mut items, 0);
    let nodes = tree.nodes;
    (*spheres, *triangles) = (tree.spheres, tree.triangles);
    nodes
}

fn sphere_bounds(sphere: &Sphere) -> Bounds {
    let radius = Vec3::splat(sphere.radius);
    (sphere.center - radius, sphere.center + radius)
}

fn triangle_bounds(triangle: &Triangle) -> Bounds {
    let [a, b, c] = triangle.corners;
    (a.min(b).min(c), a.max(b).max(c))
}

fn item(bounds: Bounds, is_sphere: bool, index: u32) -> Item {
    let center = (bounds.0 + bounds.1) * 0.5;
    Item {
        bounds,
        center,
        is_sphere,
        index,
    }
}

struct Tree<'a> {
    nodes: Vec<Node>,
    from: (&'a [Sphere], &'a [Triangle]),
    spheres: Vec<Sphere>,
    triangles: Vec<Triangle>,
}

impl Tree<'_> {
    /// Appends the subtree for `items`, which must not be empty.
    fn push_subtree(&mut self, items: &mut [Item], depth: usize) {
        let bounds = union(items.iter().map(|item| item.bounds));
        // Enlarge the box slightly, so that rounding cannot make a ray miss a primitive that
        // touches its surface.
        let margin = Vec3::splat((bounds.0.max_abs() + bounds.1.max_abs()) * 1e-14);
        let at = self.nodes.len();
        self.nodes.push(Node {
            min: bounds.0 - margin,
            max: bounds.1 + margin,
            right: 0,
            first_sphere: self.spheres.len() as u32,
            first_triangle: self.triangles.len() as u32,
            spheres: 0,
            triangles: 0,
        });
        match split(items, bounds, depth) {
            Some(middle) => {
                let (left, right) = items.split_at_mut(middle);
                self.push_subtree(left, depth + 1);
                self.nodes[at].right = self.nodes.len() as u32;
                self.push_subtree(right, depth + 1);
            }
            None => self.fill_leaf(at, items),
        }
    }

    fn fill_leaf(&mut self, leaf: usize, items: &[Item]) {
        let fits = items.len() <= MAX_LEAF_ITEMS;
        assert!(fits, "too many primitives in a leaf");
        for item in items {
            if item.is_sphere {
                self.spheres.push(self.from.0[item.index as usize]);
                self.nodes[leaf].spheres += 1;
            } else {
                self.triangles.push(self.from.1[item.index as usize]);
                self.nodes[leaf].triangles += 1;
            }
        }
    }
}

/// Partitions `items` between the left and right child. Returns the size of the left child, or
/// `None` if the items should form a leaf.
fn split(items: &mut [Item], bounds: Bounds, depth: usize) -> Option<usize> {
    if items.len() == 1 {
        return None;
    }
    let centers = union(items.iter().map(|item| (item.center, item.center)));
    let extent = (centers.1 - centers.0).to_array();
    let axis = (0..3).max_by(|&a, &b| extent[a].total_cmp(&extent[b]))?;
    if depth < MEDIAN_SPLIT_DEPTH && extent[axis] > 0.0 {
        let bins = Bins {
            axis,
            start: centers.0.to_array()[axis],
            extent: extent[axis],
        };
        let (boundary, cost) = bins.best_split(items);
        let split_cost = NODE_COST + cost / half_area(bounds);
        if items.len() <= MAX_LEAF_ITEMS && items.len() as f64 <= split_cost {
            return None;
        }
        let middle = partition(items, |item| bins.bin(item) < boundary);
        if middle > 0 && middle < items.len() {
            return Some(middle);
        }
    }
    if items.len() <= MAX_LEAF_ITEMS {
        return None;
    }
    let middle = items.len() / 2;
    items.select_nth_unstable_by(middle, |a, b| {
        let position = |item: &Item| item.center.to_array()[axis];
        f64::total_cmp(&position(a), &position(b)).then(a.index.cmp(&b.index))
    });
    Some(middle)
}

/// Equal intervals along an axis. Items are assigned to them by their centers.
struct Bins {
    axis: usize,
    start: f64,
    extent: f64,
}

impl Bins {
    fn bin(&self, item: &Item) -> usize {
        let position = (item.center.to_array()[self.axis] - self.start) / self.extent;
        ((position * BINS as f64) as usize).min(BINS - 1)
    }

    /// Returns the first bin of the right child for the cheapest split, and that split's cost: the
    /// children's counts weighted by their areas.
    fn best_split(&self, items: &[Item]) -> (usize, f64) {
        let mut bins: [(usize, Option<Bounds>); BINS] = [(0, None); BINS];
        for item in items {
            let (count, bounds) = &mut bins[self.bin(item)];
            *count += 1;
            *bounds = Some(bounds.map_or(item.bounds, |all| join(all, item.bounds)));
        }
        let left = costs(bins.iter());
        let mut right = costs(bins.iter().rev());
        right.reverse();
        let cost = |boundary: usize| left[boundary - 1] + right[boundary];
        let splits = (1..BINS).map(|boundary| (boundary, cost(boundary)));
        splits.min_by(|a, b| a.1.total_cmp(&b.1)).expect("BINS > 1")
    }
}

/// Returns the primitive count times the surface area for each prefix of `bins`.
fn costs<'a>(bins: impl Iterator<Item = &'a (usize, Option<Bounds>)>) -> Vec<f64> {
    let (mut count, mut bounds) = (0, None);
    bins.map(|&(more, others)| {
        count += more;
        bounds = bounds.into_iter().chain(others).reduce(join);
        bounds.map_or(0.0, |bounds| count as f64 * half_area(bounds))
    })
    .collect()
}

/// Moves the items that satisfy `goes_left` to the front and returns their number. Deterministic
/// and linear in time.
fn partition(items: &mut [Item], goes_left: impl Fn(&Item) -> bool) -> usize {
    let mut middle = 0;
    for at in 0..items.len() {
        if goes_left(&items[at]) {
            items.swap(at, middle);
            middle += 1;
        }
    }
    middle
}

/// Returns the smallest box that contains both boxes.
fn join(a: Bounds, b: Bounds) -> Bounds {
    (a.0.min(b.0), a.1.max(b.1))
}

fn union(all: impl Iterator<Item = Bounds>) -> Bounds {
    all.reduce(join).expect("a node holds at least one item")
}

fn half_area(bounds: Bounds) -> f64 {
    let size = bounds.1 - bounds.0;
    size.x * size.y + size.y * size.z + size.z * size.x
}

#[cfg(test)]
mod tests {
    use super::super::vector::vec3;
    use super::super::{SceneView, builder::SceneBuilder};
    use super::*;

    fn check(builder: SceneBuilder) -> usize {
        let scene = builder.build().unwrap();
        SceneView::check(scene.parts()).unwrap();
        scene.parts().nodes.len()
    }

    #[test]
    fn coincident_primitives_build_valid_tree() {
        let mut builder = SceneBuilder::default();
        for _ in 0..1000 {
            builder.sphere(vec3(1.0, 2.0, 3.0), 0.5);
        }
        assert!(check(builder) > 1000 / MAX_LEAF_ITEMS);
    }

    /// The positions shrink exponentially, so surface area splits are maximally unbalanced.
    #[test]
    fn skewed_scene_respects_depth_limit() {
        let mut builder = SceneBuilder::default();
        for step in 0..3000 {
            let position = libm::pow(10.0, 11.0 - f64::from(step) / 10.0);
            builder.sphere(vec3(position, 0.0, 0.0), position * 1e-3);
        }
        check(builder);
    }

    #[test]
    fn empty_scene_has_no_nodes() {
        assert_eq!(check(SceneBuilder::default()), 0);
    }
}
