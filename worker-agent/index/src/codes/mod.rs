//! RaBitQ codes: encodes rows, prepares queries, and estimates distances with error bounds.
//!
//! Let `c` be the index's centre and `r = x - c` a row's residual. Every metric's distance is
//!
//! ```text
//! base + term_weight * term - product_weight * <r, v>
//! ```
//!
//! where `term` depends only on the row, and the other values only on the query `q`:
//!
//! | metric | `term` | `v` | distance |
//! | --- | --- | --- | --- |
//! | L2 | `\|r\|²` | `q - c` | squared Euclidean distance |
//! | cosine | as for L2, on unit vectors | as for L2 | half of that, which is `1 - cos` |
//! | inner product | `<r, c / \|c\|>` | the part of `q` orthogonal to `c` | `-<x, q>` |
//!
//! Only `<r, v>` is estimated. The error is proportional to `|r| * |v|`, so an offset that all rows
//! share costs no accuracy.

mod estimator;
mod fastscan;
mod quantizer;
mod rotation;
mod vector;

pub(crate) use estimator::{Estimate, Estimator};
pub(crate) use fastscan::{BLOCK_ROWS, BlockFactors, SignColumn, pack_signs};
pub use quantizer::Quantizer;
pub(crate) use quantizer::{Calibration, RowFactors};
pub use vector::{MAX_DIMENSIONS, VectorError};
pub(crate) use vector::{dot, prepare_vector};
