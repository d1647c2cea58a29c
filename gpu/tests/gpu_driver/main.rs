//! The tests of this crate, on the test driver or, through `tests/gpu/run`, on a real GPU.

#[cfg(test)]
mod gpu_suite;
