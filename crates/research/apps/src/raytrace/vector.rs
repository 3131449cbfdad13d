//! Three-component vectors for points, directions and colors.
//!
//! All arithmetic uses a fixed order and no fused operations, so results are identical on every
//! machine.

use std::ops::{Add, AddAssign, Mul, Neg, Sub};

use plurix::plain;

/// A point, a direction or an RGB color.
#[plain]
#[derive(Debug, PartialEq, Default)]
pub struct Vec3 {
    /// First coordinate, or red.
    pub x: f64,
    /// Second coordinate, or green.
    pub y: f64,
    /// Third coordinate, or blue.
    pub z: f64,
}

/// Shorthand for a vector literal.
pub(super) const fn vec3(x: f64, y: f64, z: f64) -> Vec3 {
    Vec3 { x, y, z }
}

impl Vec3 {
    /// Creates a vector with all coordinates set to `value`.
    pub(super) const fn splat(value: f64) -> Self {
        vec3(value, value, value)
    }

    pub(super) fn dot(self, other: Self) -> f64 {
        self.x * other.x + self.y * other.y + self.z * other.z
    }

    pub(super) fn cross(self, other: Self) -> Self {
        vec3(
            self.y * other.z - self.z * other.y,
            self.z * other.x - self.x * other.z,
            self.x * other.y - self.y * other.x,
        )
    }

    pub(super) fn length(self) -> f64 {
        self.dot(self).sqrt()
    }

    /// Returns the unit vector in the same direction, or `None` if the length is nearly zero or not
    /// finite.
    pub(super) fn normalize(self) -> Option<Self> {
        let length = self.length();
        (length > 1e-150 && length.is_finite()).then(|| self * (1.0 / length))
    }

    /// The element-wise minimum.
    pub(super) fn min(self, other: Self) -> Self {
        self.zip_with(other, f64::min)
    }

    /// The element-wise maximum.
    pub(super) fn max(self, other: Self) -> Self {
        self.zip_with(other, f64::max)
    }

    fn zip_with(self, other: Self, f: impl Fn(f64, f64) -> f64) -> Self {
        vec3(f(self.x, other.x), f(self.y, other.y), f(self.z, other.z))
    }

    /// The element-wise product, used to modulate one color by another.
    pub(super) fn mul_elementwise(self, other: Self) -> Self {
        vec3(self.x * other.x, self.y * other.y, self.z * other.z)
    }

    pub(super) const fn to_array(self) -> [f64; 3] {
        [self.x, self.y, self.z]
    }

    /// The largest absolute value of a coordinate.
    pub(super) fn max_abs(self) -> f64 {
        self.x.abs().max(self.y.abs()).max(self.z.abs())
    }

    /// Returns whether every coordinate satisfies `predicate`.
    pub(super) fn all(self, predicate: impl Fn(f64) -> bool) -> bool {
        self.to_array().into_iter().all(predicate)
    }
}

impl Add for Vec3 {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        vec3(self.x + other.x, self.y + other.y, self.z + other.z)
    }
}

impl AddAssign for Vec3 {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Sub for Vec3 {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        vec3(self.x - other.x, self.y - other.y, self.z - other.z)
    }
}

impl Mul<f64> for Vec3 {
    type Output = Self;
    fn mul(self, factor: f64) -> Self {
        vec3(self.x * factor, self.y * factor, self.z * factor)
    }
}

impl Neg for Vec3 {
    type Output = Self;
    fn neg(self) -> Self {
        vec3(-self.x, -self.y, -self.z)
    }
}
