//! Octrees stored in preorder in a flat array, with skip links.
//!
//! ```text
//!   cube A │ body │ cube B │ body │ body │ body │ …
//!      └────── skip ─────────────────────┘       followed if A is far enough away
//! ```
//!
//! Cubes with a single child are omitted, so a tree has fewer cubes than bodies. Bodies are
//! assigned to cubes by their Morton code, which interleaves the bits of the coordinates (Morton,
//! 1966).

use plurix::plain;

use super::Vector;

/// Opening angle θ: a cube is treated as a point mass if its size divided by its distance is
/// smaller than this.
const OPENING_ANGLE: f64 = 1.0;
/// Gravitational softening length.
const SOFTENING: f64 = 0.05;
/// Maximum depth of the octree, and the number of bits per coordinate in a Morton code.
const LEVELS: u32 = 21;
/// Number of leading bits of a Morton code that select one of the [`CELLS`].
const CELL_BITS: u32 = 9;
/// Number of cells, which are the cubes whose subtrees are built independently.
pub(crate) const CELLS: usize = 1 << CELL_BITS;

/// An octree node: either a body, or a cube with the total mass of the bodies inside it.
#[plain]
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Node {
    /// The center of mass.
    pub position: Vector,
    /// The total mass.
    pub mass: f64,
    /// The side length of the cube, or zero for a body.
    pub size: f64,
    /// Index of the first node after this node's subtree.
    pub skip: u32,
    /// One plus the index of the cell whose subtree this node represents, or zero for an ordinary
    /// node.
    pub cell: u32,
}

impl Node {
    /// Creates the leaf for a body.
    pub(crate) fn body(position: Vector, mass: f64) -> Self {
        Self {
            position,
            mass,
            ..Self::default()
        }
    }
}

/// A leaf to insert into a tree.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Item {
    /// The Morton code of the leaf's position.
    pub code: u64,
    /// The node to insert.
    pub node: Node,
}

/// A cube centered on the origin that encloses all bodies.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct BoundingCube {
    /// Half the side length, a power of two.
    pub half_side: f64,
}

impl BoundingCube {
    /// Returns the smallest bounding cube that contains `positions`.
    pub(crate) fn enclosing<'a>(positions: impl IntoIterator<Item = &'a Vector>) -> Self {
        let coordinates = positions.into_iter().flatten();
        let largest = coordinates.fold(0.0_f64, |largest, component| largest.max(component.abs()));
        let mut half_side = 1.0;
        while half_side <= largest {
            half_side *= 2.0;
        }
        Self { half_side }
    }

    /// Returns the Morton code of `position`.
    pub(crate) fn morton_code(self, position: &Vector) -> u64 {
        let scale = (1_u64 << LEVELS) as f64 / (2.0 * self.half_side);
        let max = (1 << LEVELS) - 1;
        let bits = position
            .map(|component| spread_bits((((component + self.half_side) * scale) as u64).min(max)));
        bits[0] << 2 | bits[1] << 1 | bits[2]
    }

    /// Builds the tree of `items`, which must be sorted by Morton code.
    pub(crate) fn build_tree(self, items: &[Item]) -> Vec<Node> {
        let mut nodes = Vec::with_capacity(2 * items.len());
        if !items.is_empty() {
            self.push_subtree(items, &mut nodes);
        }
        nodes
    }

    fn push_subtree(self, items: &[Item], nodes: &mut Vec<Node>) {
        let at = nodes.len();
        let (first, last) = (items[0], items[items.len() - 1]);
        nodes.push(first.node);
        if items.len() > 1 {
            // Split at the highest level at which the codes differ. Items with equal codes share
            // the smallest cube.
            let level = (first.code ^ last.code).checked_ilog2().unwrap_or(0) / 3;
            let octant = |item: &Item| item.code >> (3 * level);
            let codes_differ = first.code != last.code;
            for group in items.chunk_by(|one, other| codes_differ && octant(one) == octant(other)) {
                self.push_subtree(group, nodes);
            }
            let (mut mass, mut moment, mut child) = (0.0, [0.0; 3], at + 1);
            while let Some(node) = nodes.get(child) {
                mass += node.mass;
                moment = std::array::from_fn(|axis| moment[axis] + node.mass * node.position[axis]);
                child = node.skip as usize;
            }
            nodes[at] = Node {
                position: moment.map(|component| component / mass),
                mass,
                size: 2.0 * self.half_side / (1_u64 << (LEVELS - 1 - level)) as f64,
                skip: 0,
                cell: 0,
            };
        }
        nodes[at].skip = nodes.len() as u32;
    }
}

