//! RaBitQ codes: encodes rows, prepares queries, and estimates distances with error bounds.
//!
//! An index has a *common direction* `c`, a unit vector. A row is `x = αc + r` and a query is
//! `q = βc + v`, where the *residuals* `r` and `v` are orthogonal to `c`. The distances are:
//!
//! | metric | distance |
//! | --- | --- |
//! | L2 | `(α - β)² + \|r\|² + \|v\|² - 2<r, v>`, the squared Euclidean distance |
//! | cosine | half of that, on unit vectors, which is `1 - cos` |
//! | inner product | `-αβ - <r, v>` |
//!
//! Only `<r, v>` is estimated, with an error that is proportional to `|r| * |v|`. An offset that all
//! rows share therefore costs no accuracy. Unlike subtracting the rows' mean, removing a direction
//! never lengthens a vector, so no other row can widen a row's error beyond that of plain RaBitQ.

mod estimator;
mod fastscan;
mod quantizer;
mod rotation;
mod vector;

pub(crate) use estimator::{Estimate, Estimator};
pub(crate) use fastscan::{BLOCK_ROWS, Block, StoredBlock, rows_of};
pub use quantizer::Quantizer;
pub(crate) use quantizer::{Calibration, EncodedVector, RowFactors, SavedQuantizer};
pub(crate) use vector::prepare_vector;
pub use vector::{MAX_DIMENSIONS, VectorError};
