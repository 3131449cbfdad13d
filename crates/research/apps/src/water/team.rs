//! The parallel water program. Each time step has one phase that computes the forces and one that
//! moves the molecules.

use plurix::team::{Phase, Program, Region, Setup, Worker};
use plurix::{Result, plain};

use super::kernel::{Forces, Molecule, PeriodicBox};
use super::{ENERGY_SCALE, Outcome, Water};
use crate::team::checksum;

/// Number of molecules that share a lock. Their forces fill exactly one page.
const MOLECULES_PER_LOCK: usize = 32;

/// The shared regions of the water program.
#[plain]
pub struct Arrays {
    molecules: Region<Molecule>,
    forces: Region<Forces>,
}

impl Program for Water {
    type Data = Arrays;
    type Output = Outcome;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Arrays> {
        Ok(Arrays {
            molecules: setup.region(self.molecules())?,
            forces: setup.region(self.molecules())?,
        })
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        &Arrays { molecules, forces }: &Arrays,
        phase: u64,
    ) -> Result<Phase<Outcome>> {
        let own = worker.chunk(self.molecules());
        if phase == 0 {
            let periodic_box = PeriodicBox::new(self.molecules);
            let molecule = |number| periodic_box.molecule(self.seed, number as u64);
            let all: Vec<_> = own.clone().map(molecule).collect();
            worker.write_from(molecules, own.start, &all)?;
        } else if phase > 2 * self.steps {
            let molecules = worker.read(molecules, own.clone())?;
            let outcomes = own.zip(&molecules[..]).map(molecule_outcome);
            let outcome = outcomes.fold(Outcome::default(), Outcome::merge);
            drop(molecules);
            return Ok(Phase::Done(worker.reduce(outcome, Outcome::merge)?));
        } else if phase % 2 == 1 {
            let local = self.compute_forces(worker, molecules)?;
            accumulate_forces(worker, forces, &local)?;
        } else {
            let mut molecules = worker.write(molecules, own.clone())?;
            let mut forces = worker.write(forces, own)?;
            for (molecule, forces) in molecules.iter_mut().zip(forces.iter_mut()) {
                molecule.advance(&std::mem::take(forces));
            }
        }
        Ok(Phase::Continue)
    }
}

impl Water {
    /// Computes the forces between each of this worker's molecules and the half of all molecules
    /// that cyclically follow it, so that each pair is computed once.
    fn compute_forces(
        &self,
        worker: &Worker<'_>,
        molecules: Region<Molecule>,
    ) -> Result<Vec<Forces>> {
        let (count, periodic_box) = (self.molecules(), PeriodicBox::new(self.molecules));
        let molecules = worker.read(molecules, 0..count)?;
        let mut forces = vec![Forces::default(); count];
        for first in worker.chunk(count) {
            let mut on_first = std::mem::take(&mut forces[first]);
            molecules[first].add_bond_forces(&mut on_first);
            // If `count` is even, two molecules that are exactly `count / 2` apart follow each
            // other. Compute such a pair only from the molecule with the lower index.
            let is_longer = count.is_multiple_of(2) && first < count / 2;
            let following = (count - 1) / 2 + usize::from(is_longer);
            for second in (first + 1..=first + following).map(|second| second % count) {
                let pair = [&molecules[first], &molecules[second]];
                periodic_box.interact(pair, [&mut on_first, &mut forces[second]]);
            }
            forces[first] = on_first;
        }
        Ok(forces)
    }
}

/// Adds this worker's `local` forces to the shared totals. Each worker starts at its own molecules
/// to reduce lock contention.
fn accumulate_forces(
    worker: &mut Worker<'_>,
    forces: Region<Forces>,
    local: &[Forces],
) -> Result<()> {
    let groups = local.len().div_ceil(MOLECULES_PER_LOCK);
    let first = worker.chunk(groups).start;
    for group in (first..groups).chain(0..first) {
        let range = group * MOLECULES_PER_LOCK..((group + 1) * MOLECULES_PER_LOCK).min(local.len());
        let local = &local[range.clone()];
        if local.iter().all(|forces| *forces == Forces::default()) {
            continue;
        }
        worker.atomically(group as u32, |worker| {
            let mut sums = worker.write(forces, range.clone())?;
            let both = sums.iter_mut().zip(local);
            both.for_each(|(sum, local)| sum.add(local));
            Ok(())
        })?;
    }
    Ok(())
}

/// Returns the contribution of one molecule to the result.
fn molecule_outcome((number, molecule): (usize, &Molecule)) -> Outcome {
    let positions = molecule.positions.as_flattened();
    Outcome {
        checksum: checksum::of_range(number * positions.len(), positions),
        // Convert from u Å²/ps² to kJ/mol.
        energy: (molecule.kinetic_energy() / 100.0 * ENERGY_SCALE).round() as u64,
    }
}