/// Inserts two zero bits between adjacent bits of `number`.
fn spread_bits(number: u64) -> u64 {
    let number = (number | number << 32) & 0x1f_0000_0000_ffff;
    let number = (number | number << 16) & 0x1f_0000_ff00_00ff;
    let number = (number | number << 8) & 0x100f_00f0_0f00_f00f;
    let number = (number | number << 4) & 0x10c3_0c30_c30c_30c3;
    (number | number << 2) & 0x1249_2492_4924_9249
}

/// Returns the index of the cell that contains a Morton code.
pub(crate) fn cell(code: u64) -> usize {
    (code >> (3 * LEVELS - CELL_BITS)) as usize
}

/// Returns the lowest Morton code in `cell`.
pub(crate) fn first_code(cell: usize) -> u64 {
    (cell as u64) << (3 * LEVELS - CELL_BITS)
}

/// Adds the gravitational acceleration that `tree` causes at `position` to `acceleration`. Calls
/// `enter` for each cell that is too close to approximate.
pub(crate) fn add_acceleration(
    tree: &[Node],
    position: &Vector,
    acceleration: &mut Vector,
    mut enter: impl FnMut(usize, &mut Vector),
) {
    let mut at = 0;
    while let Some(node) = tree.get(at) {
        // After a station fails, shared memory may contain garbage until the team rolls back.
        // Advance by at least one node, so that the traversal terminates even if `skip` is corrupt.
        let next = (node.skip as usize).max(at + 1);
        let ([x, y, z], [from_x, from_y, from_z]) = (node.position, *position);
        let [x, y, z] = [x - from_x, y - from_y, z - from_z];
        let square = x * x + y * y + z * z + SOFTENING * SOFTENING;
        if node.size * node.size < OPENING_ANGLE * OPENING_ANGLE * square {
            let weight = node.mass / (square * square.sqrt());
            acceleration[0] += weight * x;
            acceleration[1] += weight * y;
            acceleration[2] += weight * z;
            at = next;
        } else if let Some(cell) = node.cell.checked_sub(1) {
            enter(cell as usize, acceleration);
            at = next;
        } else {
            at += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::barnes::plummer::sample_body;

    /// Builds the tree of bodies with unit mass at `positions`.
    fn tree_of(positions: &[Vector]) -> Vec<Node> {
        let cube = BoundingCube::enclosing(positions);
        let item = |position: &Vector| Item {
            code: cube.morton_code(position),
            node: Node::body(*position, 1.0),
        };
        let mut items: Vec<Item> = positions.iter().map(item).collect();
        items.sort_by_key(|item| item.code);
        cube.build_tree(&items)
    }

    #[test]
    fn tree_contains_each_body_once_in_under_2n_nodes() {
        let mut positions: Vec<Vector> = (0..500).map(|at| sample_body(3, at).0).collect();
        // Add coincident and nearly coincident bodies.
        positions.extend([[0.5; 3]; 4]);
        positions.extend([[1e-9, 0.0, 0.0], [2e-9, 0.0, 0.0]]);
        let tree = tree_of(&positions);
        assert!(tree.len() < 2 * positions.len());
        let leaves = tree.iter().filter(|node| node.size == 0.0);
        let mut bodies: Vec<Vector> = leaves.map(|node| node.position).collect();
        bodies.sort_by(|a, b| a.partial_cmp(b).unwrap());
        positions.sort_by(|a, b| a.partial_cmp(b).unwrap());
        assert_eq!(bodies, positions);
        assert!((tree[0].mass - positions.len() as f64).abs() < 1e-9);
        for (at, node) in tree.iter().enumerate().filter(|(_, node)| node.size > 0.0) {
            let within = &tree[at..node.skip as usize];
            let positions = within.iter().map(|it| it.position);
            let distance = |it: Vector| (0..3).map(move |i| (it[i] - node.position[i]).abs());
            assert!(positions.flat_map(distance).fold(0.0, f64::max) <= node.size);
        }
    }

    #[test]
    fn tree_force_approximates_direct_sum() {
        let positions: Vec<Vector> = (0..2000).map(|at| sample_body(5, at).0).collect();
        let tree = tree_of(&positions);
        let leaves = (1..).zip(tree.iter().filter(|node| node.size == 0.0));
        let bodies: Vec<Node> = leaves.map(|(skip, &node)| Node { skip, ..node }).collect();
        for position in positions.iter().step_by(100) {
            let accelerate = |tree: &[Node]| {
                let mut acceleration = [0.0; 3];
                add_acceleration(tree, position, &mut acceleration, |_, _| {
                    unreachable!("the test tree has no cells")
                });
                acceleration
            };
            let (approximate, exact) = (accelerate(&tree), accelerate(&bodies));
            let length = |[x, y, z]: Vector| (x * x + y * y + z * z).sqrt();
            let error = length(std::array::from_fn(|axis| approximate[axis] - exact[axis]));
            let tolerance = 0.1 * length(exact) + 20.0;
            assert!(error < tolerance, "{approximate:?}, {exact:?}");
        }
    }
}
