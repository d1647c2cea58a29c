//! The codec lab: measures each codec's attention error, compression ratio and speed. The keys and values are synthetic, read
//! from files, or computed by a real model from a text. With a model, it also measures how much worse the rest of the text is
//! predicted.
//!
//! # Map
//! | Module | Contents |
//! |---|---|
//! | [`profile`] | synthetic keys, values and queries with published statistics |
//! | [`dump`] | keys, values and queries from files |
//! | [`text`], [`reading`] | a text, and its keys, values and queries as a real model computes them |
//! | [`attention`] | single-head attention, and the distance between two outputs |
//! | [`blocks`] | conversion between a sample and cache blocks |
//! | [`quality`] | each codec's error and ratio on a sample |
//! | [`likelihood`] | the loss in prediction quality on a text |
//! | [`speed`] | each codec's throughput, compared with memcpy |
//! | [`contracts`] | whether the check at encode time predicts the error on held-out queries |
//! | [`report`], [`picture`] | the results as tables, JSON and a chart |
//! | [`run`](mod@run) | the `lab codecs` command |

pub mod attention;
pub mod blocks;
pub mod contracts;
pub mod dump;
mod error;
pub mod likelihood;
pub mod picture;
pub mod profile;
pub mod quality;
pub mod reading;
pub mod report;
mod rng;
pub mod run;
pub mod speed;
pub mod text;

pub use error::CodecsError;
pub use run::{CodecsArgs, run};
