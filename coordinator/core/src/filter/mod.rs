//! Validated, typed filters. [`check()`] converts a client's JSON filter to an [`Expr`] or to a
//! list of errors. Every operand of an `Expr` has the type that its operator requires, so
//! generating SQL from it cannot fail.

mod check;
mod expr;
mod vacuous;

pub use atoll_proto::types::instant::parse_instant;
pub use atoll_proto::types::metadata_path::{MetadataPath, PathSegment, parse_member_path};
pub use check::check;
pub use expr::{Bound, Comparison, Expr, Predicate, TimeField};
pub use vacuous::is_vacuous;
