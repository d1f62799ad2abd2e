//! Decides from a table's catalog entries whether its changes can be followed, and how to fix it.

use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

/// A table or view, as `source/describe_table.sql` returns it.
#[derive(Debug, Default, Deserialize)]
pub(super) struct TableLayout {
    /// The quoted name.
    pub(super) name: String,
    /// Whether this is a table or a partitioned table, without inheritance children.
    is_table: bool,
    /// The planner's estimate, which is 0 before the first `ANALYZE`.
    pub(super) estimated_rows: u64,
    /// Changes whenever a column, the set of partitions or the server's timeline changes.
    pub(super) schema_hash: String,
    pub(super) columns: Vec<Column>,
    /// The primary key comes first.
    unique_indexes: Vec<UniqueIndex>,
    /// The partitions that store rows, or else the table itself.
    leaves: Vec<Leaf>,
}

/// A column of the table.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct Column {
    pub(super) name: String,
    /// The type in SQL syntax, with its modifier.
    pub(super) type_name: String,
    pub(super) type_oid: u32,
    pub(super) is_nullable: bool,
    pub(super) is_generated: bool,
    /// The declared dimensions of a pgvector column.
    pub(super) dimensions: Option<u32>,
}

/// An index that could be a replica identity: unique, immediate and complete, on columns that are
/// not null.
#[derive(Debug, Clone, Default, Deserialize)]
struct UniqueIndex {
    /// The quoted name.
    name: String,
    columns: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
struct Leaf {
    /// The quoted name.
    name: String,
    /// The quoted name for a new identity index.
    new_index_name: String,
    /// False for an unlogged or a foreign table.
    writes_wal: bool,
    has_full_identity: bool,
    identity: Vec<String>,
    unique_indexes: Vec<UniqueIndex>,
}

/// The table's columns that determine an entry's namespace and key.
#[derive(Debug, Default)]
pub(super) struct IdColumns {
    pub(super) all: Vec<Column>,
    /// The names of those whose entire value is a part of the ID, unlike a JSON column of which the
    /// ID has one member.
    pub(super) whole: Vec<String>,
}

impl TableLayout {
    pub(super) fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Returns the columns of a unique index that proves that no 2 rows have the same entry ID.
    pub(super) fn find_row_key(&self, id: &IdColumns) -> Option<Vec<Column>> {
        let is_in_id = |index: &&UniqueIndex| index.columns.iter().all(|name| id.whole.contains(name));
        let index = self.unique_indexes.iter().find(is_in_id).filter(|_| self.is_table)?;
        index.columns.iter().map(|name| self.column(name).cloned()).collect()
    }

    /// Fails with the reason, and with the statements that fix it, unless every change of the table
    /// names its entry. `key_columns` are the whole columns of the key.
    pub(super) fn check_followable(&self, id: &IdColumns, key_columns: &[String]) -> Result<(), String> {
        let name = &self.name;
        let mirror_instead = "; use --mirror to copy it once";

        if !self.is_table {
            return Err(format!(
                "{name} is a view, or a table with inheritance children, so it cannot be followed{mirror_instead}"
            ));
        }
        if let Some(leaf) = self.leaves.iter().find(|leaf| !leaf.writes_wal) {
            return Err(format!(
                "{} is an unlogged or foreign table, so it cannot be followed{mirror_instead}",
                leaf.name
            ));
        }
        if let Some(column) = id.all.iter().find(|column| column.is_generated) {
            return Err(format!(
                "PostgreSQL does not publish the generated column `{}`; take the namespace and the key from other columns",
                column.name
            ));
        }

        if self.find_row_key(id).is_none() {
            return Err(self.explain_missing_row_key(id, key_columns));
        }

        let statements: Vec<String> = self.leaves.iter().flat_map(|leaf| leaf.fix_identity(id)).collect();
        if statements.is_empty() {
            return Ok(());
        }

        let needed: Vec<&str> = id.all.iter().map(|column| column.name.as_str()).collect();
        Err(format!(
            "a delete from {name} would not name its entry, because the replica identity must include the columns {}; \
             run this at the source:\n  {}",
            needed.join(", "),
            statements.join("\n  ")
        ))
    }

