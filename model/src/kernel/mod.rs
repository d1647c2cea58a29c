//! Numeric kernels with a fixed summation order for every shape: multiplication by packed weights ([`matrix`]), attention over
//! blocks ([`attention`]), the MLP's gate ([`mod@gate`]), and shared elementary functions ([`math`]).
//!
//! Invariant: an output depends only on its own inputs. It must not depend on the batch size, on how rows or columns are divided
//! among threads, or on the CPU's vector instructions. Every sum is therefore either *sequential* (one accumulator per output,
//! inputs in index order, fused multiply-add) or *16-lane* (input `i` goes to lane `i % 16`, and the lanes are added in a fixed
//! tree). `f32::mul_add` is correctly rounded with or without hardware support, so this also holds across machines.

pub(crate) mod attention;
pub(crate) mod gate;
pub(crate) mod isa;
pub(crate) mod math;
pub(crate) mod matrix;

pub(crate) use attention::{HeadBlocks, Query, attend};
pub(crate) use gate::gate;
pub(crate) use matrix::PackedMatrix;
