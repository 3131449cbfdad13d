//! Molecules, and how they attract and repel each other. Lengths are in Å, times in ps, masses in u.

use plurix::plain;

use crate::bank::SplitMix64;

/// Something of each atom of a molecule: of the oxygen, and of the two hydrogens.
pub type Atoms = [[f64; 3]; 3];

/// What each atom weighs.
const MASSES: [f64; 3] = [15.999, 1.008, 1.008];
/// Their charges.
const CHARGES: [f64; 3] = [-0.82, 0.41, 0.41];
/// The energy of two charges of 1 at a distance of 1, in u Å²/ps²; 1 kJ/mol has a hundred of these units.
const COULOMB: f64 = 138_935.0;
/// Where the attraction of two oxygens becomes repulsion, and how deep it is.
const LENNARD_JONES: (f64, f64) = (3.166, 65.0);
/// Springs between the atoms of a molecule: which, their length and their strength.
const BONDS: [(usize, usize, f64, f64); 3] = [
    (0, 1, 1.0, 443_100.0),
    (0, 2, 1.0, 443_100.0),
    (1, 2, 1.633, 100_000.0),
];
/// Room for a molecule: that of water at 25 °C.
const VOLUME: f64 = 30.0;
/// How far the time goes on in a step.
pub const TIME_STEP: f64 = 0.0005;

/// Units of force in 1 u Å/ps².
const FORCE_SCALE: f64 = (1 << 24) as f64;

/// A molecule, in two lines of its own.
#[plain]
#[derive(Debug, PartialEq)]
#[repr(C, align(64))]
pub struct Molecule {
    /// Where its atoms are,
    pub positions: Atoms,
    /// and how they move.
    pub velocities: Atoms,
    padding: [f64; 6],
}

/// The force on each atom of a molecule, as integers: a sum of them is exact. In two lines of their own.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
#[repr(C, align(64))]
pub struct Forces {
    atoms: [[i64; 3]; 3],
    padding: [i64; 7],
}

impl Forces {
    /// Adds other forces on the same molecule.
    pub fn add(&mut self, other: &Self) {
        let atoms = self.atoms.as_flattened_mut().iter_mut();
        let others = other.atoms.as_flattened();
        atoms.zip(others).for_each(|(sum, other)| *sum += other);
    }
}

/// The cube that repeats itself in all directions.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PeriodicBox {
    /// Molecules along a side, when they begin in rows.
    rows: u64,
    /// Its side.
    side: f64,
}

impl PeriodicBox {
    /// One for so many molecules.
    #[must_use]
    pub fn new(molecules: u64) -> Self {
        let rows = (1..)
            .find(|rows| rows * rows * rows >= molecules)
            .expect("there is a larger cube");
        // The cube root of the volume, by halving what it lies in: the same bits everywhere.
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
        // The images of a molecule are no nearer to it than its atoms reach.
        Self {
            rows,
            side: high.max(8.0),
        }
    }

    /// A molecule as it is at first.
    #[must_use]
    pub fn molecule(self, seed: u64, number: u64) -> Molecule {
        let mut random = SplitMix64::new(SplitMix64::new(seed).skip(number).next_u64());
        let mut uniform = || (random.next_u64() >> 11) as f64 / (1_u64 << 52) as f64 - 1.0;
        let (rows, spacing) = (self.rows, self.side / self.rows as f64);
        let row = [number / (rows * rows), number / rows % rows, number % rows];
        let center = row.map(|row| (row as f64 + 0.5) * spacing);
        // In the plane of two axes, which are other ones for its neighbours.
        let axis = (row[0] + row[1] + row[2]) as usize % 3;
        let atom = |along: f64, across: f64| {
            let mut position = center;
            position[axis] += along;
            position[(axis + 1) % 3] += across;
            position
        };
        Molecule {
            positions: [atom(0.0, 0.0), atom(0.577, 0.8165), atom(0.577, -0.8165)],
            // Some 300 K, once half of that has gone into the springs.
            velocities: MASSES.map(|mass| [(); 3].map(|()| uniform() * (1500.0 / mass).sqrt())),
            padding: [0.0; 6],
        }
    }

