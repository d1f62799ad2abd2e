//! The sorted IDs of a segment's rows.

use std::ops::Range;

/// The namespaces that a search covers.
#[derive(Debug, Clone, Copy)]
pub enum Scope<'a> {
    /// All namespaces.
    All,
    /// The namespaces that start with this text.
    Prefix(&'a str),
    /// These namespaces, in any order. Duplicates and unknown names are ignored.
    Namespaces(&'a [&'a str]),
}

/// A row's namespace and key. IDs are ordered bytewise, like PostgreSQL's "C" collation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RowId<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) key: &'a str,
}

/// IDs in ascending order. Each namespace is stored once.
#[derive(Debug, Default)]
pub(super) struct SortedIds {
    namespaces: Strings,
    /// For each namespace, the number of its first row.
    first_rows: Vec<usize>,
    keys: Strings,
}

impl SortedIds {
    /// Appends an ID that is not less than any earlier one.
    pub(super) fn push(&mut self, id: RowId<'_>) {
        if self.first_rows.is_empty() || self.namespaces.get(self.first_rows.len() - 1) != id.namespace {
            self.namespaces.push(id.namespace);
            self.first_rows.push(self.keys.len());
        }
        self.keys.push(id.key);
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn get(&self, row: usize) -> RowId<'_> {
        let namespace = self.first_rows.partition_point(|first| *first <= row) - 1;
        RowId { namespace: self.namespaces.get(namespace), key: self.keys.get(row) }
    }

    /// Iterates over the IDs in row order.
    pub(super) fn iter(&self) -> impl Iterator<Item = RowId<'_>> {
        (0..self.namespaces.len()).flat_map(move |number| {
            let namespace = self.namespaces.get(number);
            self.rows_of(number..number + 1).map(move |row| RowId { namespace, key: self.keys.get(row) })
        })
    }

    /// Returns the number of the row with this ID.
    pub(super) fn find(&self, id: RowId<'_>) -> Option<usize> {
        let rows = self.namespace_rows(id.namespace);
        let row = self.keys.partition_point(rows.clone(), |key| key < id.key);
        (row < rows.end && self.keys.get(row) == id.key).then_some(row)
    }

    /// Returns the rows in a scope, as ascending, disjoint and non-empty ranges.
    pub(super) fn ranges(&self, scope: Scope<'_>) -> Vec<Range<usize>> {
        let mut ranges = match scope {
            Scope::All => vec![self.prefix_rows("")],
            Scope::Prefix(prefix) => vec![self.prefix_rows(prefix)],
            Scope::Namespaces(names) => names.iter().map(|name| self.namespace_rows(name)).collect(),
        };
        ranges.retain(|rows| !rows.is_empty());
        ranges.sort_unstable_by_key(|rows| rows.start);
        ranges.dedup();
        ranges
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.first_rows.shrink_to_fit();
        for strings in [&mut self.namespaces, &mut self.keys] {
            strings.text.shrink_to_fit();
            strings.ends.shrink_to_fit();
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let strings = [&self.namespaces, &self.keys].map(|strings| strings.text.len() + size_of_val(&*strings.ends));
        strings.iter().sum::<usize>() + size_of_val(&*self.first_rows)
    }

    fn namespace_rows(&self, namespace: &str) -> Range<usize> {
        let first = self.namespaces.partition_point(0..self.namespaces.len(), |name| name < namespace);
        let exists = first < self.namespaces.len() && self.namespaces.get(first) == namespace;
        self.rows_of(first..first + usize::from(exists))
    }

    fn prefix_rows(&self, prefix: &str) -> Range<usize> {
        let first = self.namespaces.partition_point(0..self.namespaces.len(), |name| name < prefix);
        self.rows_of(
            first..self.namespaces.partition_point(first..self.namespaces.len(), |name| name.starts_with(prefix)),
        )
    }

    /// Returns the rows of a range of namespace numbers.
    fn rows_of(&self, namespaces: Range<usize>) -> Range<usize> {
        let first_row = |namespace: usize| self.first_rows.get(namespace).copied().unwrap_or(self.keys.len());
        first_row(namespaces.start)..first_row(namespaces.end)
    }
}

/// A list of strings in one allocation.
#[derive(Debug, Default)]
pub(super) struct Strings {
    text: String,
    ends: Vec<usize>,
}

impl Strings {
    pub(super) fn push(&mut self, value: &str) {
        self.text.push_str(value);
        self.ends.push(self.text.len());
    }

    pub(super) fn get(&self, number: usize) -> &str {
        let start = number.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        &self.text[start..self.ends[number]]
    }

    fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the first number in `range` whose string fails `is_before`, by binary search.
    fn partition_point(&self, mut range: Range<usize>, is_before: impl Fn(&str) -> bool) -> usize {
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            range = if is_before(self.get(middle)) { middle + 1..range.end } else { range.start..middle };
        }
        range.start
    }
}
