//! The water model, its force field and the integrator. Lengths are in Å, times in ps and masses in
//! u.

use plurix::plain;

use crate::bank::SplitMix64;

/// One vector per atom of a molecule: the oxygen, then the two hydrogens.
pub(crate) type Atoms = [[f64; 3]; 3];

/// The mass of each atom.
const MASSES: [f64; 3] = [15.999, 1.008, 1.008];
/// The partial charge of each atom.
const CHARGES: [f64; 3] = [-0.82, 0.41, 0.41];
/// The Coulomb constant in u Å³/ps² per squared elementary charge. 1 kJ/mol equals 100 u Å²/ps².
const COULOMB: f64 = 138_935.0;
/// The Lennard-Jones parameters σ and ε for a pair of oxygen atoms.
const LENNARD_JONES: (f64, f64) = (3.166, 65.0);
/// The harmonic bonds within a molecule: both atom indices, the rest length and the stiffness.
const BONDS: [(usize, usize, f64, f64); 3] = [
    (0, 1, 1.0, 443_100.0),
    (0, 2, 1.0, 443_100.0),
    (1, 2, 1.633, 100_000.0),
];
/// Volume per molecule of water at 25 °C.
const VOLUME: f64 = 30.0;
/// Simulated time per step, in ps.
pub(crate) const TIME_STEP: f64 = 0.0005;

/// Fixed-point units of force per u Å/ps².
const FORCE_SCALE: f64 = (1 << 24) as f64;

/// The state of a molecule, padded to whole cache lines.
#[plain]
#[derive(Debug, PartialEq)]
#[repr(C, align(64))]
pub(crate) struct Molecule {
    /// The position of each atom.
    pub positions: Atoms,
    /// The velocity of each atom.
    pub velocities: Atoms,
    padding: [f64; 6],
}

/// The force on each atom of a molecule, in fixed point so that sums are exact. Padded to two cache
/// lines.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
#[repr(C, align(64))]
pub struct Forces {
    atoms: [[i64; 3]; 3],
    padding: [i64; 7],
}

impl Forces {
    /// Adds `other`, which must act on the same molecule.
    pub(crate) fn add(&mut self, other: &Self) {
        let atoms = self.atoms.as_flattened_mut().iter_mut();
        let others = other.atoms.as_flattened();
        atoms.zip(others).for_each(|(sum, other)| *sum += other);
    }
}

/// A cubic simulation box with periodic boundary conditions.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct PeriodicBox {
    /// Number of molecules per side of the initial lattice.
    rows: u64,
    /// The side length of the box.
    side: f64,
}

impl PeriodicBox {
    /// Creates a box that holds `molecules` molecules at the density of water.
    pub(crate) fn new(molecules: u64) -> Self {
        let rows = (1..).find(|rows| rows * rows * rows >= molecules);
        let rows = rows.expect("the search range is unbounded");
        // Compute the cube root by bisection, which gives the same bits on every platform.
        let volume = VOLUME * molecules as f64;
        let (mut low, mut high) = (0.0, volume.max(1.0));
        for _ in 0..100 {
            let middle = (low + high) / 2.0;
            if middle * middle * middle < volume {
                low = middle;
            } else {
                high = middle;
            }
        }
        // Use a side length of at least 8 Å, so that no molecule overlaps its own periodic images.
        Self {
            rows,
            side: high.max(8.0),
        }
    }

    /// Returns the initial state of molecule `number`.
    pub(crate) fn molecule(self, seed: u64, number: u64) -> Molecule {
        let mut random = SplitMix64::new(SplitMix64::new(seed).skip(number).next_u64());
        let mut uniform = || random.next_signed();
        let (rows, spacing) = (self.rows, self.side / self.rows as f64);
        let row = [number / (rows * rows), number / rows % rows, number % rows];
        let center = row.map(|row| (row as f64 + 0.5) * spacing);
        // Neighboring molecules lie in different coordinate planes.
        let axis = (row[0] + row[1] + row[2]) as usize % 3;
        let atom = |along: f64, across: f64| {
            let mut position = center;
            position[axis] += along;
            position[(axis + 1) % 3] += across;
            position
        };
        Molecule {
            positions: [atom(0.0, 0.0), atom(0.577, 0.8165), atom(0.577, -0.8165)],
            // These random velocities give a temperature of about 300 K once half of the kinetic
            // energy has become potential energy in the bonds.
            velocities: MASSES.map(|mass| [(); 3].map(|()| uniform() * (1500.0 / mass).sqrt())),
            padding: [0.0; 6],
        }
    }

    /// Returns the displacement from `from` to the nearest periodic image of `to`.
    #[inline]
    fn minimum_image(self, from: &[f64; 3], to: &[f64; 3]) -> [f64; 3] {
        let wrap = |delta: f64| delta - self.side * (delta / self.side).round();
        let x = to[0] - from[0];
        let y = to[1] - from[1];
        let z = to[2] - from[2];
        [wrap(x), wrap(y), wrap(z)]
    }

