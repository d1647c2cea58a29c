//! Tests of the crate through its public API only.

mod exactness;
mod generation;
mod loading;
mod tokenizers;
mod transformers;
