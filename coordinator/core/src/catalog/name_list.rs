//! Abbreviates long lists of names for messages.

/// The maximum number of names in one warning or finding.
const MAX_LISTED_NAMES: usize = 5;

/// Joins the first few names with commas, and appends "and N more" if there are others.
pub(crate) fn format_name_list(names: impl ExactSizeIterator<Item = String>) -> String {
    let omitted = names.len().saturating_sub(MAX_LISTED_NAMES);
    let listed = names.take(MAX_LISTED_NAMES).collect::<Vec<_>>().join(", ");
    if omitted > 0 { format!("{listed} and {omitted} more") } else { listed }
}
