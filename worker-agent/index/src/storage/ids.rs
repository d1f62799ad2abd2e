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
pub(crate) struct SortedIds {
    namespaces: Strings,
    /// For each namespace, the number of its first row.
    first_rows: Vec<usize>,
    keys: Strings,
}

impl SortedIds {
    /// Appends an ID that is not less than any earlier one.
    pub(crate) fn push(&mut self, id: RowId<'_>) {
        if self.first_rows.is_empty() || self.namespaces.get(self.first_rows.len() - 1) != id.namespace {
            self.namespaces.push(id.namespace);
            self.first_rows.push(self.keys.len());
        }
        self.keys.push(id.key);
    }

    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(crate) fn get(&self, row: usize) -> RowId<'_> {
        let namespace = self.first_rows.partition_point(|first| *first <= row) - 1;
        RowId { namespace: self.namespaces.get(namespace), key: self.keys.get(row) }
    }

    /// Iterates over the IDs in row order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = RowId<'_>> {
        (0..self.namespaces.len()).flat_map(move |number| {
            let namespace = self.namespaces.get(number);
            self.rows_of(number..number + 1).map(move |row| RowId { namespace, key: self.keys.get(row) })
        })
    }

    /// Returns the number of the row with this ID.
    pub(crate) fn find(&self, id: RowId<'_>) -> Option<usize> {
        self.keys.find(self.namespace_rows(id.namespace), id.key)
    }

    /// Returns the rows in a scope, as ascending, disjoint and non-empty ranges.
    pub(crate) fn ranges(&self, scope: Scope<'_>) -> Vec<Range<usize>> {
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

    pub(crate) fn shrink_to_fit(&mut self) {
        self.first_rows.shrink_to_fit();
        self.namespaces.shrink_to_fit();
        self.keys.shrink_to_fit();
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.namespaces.memory_bytes() + self.keys.memory_bytes() + size_of_val(&*self.first_rows)
    }

    fn namespace_rows(&self, namespace: &str) -> Range<usize> {
        let number = self.namespaces.find(0..self.namespaces.len(), namespace);
        number.map_or(0..0, |number| self.rows_of(number..number + 1))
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
pub(crate) struct Strings {
    text: String,
    ends: Vec<usize>,
}

impl Strings {
    pub(crate) fn push(&mut self, value: &str) {
        self.text.push_str(value);
        self.ends.push(self.text.len());
    }

    pub(crate) fn get(&self, number: usize) -> &str {
        let start = number.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        &self.text[start..self.ends[number]]
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the number of `value` within a range of strings in ascending order.
    pub(crate) fn find(&self, range: Range<usize>, value: &str) -> Option<usize> {
        let number = self.partition_point(range.clone(), |other| other < value);
        (number < range.end && self.get(number) == value).then_some(number)
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.text.shrink_to_fit();
        self.ends.shrink_to_fit();
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.text.len() + size_of_val(&*self.ends)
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