    fn explain_missing_row_key(&self, id: &IdColumns, key_columns: &[String]) -> String {
        let name = &self.name;
        if key_columns.is_empty() {
            return format!(
                "to follow {name}, the key must be a column with a unique index; pass --key-column, or use --mirror"
            );
        }

        let nullable = id.all.iter().filter(|column| column.is_nullable && id.whole.contains(&column.name));
        let mut statements: Vec<String> = nullable
            .map(|column| format!("ALTER TABLE {name} ALTER {} SET NOT NULL;", escape_identifier(&column.name)))
            .collect();

        // PostgreSQL cannot index a partitioned table concurrently.
        let is_partitioned = self.leaves.iter().all(|leaf| leaf.name != *name);
        let mode = if is_partitioned { "" } else { " CONCURRENTLY" };
        statements.push(format!("CREATE UNIQUE INDEX{mode} ON {name} ({});", quote_list(&id.whole)));

        format!(
            "several rows of {name} could have the same namespace and key; pass its primary key in --key-column, or \
             run this at the source:\n  {}",
            statements.join("\n  ")
        )
    }
}

impl Leaf {
    /// Returns the statements that add the ID columns to the replica identity. The identity keeps its
    /// columns, because other subscribers may need them.
    fn fix_identity(&self, id: &IdColumns) -> Vec<String> {
        let name = &self.name;
        let missing: Vec<&Column> = id.all.iter().filter(|column| !self.identity.contains(&column.name)).collect();
        if self.has_full_identity || missing.is_empty() {
            return Vec::new();
        }

        // An identity index cannot have a nullable column, and a JSON document may be too large for it.
        if missing.iter().any(|column| column.is_nullable || !id.whole.contains(&column.name)) {
            return vec![format!("ALTER TABLE {name} REPLICA IDENTITY FULL;")];
        }

        let needed: Vec<String> =
            self.identity.iter().cloned().chain(missing.iter().map(|column| column.name.clone())).collect();
        let use_index = |index: &str| format!("ALTER TABLE {name} REPLICA IDENTITY USING INDEX {index};");
        match self.unique_indexes.iter().find(|index| needed.iter().all(|column| index.columns.contains(column))) {
            Some(index) => vec![use_index(&index.name)],
            None => vec![
                format!(
                    "CREATE UNIQUE INDEX CONCURRENTLY {} ON {name} ({});",
                    self.new_index_name,
                    quote_list(&needed)
                ),
                use_index(&self.new_index_name),
            ],
        }
    }
}

fn quote_list(columns: &[String]) -> String {
    columns.iter().map(|name| escape_identifier(name)).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn names(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    /// Returns a table with the primary key `id`. Only its column `owner` is nullable.
    fn table() -> TableLayout {
        let column = |name: String| Column { is_nullable: name == "owner", name, ..Column::default() };
        let unique_indexes = vec![UniqueIndex { name: "docs_pkey".to_owned(), columns: names("id") }];
        let leaf = Leaf {
            name: "docs".to_owned(),
            new_index_name: "new".to_owned(),
            writes_wal: true,
            has_full_identity: false,
            identity: names("id"),
            unique_indexes: unique_indexes.clone(),
        };

        let columns = names("id tenant owner url").into_iter().map(column).collect();
        TableLayout {
            name: "docs".to_owned(),
            is_table: true,
            columns,
            unique_indexes,
            leaves: vec![leaf],
            ..TableLayout::default()
        }
    }

    fn check(table: &TableLayout, all: &str, whole: &str) -> Result<(), String> {
        let all = names(all).iter().map(|name| table.column(name).unwrap().clone()).collect();
        table.check_followable(&IdColumns { all, whole: names(whole) }, &names(whole))
    }

    #[test]
    fn missing_tenant_is_added_to_an_identity_index() {
        let mut table = table();
        assert_eq!(check(&table, "id", "id"), Ok(()));

        let expected = "\n  CREATE UNIQUE INDEX CONCURRENTLY new ON docs (\"id\", \"tenant\");\
            \n  ALTER TABLE docs REPLICA IDENTITY USING INDEX new;";
        assert!(check(&table, "tenant id", "tenant id").unwrap_err().ends_with(expected));

        table.leaves[0].unique_indexes.push(UniqueIndex { name: "old".to_owned(), columns: names("tenant id") });
        let expected = "source:\n  ALTER TABLE docs REPLICA IDENTITY USING INDEX old;";
        assert!(check(&table, "tenant id", "tenant id").unwrap_err().ends_with(expected));
    }

    #[test]
    fn nullable_or_partial_column_needs_the_full_identity() {
        let mut table = table();
        assert!(check(&table, "owner id", "owner id").unwrap_err().ends_with("REPLICA IDENTITY FULL;"));
        assert!(check(&table, "tenant id", "id").unwrap_err().ends_with("REPLICA IDENTITY FULL;"));

        table.leaves[0].has_full_identity = true;
        assert_eq!(check(&table, "owner id", "owner id"), Ok(()));
    }

    #[test]
    fn key_needs_a_unique_index() {
        let message = check(&table(), "tenant url", "tenant url").unwrap_err();
        assert!(message.ends_with("CREATE UNIQUE INDEX CONCURRENTLY ON docs (\"tenant\", \"url\");"), "{message}");
    }

    #[test]
    fn unlogged_partition_is_rejected() {
        let mut table = table();
        table.leaves.push(Leaf { name: "docs_2".to_owned(), has_full_identity: true, ..Leaf::default() });
        assert!(check(&table, "id", "id").unwrap_err().starts_with("docs_2 is an unlogged"));
    }
}
