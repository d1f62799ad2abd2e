//! An index together with a model of its rows, and a temporary directory for its files.

use atoll_index::{Activity, IdSet, NewRow, Quantizer, Scope, Selection, Store, TableIndex};
use atoll_proto::Metric;
use atoll_proto::api::text::{TextIndexSettings, TextLanguage};
use atoll_proto::internal::index::{Attributes, Condition};
use atoll_text::{Analyzer, Document};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, SystemTime};
use tempfile::TempDir;

pub(crate) const HOUR: Duration = Duration::from_hours(1);

/// An index and the rows that it should have. A clone is a snapshot of both.
#[derive(Debug, Clone)]
pub(crate) struct Table {
    pub(crate) index: TableIndex,
    model: BTreeMap<Id, Rc<Row>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id {
    pub(crate) namespace: String,
    pub(crate) key: String,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Row {
    pub(crate) id: Id,
    pub(crate) vector: Option<Vec<f32>>,
    pub(crate) document: Document,
    pub(crate) attributes: Attributes,
}

/// The part of an index in which [`Table::build`] leaves the rows.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Layout {
    Buffer,
    Flushed,
    Merged,
    /// The first 80 % are in a merged segment, 15 % in a flushed segment, and 5 % in the buffer.
    Spread,
}

/// The arguments of a [`Selection`], which the model can evaluate too.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Subset<'a> {
    pub(crate) scope: Scope<'a>,
    pub(crate) excluded: &'a [&'a str],
    pub(crate) filter: Option<&'a Condition>,
}

/// A store in a temporary directory.
pub(crate) struct TestStore {
    pub(crate) store: Store,
    _parent: TempDir,
}

impl Table {
    pub(crate) fn new(quantizer: Option<Quantizer>) -> Self {
        Self { index: TableIndex::new(quantizer), model: BTreeMap::new() }
    }

    /// Indexes rows with distinct IDs. A layout with a merged segment needs at least 3 rows.
    pub(crate) fn build(quantizer: Option<Quantizer>, rows: &[Row], layout: Layout, store: &Store) -> Self {
        let (merged_end, flushed_end) = match layout {
            Layout::Buffer => (0, 0),
            Layout::Flushed => (0, rows.len()),
            Layout::Merged => (rows.len(), rows.len()),
            Layout::Spread => (rows.len() * 4 / 5, rows.len() * 19 / 20),
        };

        // The sources have alternate rows, so the merge must interleave them.
        let mut table = Self::new(quantizer);
        for first in 0..2 {
            table.upsert_all(rows[..merged_end].iter().skip(first).step_by(2));
            table.index.flush(store).unwrap();
        }
        assert_eq!(table.merge(store, SystemTime::now()), merged_end > 0);

        table.upsert_all(&rows[merged_end..flushed_end]);
        table.index.flush(store).unwrap();

        table.upsert_all(&rows[flushed_end..]);
        table
    }

    /// Writes a row whose vector, if it has one, is valid.
    pub(crate) fn upsert(&mut self, mut row: Row) {
        let new_row = NewRow {
            namespace: &row.id.namespace,
            key: &row.id.key,
            vector: row.vector.as_deref(),
            document: row.document.clone(),
            attributes: row.attributes.clone(),
        };
        self.index.upsert(new_row).unwrap();

        if self.index.quantizer().is_none() {
            row.vector = None;
        }
        self.model.remove(&row.id);
        if row.vector.is_some() || row.document.length() > 0 {
            self.model.insert(row.id.clone(), Rc::new(row));
        }
    }

