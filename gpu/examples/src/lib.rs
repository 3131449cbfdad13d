//! The programs of `gpu-heat` and `gpu-render`. They are in a library so that the benchmark and the
//! fault injection tests run the same code.

pub mod heat;
pub mod image;
pub mod render;
pub mod wrapper;