    /// Adds the forces between two molecules to both. Returns their potential energy in u Å²/ps².
    pub(crate) fn interact(
        self,
        [one, other]: [&Molecule; 2],
        [on_one, on_other]: [&mut Forces; 2],
    ) -> f64 {
        let cutoff = self.side / 2.0;
        let mut energy = 0.0;
        for (first, from) in one.positions.iter().enumerate() {
            for (second, to) in other.positions.iter().enumerate() {
                let delta = self.minimum_image(from, to);
                let square = delta[0] * delta[0] + delta[1] * delta[1] + delta[2] * delta[2];
                if square >= cutoff * cutoff {
                    continue;
                }
                let distance = square.sqrt();
                // Shift the force and the energy so that both are continuous at the cutoff.
                let charge = COULOMB * CHARGES[first] * CHARGES[second];
                let mut magnitude = charge * (1.0 / square - 1.0 / (cutoff * cutoff));
                energy += charge
                    * (1.0 / distance - 1.0 / cutoff + (distance - cutoff) / (cutoff * cutoff));
                if first == 0 && second == 0 {
                    let ([force, depth], [cutoff_force, cutoff_energy]) =
                        (lennard_jones(distance), lennard_jones(cutoff));
                    magnitude += force - cutoff_force;
                    energy += depth - cutoff_energy + (distance - cutoff) * cutoff_force;
                }
                let (on_first, on_second) = (&mut on_one.atoms[first], &mut on_other.atoms[second]);
                apply_pair_force(magnitude / distance, delta, on_first, on_second);
            }
        }
        energy
    }
}

/// Returns the Lennard-Jones force and energy between two oxygen atoms.
#[inline]
fn lennard_jones(distance: f64) -> [f64; 2] {
    let (size, depth) = LENNARD_JONES;
    let ratio = size * size / (distance * distance);
    let ratio = ratio * ratio * ratio;
    let force = 24.0 * depth * (2.0 * ratio * ratio - ratio) / distance;
    [force, 4.0 * depth * (ratio * ratio - ratio)]
}

/// Applies equal and opposite forces of `magnitude` × `delta` to two atoms. `delta` points from the
/// first atom to the second, and a positive magnitude repels.
#[inline]
fn apply_pair_force(
    magnitude: f64,
    delta: [f64; 3],
    on_first: &mut [i64; 3],
    on_second: &mut [i64; 3],
) {
    for axis in 0..3 {
        let force = (magnitude * delta[axis] * FORCE_SCALE).round() as i64;
        on_first[axis] -= force;
        on_second[axis] += force;
    }
}

impl Molecule {
    /// Adds the molecule's bond forces to `forces`. Returns the bond energy in u Å²/ps².
    pub(crate) fn add_bond_forces(&self, forces: &mut Forces) -> f64 {
        let mut energy = 0.0;
        for (first, second, length, stiffness) in BONDS {
            let (from, to) = (self.positions[first], self.positions[second]);
            let delta = [0, 1, 2].map(|axis| to[axis] - from[axis]);
            let distance = (delta[0] * delta[0] + delta[1] * delta[1] + delta[2] * delta[2]).sqrt();
            let [mut on_first, mut on_second] = [first, second].map(|atom| forces.atoms[atom]);
            let magnitude = stiffness * (length - distance);
            apply_pair_force(magnitude / distance, delta, &mut on_first, &mut on_second);
            (forces.atoms[first], forces.atoms[second]) = (on_first, on_second);
            energy += stiffness / 2.0 * (length - distance) * (length - distance);
        }
        energy
    }

    /// Advances the molecule by one [`TIME_STEP`] with leapfrog integration, so velocities are at
    /// half steps.
    pub(crate) fn advance(&mut self, forces: &Forces) {
        for (atom, mass) in MASSES.into_iter().enumerate() {
            for axis in 0..3 {
                let force = forces.atoms[atom][axis] as f64 / FORCE_SCALE;
                self.velocities[atom][axis] += TIME_STEP * force / mass;
                self.positions[atom][axis] += TIME_STEP * self.velocities[atom][axis];
            }
        }
    }

    /// Returns the kinetic energy in u Å²/ps².
    pub(crate) fn kinetic_energy(&self) -> f64 {
        let atoms = MASSES.iter().zip(&self.velocities);
        atoms
            .map(|(mass, [x, y, z])| mass / 2.0 * (x * x + y * y + z * z))
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Computes all forces and the total potential energy.
    fn forces(periodic_box: PeriodicBox, molecules: &[Molecule]) -> (Vec<Forces>, f64) {
        let mut forces = vec![Forces::default(); molecules.len()];
        let mut energy = 0.0;
        for first in 0..molecules.len() {
            energy += molecules[first].add_bond_forces(&mut forces[first]);
            let (done, rest) = forces.split_at_mut(first + 1);
            for (second, on_second) in (first + 1..).zip(rest) {
                let pair = [&molecules[first], &molecules[second]];
                energy += periodic_box.interact(pair, [&mut done[first], on_second]);
            }
        }
        (forces, energy)
    }

    #[test]
    fn energy_is_conserved_and_net_force_is_zero() {
        let periodic_box = PeriodicBox::new(27);
        let mut molecules: Vec<_> = (0..27).map(|at| periodic_box.molecule(5, at)).collect();
        let mut energies = Vec::new();
        for _ in 0..400 {
            let (forces, potential) = forces(periodic_box, &molecules);
            let mut sum = Forces::default();
            forces.iter().for_each(|forces| sum.add(forces));
            let on_all = [0, 1, 2].map(|axis| sum.atoms.iter().map(|it| it[axis]).sum::<i64>());
            assert_eq!(on_all, [0; 3]);
            let before: f64 = molecules.iter().map(Molecule::kinetic_energy).sum();
            let moved = molecules.iter_mut().zip(&forces);
            moved.for_each(|(molecule, forces)| molecule.advance(forces));
            let after: f64 = molecules.iter().map(Molecule::kinetic_energy).sum();
            energies.push((before + after) / 2.0 + potential);
        }
        let drift = (energies[399] - energies[0]).abs();
        let kinetic: f64 = molecules.iter().map(Molecule::kinetic_energy).sum();
        assert!(drift < 0.02 * kinetic, "{drift}, {kinetic}");
    }
}
