//! Filters, checked and typed. A client's JSON becomes an [`Expr`] here, or a list of what is wrong with it; turning an `Expr`
//! into SQL can then no longer fail, and never sees a value that was not asked for by its operator.

mod check;
mod expr;
mod vacuous;

pub use check::check;
pub use expr::{Comparison, Expr, Path, Test, TimeField};
pub use vacuous::is_vacuous;
