//! Integration tests of the applications.

mod applications;
mod teams;