    /// From one place to the nearest image of another one.
    #[inline]
    fn minimum_image(self, from: &[f64; 3], to: &[f64; 3]) -> [f64; 3] {
        let wrap = |delta: f64| delta - self.side * (delta / self.side).round();
        [
            wrap(to[0] - from[0]),
            wrap(to[1] - from[1]),
            wrap(to[2] - from[2]),
        ]
    }

    /// Adds to both molecules how they act on each other; returns their energy, in u Å²/ps².
    pub fn interact(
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
                // What is left at the end of the reach is taken off everywhere, so that nothing jumps there.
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
                apply_pair_force(
                    magnitude / distance,
                    delta,
                    &mut on_one.atoms[first],
                    &mut on_other.atoms[second],
                );
            }
        }
        energy
    }
}

/// The force and the energy of two oxygens beside that of their charges (Lennard-Jones).
#[inline]
fn lennard_jones(distance: f64) -> [f64; 2] {
    let (size, depth) = LENNARD_JONES;
    let ratio = size * size / (distance * distance);
    let ratio = ratio * ratio * ratio;
    let force = 24.0 * depth * (2.0 * ratio * ratio - ratio) / distance;
    [force, 4.0 * depth * (ratio * ratio - ratio)]
}

/// Pushes two atoms apart along the `way` from the first to the second.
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
    /// Adds how its springs act on its atoms; returns their energy, in u Å²/ps².
    pub fn add_bond_forces(&self, forces: &mut Forces) -> f64 {
        let mut energy = 0.0;
        for (first, second, length, stiffness) in BONDS {
            let delta: [f64; 3] = std::array::from_fn(|axis| {
                self.positions[second][axis] - self.positions[first][axis]
            });
            let distance = (delta[0] * delta[0] + delta[1] * delta[1] + delta[2] * delta[2]).sqrt();
            let [mut on_first, mut on_second] = [first, second].map(|atom| forces.atoms[atom]);
            let magnitude = stiffness * (length - distance);
            apply_pair_force(magnitude / distance, delta, &mut on_first, &mut on_second);
            (forces.atoms[first], forces.atoms[second]) = (on_first, on_second);
            energy += stiffness / 2.0 * (length - distance) * (length - distance);
        }
        energy
    }

    /// Moves it by the forces on it for one [`TIME_STEP`]: velocities are those of the middle between two steps.
    pub fn advance(&mut self, forces: &Forces) {
        for (atom, mass) in MASSES.into_iter().enumerate() {
            for axis in 0..3 {
                let force = forces.atoms[atom][axis] as f64 / FORCE_SCALE;
                self.velocities[atom][axis] += TIME_STEP * force / mass;
                self.positions[atom][axis] += TIME_STEP * self.velocities[atom][axis];
            }
        }
    }

    /// Its kinetic energy, in u Å²/ps².
    #[must_use]
    pub fn kinetic_energy(&self) -> f64 {
        let atoms = MASSES.iter().zip(&self.velocities);
        atoms
            .map(|(mass, [x, y, z])| mass / 2.0 * (x * x + y * y + z * z))
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The forces of all on all, and the potential energy.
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
        let mut molecules: Vec<_> = (0..27)
            .map(|number| periodic_box.molecule(5, number))
            .collect();
        let mut energies = Vec::new();
        for _ in 0..400 {
            let (forces, potential) = forces(periodic_box, &molecules);
            let mut sum = Forces::default();
            forces.iter().for_each(|forces| sum.add(forces));
            let on_all = sum
                .atoms
                .iter()
                .fold([0; 3], |[a, b, c], [x, y, z]| [a + x, b + y, c + z]);
            assert_eq!(on_all, [0; 3]);
            let before: f64 = molecules.iter().map(Molecule::kinetic_energy).sum();
            let moved = molecules.iter_mut().zip(&forces);
            moved.for_each(|(molecule, forces)| molecule.advance(forces));
            let after: f64 = molecules.iter().map(Molecule::kinetic_energy).sum();
            energies.push((before + after) / 2.0 + potential);
        }
        let (first, last) = (energies[0], energies[399]);
        let kinetic: f64 = molecules.iter().map(Molecule::kinetic_energy).sum();
        assert!(
            (last - first).abs() < 0.02 * kinetic,
            "{first}, {last}, {kinetic}"
        );
    }
}
