//! The parallel Barnes-Hut program. Each time step has one phase that builds the tree and one that
//! moves the bodies.

use plurix::team::{Phase, Program, Region, Setup, Worker};
use plurix::{Result, plain};

use super::octree::{BoundingCube, CELLS, Item, Node, add_acceleration, cell, first_code};
use super::plummer::sample_body;
use super::{Barnes, ENERGY_SCALE, Outcome, Vector};
use crate::team::checksum;

/// Simulated time per step.
const TIME_STEP: f64 = 0.025;

/// The shared regions of the Barnes-Hut program.
#[plain]
pub struct Arrays {
    positions: Region<Vector>,
    velocities: Region<Vector>,
    /// The subtrees of all cells. Each cell has space for two nodes per body.
    nodes: Region<Node>,
    cells: Region<Cell>,
}

/// The descriptor of one cell's subtree, padded to a full cache line.
#[plain]
#[derive(Debug)]
#[repr(C, align(64))]
pub struct Cell {
    /// The subtree's root, which has zero mass if the cell is empty.
    root: Node,
    /// Index of the subtree's first node in [`Arrays::nodes`].
    first: u32,
    count: u32,
    /// Half the side length of the bounding cube of all cells.
    half_side: f64,
}

impl Program for Barnes {
    type Data = Arrays;
    type Output = Outcome;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Arrays> {
        let bodies = self.bodies();
        Ok(Arrays {
            positions: setup.region(bodies)?,
            velocities: setup.region(bodies)?,
            nodes: setup.region(2 * bodies)?,
            cells: setup.region(CELLS)?,
        })
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        arrays: &Arrays,
        phase: u64,
    ) -> Result<Phase<Outcome>> {
        if phase == 0 {
            self.initialize(worker, arrays)?;
        } else if phase > 2 * self.steps {
            let outcome = self.local_outcome(worker, arrays)?;
            return Ok(Phase::Done(worker.reduce(outcome, Outcome::merge)?));
        } else if phase % 2 == 1 {
            self.build_subtrees(worker, arrays)?;
        } else {
            self.advance(worker, arrays)?;
        }
        Ok(Phase::Continue)
    }
}

impl Barnes {
    /// Returns the mass of each body.
    fn mass(&self) -> f64 {
        1.0 / self.bodies() as f64
    }

    /// Initializes this worker's bodies. Bodies are sorted by Morton code, so that consecutive
    /// bodies need the same parts of the tree.
    fn initialize(&self, worker: &Worker<'_>, arrays: &Arrays) -> Result<()> {
        let stars = (0..self.bodies).map(|number| sample_body(self.seed, number));
        let mut stars: Vec<(Vector, Vector)> = stars.collect();
        let cube = BoundingCube::enclosing(stars.iter().map(|(position, _)| position));
        stars.sort_by_key(|(position, _)| cube.morton_code(position));
        let own = worker.chunk(self.bodies());
        let (positions, velocities): (Vec<_>, Vec<_>) = stars[own.clone()].iter().copied().unzip();
        worker.write_from(arrays.positions, own.start, &positions)?;
        worker.write_from(arrays.velocities, own.start, &velocities)
    }

    /// Builds the subtrees of this worker's cells. Cells are assigned so that each worker gets
    /// about the same number of bodies.
    fn build_subtrees(&self, worker: &Worker<'_>, arrays: &Arrays) -> Result<()> {
        worker.prefetch(arrays.positions, 0..self.bodies())?;
        let positions = worker.read(arrays.positions, 0..self.bodies())?;
        let cube = BoundingCube::enclosing(&positions[..]);
        let codes: Vec<u64> = positions.iter().map(|at| cube.morton_code(at)).collect();
        let mut counts = [0; CELLS];
        codes.iter().for_each(|code| counts[cell(*code)] += 1);
        let mut end = 0;
        let offsets = counts.map(|count| {
            end += count;
            end - count
        });
        let owner = |cell: usize| offsets[cell] * worker.count() / (self.bodies() + 1);
        let mut items: Vec<Vec<Item>> = vec![Vec::new(); CELLS];
        let bodies = codes.iter().zip(&positions[..]);
        for (&code, &position) in bodies.filter(|(code, _)| owner(cell(**code)) == worker.index()) {
            let node = Node::body(position, self.mass());
            items[cell(code)].push(Item { code, node });
        }
        for (cell, mut items) in items.into_iter().enumerate() {
            if owner(cell) != worker.index() {
                continue;
            }
            // The sort is stable, so bodies with equal codes keep their order.
            items.sort_by_key(|item| item.code);
            let (nodes, first) = (cube.build_tree(&items), 2 * offsets[cell]);
            let descriptor = Cell {
                root: nodes.first().copied().unwrap_or_default(),
                first: first as u32,
                count: nodes.len() as u32,
                half_side: cube.half_side,
            };
            worker.write_from(arrays.cells, cell, &[descriptor])?;
            if !nodes.is_empty() {
                worker.write_from(arrays.nodes, first, &nodes)?;
            }
        }
        Ok(())
    }

    /// Computes the acceleration of this worker's bodies and advances them by one time step.
    fn advance(&self, worker: &Worker<'_>, arrays: &Arrays) -> Result<()> {
        let own = worker.chunk(self.bodies());
        worker.prefetch(arrays.nodes, 0..arrays.nodes.len())?;
        let cells = worker.read(arrays.cells, 0..CELLS)?;
        let nodes = worker.read(arrays.nodes, 0..arrays.nodes.len())?;
        // The tree above the cells is small, so every worker builds its own copy.
        let cube = BoundingCube {
            half_side: cells[0].half_side,
        };
        let roots = cells.iter().enumerate().filter(|(_, cell)| cell.count > 0);
        let roots = roots.map(|(number, cell)| Item {
            code: first_code(number),
            node: Node {
                cell: number as u32 + 1,
                ..cell.root
            },
        });
        let top = cube.build_tree(&roots.collect::<Vec<_>>());
        let mut positions = worker.write(arrays.positions, own.clone())?;
        let mut velocities = worker.write(arrays.velocities, own)?;
        for (position, velocity) in positions.iter_mut().zip(velocities.iter_mut()) {
            let (mut acceleration, from) = ([0.0; 3], *position);
            add_acceleration(&top, &from, &mut acceleration, |cell, acceleration| {
                let Cell { first, count, .. } = cells[cell];
                let tree = &nodes[first as usize..][..count as usize];
                add_acceleration(tree, &from, acceleration, |_, _| {
                    unreachable!("cells are not nested")
                });
            });
            *velocity = std::array::from_fn(|axis| velocity[axis] + TIME_STEP * acceleration[axis]);
            *position = std::array::from_fn(|axis| position[axis] + TIME_STEP * velocity[axis]);
        }
        Ok(())
    }

    fn local_outcome(&self, worker: &Worker<'_>, arrays: &Arrays) -> Result<Outcome> {
        let own = worker.chunk(self.bodies());
        let positions = worker.read(arrays.positions, own.clone())?;
        let velocities = worker.read(arrays.velocities, own.clone())?;
        let energy = |[x, y, z]: &Vector| self.mass() / 2.0 * (x * x + y * y + z * z);
        let fixed_point = |velocity| (energy(velocity) * ENERGY_SCALE).round() as u64;
        Ok(Outcome {
            checksum: checksum::of_range(3 * own.start, positions.as_flattened()),
            energy: velocities.iter().map(fixed_point).sum(),
        })
    }
}