    pub(crate) fn upsert_all<'a>(&mut self, rows: impl IntoIterator<Item = &'a Row>) {
        rows.into_iter().for_each(|row| self.upsert(row.clone()));
    }

    pub(crate) fn delete(&mut self, id: &Id) {
        self.index.delete(&id.namespace, &id.key).unwrap();
        self.model.remove(id);
    }

    /// Deletes the rows that `is_retained` rejects, without naming them to the index.
    pub(crate) fn retain(&mut self, mut is_retained: impl FnMut(&Id) -> bool) {
        self.model.retain(|id, _| is_retained(id));

        let mut ids = IdSet::default();
        self.model.keys().for_each(|id| ids.insert(&id.namespace, &id.key));
        self.index.retain(&ids).unwrap();
    }

    pub(crate) fn delete_scope(&mut self, scope: Scope<'_>) {
        let ids: Vec<Id> = self.rows_in(Subset::of(scope)).map(|row| row.id.clone()).collect();

        ids.iter().for_each(|id| self.delete(id));
    }

    /// Runs the next merge of a quiet table. Returns false if none is due.
    pub(crate) fn merge(&mut self, store: &Store, now: SystemTime) -> bool {
        let Some(merge) = self.index.plan_merge(Activity::Quiet, now) else { return false };

        self.index.finish_merge(merge.run(store).unwrap()).unwrap();
        true
    }

    pub(crate) fn metric(&self) -> Metric {
        self.index.quantizer().unwrap().metric()
    }

    /// Iterates over the model's rows in the subset's namespaces, whether or not they pass its filter.
    pub(crate) fn rows_in(&self, subset: Subset<'_>) -> impl Iterator<Item = &Row> {
        self.model.values().map(|row| &**row).filter(move |row| subset.has_namespace(&row.id.namespace))
    }

    pub(crate) fn verify_size(&self) {
        let size = self.index.size();
        let count = |counts: fn(&Row) -> bool| self.model.values().filter(|row| counts(row)).count() as u64;

        assert_eq!(size.rows, self.model.len() as u64);
        assert_eq!(size.vector_rows, count(|row| row.vector.is_some()));
        assert_eq!(size.text_rows, count(|row| row.document.length() > 0));

        assert!(size.vector_rows <= size.vector_bytes && size.vector_bytes <= size.bytes, "{size:?}");
        assert!(self.index.quantizer().is_some() || size.vector_bytes == 0, "{size:?}");
    }
}

impl Id {
    pub(crate) fn new(namespace: &str, key: impl ToString) -> Self {
        Self { namespace: namespace.to_owned(), key: key.to_string() }
    }
}

impl<'a> Subset<'a> {
    pub(crate) fn all() -> Self {
        Self::of(Scope::All)
    }

    pub(crate) fn of(scope: Scope<'a>) -> Self {
        Self { scope, excluded: &[], filter: None }
    }

    pub(crate) fn selection(self) -> Selection<'a> {
        Selection::new(self.scope, self.excluded, self.filter)
    }

    pub(crate) fn passes_filter(self, row: &Row) -> bool {
        self.filter.is_none_or(|filter| filter.matches(&row.attributes))
    }

    fn has_namespace(self, namespace: &str) -> bool {
        let is_in_scope = match self.scope {
            Scope::All => true,
            Scope::Prefix(prefix) => namespace.starts_with(prefix),
            Scope::Namespaces(names) => names.contains(&namespace),
        };

        is_in_scope && !self.excluded.contains(&namespace)
    }
}

impl TestStore {
    pub(crate) fn new() -> Self {
        let parent = tempfile::tempdir().unwrap();

        Self { store: Store::open(parent.path().join("index"), |_| true), _parent: parent }
    }

    /// Opens the directory again, as a restarted process would.
    pub(crate) fn reopen(&self) -> Store {
        Store::open(self.store.directory().to_owned(), |_| true)
    }

    pub(crate) fn files(&self) -> BTreeSet<PathBuf> {
        fs::read_dir(self.store.directory()).unwrap().map(|entry| entry.unwrap().path()).collect()
    }
}

/// Returns a row with only a vector for each of `vectors`. The keys are their positions.
pub(crate) fn vector_rows(namespace: &str, vectors: &[Vec<f32>]) -> Vec<Row> {
    let rows = vectors.iter().cloned().enumerate();

    rows.map(|(key, vector)| Row { id: Id::new(namespace, key), vector: Some(vector), ..Row::default() }).collect()
}

pub(crate) fn train(metric: Metric, dimensions: usize, sample: &[Vec<f32>]) -> Quantizer {
    Quantizer::train(metric, dimensions, sample.iter().map(Vec::as_slice)).unwrap()
}

/// Analyzes a text without stemming or accent folding, so that each lowercase word is its own term.
pub(crate) fn document(text: &str) -> Document {
    thread_local! {
        static ANALYZER: Analyzer = Analyzer::new(&TextIndexSettings {
            language: TextLanguage::Simple,
            fold_accents: false,
            ..TextIndexSettings::default()
        });
    }

    ANALYZER.with(|analyzer| analyzer.analyze_entry(Some(text), None))
}
