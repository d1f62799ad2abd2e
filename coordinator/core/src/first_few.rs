//! Many names in one sentence.

/// Names that one warning or finding gives.
const NAMED_MAX: usize = 5;

/// The first of some names, and how many more there are.
pub(crate) fn first_few(names: impl ExactSizeIterator<Item = String>) -> String {
    let more = names.len().saturating_sub(NAMED_MAX);
    let named = names.take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    if more > 0 { format!("{named} and {more} more") } else { named }
}
