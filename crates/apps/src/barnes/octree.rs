//! Trees of cubes within cubes, in one array each: a cube, then all that is in it.
//!
//! ```text
//!   cube A │ body │ cube B │ body │ body │ body │ …
//!      └────── skip ─────────────────────┘       whoever is far from A goes on behind it
//! ```
//!
//! A cube with one thing in it is left out, so a tree has fewer cubes than bodies. What is in which cube is told by the
//! *code* of a place: the bits of its coordinates in turn, the highest first (Morton, 1966).

use plurix::plain;

use super::Vector;

/// A cube is far if it is seen under a smaller angle than this.
const OPENING_ANGLE: f64 = 1.0;
/// Bodies attract each other as if they were this far apart at least.
const SOFTENING: f64 = 0.05;
/// Cubes within cubes: bits of a coordinate in a code.
const LEVELS: u32 = 21;
/// Bits of a code that say in which of the [`CELLS`] a place is.
const CELL_BITS: u32 = 9;
/// Cubes whose trees are built apart from each other.
pub const CELLS: usize = 1 << CELL_BITS;

/// A body, or a cube with the sum of what is in it.
#[plain]
#[derive(Debug, Default, PartialEq)]
pub struct Node {
    /// Its centre of mass.
    pub position: Vector,
    /// Its mass.
    pub mass: f64,
    /// The side of the cube; zero for a body.
    pub size: f64,
    /// The first node behind it and all that is in it.
    pub skip: u32,
    /// One more than the number of the cell whose tree it stands for; zero for none.
    pub cell: u32,
}

/// What a tree is made of.
#[derive(Debug, Clone, Copy)]
pub struct Item {
    /// Of its place.
    pub code: u64,
    /// As it stands in the tree.
    pub node: Node,
}

/// The cube around all bodies.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BoundingCube {
    /// Half of its side, a power of two. The middle is where all coordinates are zero.
    pub half_side: f64,
}

impl BoundingCube {
    /// The smallest one that holds these places.
    pub fn enclosing<'a>(positions: impl IntoIterator<Item = &'a Vector>) -> Self {
        let coordinates = positions.into_iter().flatten();
        let largest = coordinates.fold(0.0_f64, |largest, component| largest.max(component.abs()));
        let mut half_side = 1.0;
        while half_side <= largest {
            half_side *= 2.0;
        }
        Self { half_side }
    }

    /// The code of a place.
    #[must_use]
    pub fn morton_code(self, position: &Vector) -> u64 {
        let scale = (1_u64 << LEVELS) as f64 / (2.0 * self.half_side);
        let max = (1 << LEVELS) - 1;
        let bits = position
            .map(|component| spread_bits((((component + self.half_side) * scale) as u64).min(max)));
        bits[0] << 2 | bits[1] << 1 | bits[2]
    }

    /// The tree of some items, which are sorted by their codes.
    #[must_use]
    pub fn build_tree(self, items: &[Item]) -> Vec<Node> {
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
            // The highest level where they differ; those of one place are all in the smallest cube.
            let level = (first.code ^ last.code)
                .checked_ilog2()
                .map_or(0, |bit| bit / 3);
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

/// Puts two zeros behind each bit.
fn spread_bits(number: u64) -> u64 {
    let number = (number | number << 32) & 0x1f_0000_0000_ffff;
    let number = (number | number << 16) & 0x1f_0000_ff00_00ff;
    let number = (number | number << 8) & 0x100f_00f0_0f00_f00f;
    let number = (number | number << 4) & 0x10c3_0c30_c30c_30c3;
    (number | number << 2) & 0x1249_2492_4924_9249
}

/// The cell of a code.
#[must_use]
pub fn cell(code: u64) -> usize {
    (code >> (3 * LEVELS - CELL_BITS)) as usize
}

/// The lowest code of a cell.
#[must_use]
pub fn first_code(cell: usize) -> u64 {
    (cell as u64) << (3 * LEVELS - CELL_BITS)
}

/// Adds to `pull` how a tree attracts what is at `position`; `enter` does that for the cells that are too near.
pub fn add_acceleration(
    tree: &[Node],
    position: &Vector,
    acceleration: &mut Vector,
    mut enter: impl FnMut(usize, &mut Vector),
) {
    let mut at = 0;
    while let Some(node) = tree.get(at) {
        // Memory may be rubbish after a station was lost: the walk ends whatever it finds.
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

    fn items(positions: &[Vector], cube: BoundingCube) -> Vec<Item> {
        let item = |position: &Vector| Item {
            code: cube.morton_code(position),
            node: Node {
                position: *position,
                mass: 1.0,
                size: 0.0,
                skip: 0,
                cell: 0,
            },
        };
        let mut items: Vec<Item> = positions.iter().map(item).collect();
        items.sort_by_key(|item| item.code);
        items
    }

    #[test]
    fn tree_contains_each_body_once_in_under_2n_nodes() {
        let mut positions: Vec<Vector> = (0..500).map(|at| sample_body(3, at).0).collect();
        // Some are at one place, and some very near.
        positions.extend([[0.5; 3]; 4]);
        positions.extend([[1e-9, 0.0, 0.0], [2e-9, 0.0, 0.0]]);
        let cube = BoundingCube::enclosing(&positions);
        let tree = cube.build_tree(&items(&positions, cube));
        assert!(tree.len() < 2 * positions.len());
        let mut bodies: Vec<Vector> = tree
            .iter()
            .filter(|node| node.size == 0.0)
            .map(|node| node.position)
            .collect();
        let sort =
            |positions: &mut Vec<Vector>| positions.sort_by(|a, b| a.partial_cmp(b).unwrap());
        sort(&mut bodies);
        sort(&mut positions);
        assert_eq!(bodies, positions);
        assert!((tree[0].mass - positions.len() as f64).abs() < 1e-9);
        for (at, node) in tree.iter().enumerate().filter(|(_, node)| node.size > 0.0) {
            let within = &tree[at..node.skip as usize];
            let distances = within
                .iter()
                .flat_map(|it| (0..3).map(|axis| (it.position[axis] - node.position[axis]).abs()));
            assert!(distances.fold(0.0, f64::max) <= node.size);
        }
    }

    #[test]
    fn tree_force_approximates_direct_sum() {
        let positions: Vec<Vector> = (0..2000).map(|at| sample_body(5, at).0).collect();
        let cube = BoundingCube::enclosing(&positions);
        let tree = cube.build_tree(&items(&positions, cube));
        let bodies: Vec<Node> = tree
            .iter()
            .filter(|node| node.size == 0.0)
            .copied()
            .collect();
        let bodies: Vec<Node> = (1..)
            .zip(bodies)
            .map(|(skip, node)| Node { skip, ..node })
            .collect();
        for position in positions.iter().step_by(100) {
            let accelerate = |tree: &[Node]| {
                let mut acceleration = [0.0; 3];
                add_acceleration(tree, position, &mut acceleration, |_, _| {
                    unreachable!("there are no cells")
                });
                acceleration
            };
            let (approximate, exact) = (accelerate(&tree), accelerate(&bodies));
            let length = |vector: Vector| {
                vector
                    .iter()
                    .map(|component| component * component)
                    .sum::<f64>()
                    .sqrt()
            };
            let error = length(std::array::from_fn(|axis| approximate[axis] - exact[axis]));
            assert!(
                error < 0.1 * length(exact) + 20.0,
                "{approximate:?}, {exact:?}"
            );
        }
    }
}
