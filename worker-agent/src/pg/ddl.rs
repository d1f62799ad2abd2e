//! The statements that shape a server, composed from typed names. Nothing here talks to a server.

use crate::pg::table_spec::TableSpec;
use atoll_proto::agent::{COORDINATOR_ROLE, DesiredCollection, IDEMPOTENCY_TABLE};
use atoll_proto::build::WHOLE_TABLE;
use atoll_proto::{
    CollectionId, CollectionName, CollectionSettings, Durability, IndexProfile, Metric, Namespace, VectorType,
};
use sha2::{Digest, Sha256};

/// An embedding up to this many bytes stays in the row: a toasted one makes an exact scan 2.7 times slower.
const INLINE_EMBEDDING_BYTES_MAX: u64 = 6_000;
/// Before the collection's id in the comment of its table.
pub const COMMENT_PREFIX: &str = "atoll collection ";
/// What the name of a namespace's graph begins with.
pub const NAMESPACE_GRAPH_PREFIX: &str = "_ns_";

/// An identifier in quotes.
pub fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// A table or index in its schema, in quotes.
pub fn qualified(schema: &str, name: &str) -> String {
    format!("{}.{}", quote(schema), quote(name))
}

/// Whose graph is meant by a name that may be [`WHOLE_TABLE`], as the functions here take it; none if it is no namespace either.
pub fn graph_of(name: &str) -> Option<Option<Namespace>> {
    if name == WHOLE_TABLE { Some(None) } else { Namespace::parse(name).ok().map(Some) }
}

/// Name of a namespace's own graph, or without a namespace of that over the whole table.
pub fn graph_name(collection: &DesiredCollection, namespace: Option<&Namespace>) -> String {
    match namespace {
        Some(namespace) => namespace_graph(collection.id, namespace),
        None => index_name(collection.name.as_str(), "hnsw"),
    }
}

/// A namespace may be longer than an identifier.
fn namespace_graph(collection: CollectionId, namespace: &Namespace) -> String {
    let digest = Sha256::digest(namespace.as_str());
    let digest: String = digest.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    format!("{NAMESPACE_GRAPH_PREFIX}{collection}_{digest}")
}

/// Tables and indexes of a schema share one space of names. A collection begins with a letter, so nothing that begins with
/// an underscore can be another collection's table; what belongs to `_idempotency` begins with two.
pub(super) fn index_name(table: &str, purpose: &str) -> String {
    format!("_{table}_{purpose}")
}

/// The comment that ties a table to its collection's id: a name may be used again after a drop.
pub fn comment(id: CollectionId) -> String {
    format!("{COMMENT_PREFIX}{id}")
}

/// The id in a table's comment.
pub fn collection_of_comment(comment: &str) -> Option<CollectionId> {
    comment.strip_prefix(COMMENT_PREFIX)?.parse().ok().map(CollectionId)
}

/// `m` and `ef_construction` of a profile.
pub fn graph(profile: IndexProfile) -> (u32, u32) {
    match profile {
        IndexProfile::Accuracy => (32, 128),
        IndexProfile::Balanced => (16, 64),
        IndexProfile::Speed => (12, 40),
    }
}

/// A schema with its table of remembered outcomes.
pub fn create_schema(schema: &str) -> String {
    let spec = TableSpec::idempotency();
    let table = qualified(schema, IDEMPOTENCY_TABLE);
    let indexes = spec.indexes.iter().map(|index| create_index(&table, &index.name, &index.sql()));
    format!(
        "create schema if not exists {};\n{}create table {table} {};\n{}{}",
        quote(schema),
        grant_schema(schema),
        table_body(&spec),
        indexes.collect::<String>(),
        grant(schema, IDEMPOTENCY_TABLE),
    )
}

/// A collection's table with its indexes. Graphs come with its rows.
pub fn create_table(schema: &str, collection: &DesiredCollection) -> String {
    let indexes: String = indexes(schema, collection, &[]).into_iter().map(|(_, statement)| statement).collect();
    table(schema, collection) + &indexes + &grant(schema, collection.name.as_str())
}

/// A collection's table with its primary key alone, to be filled.
pub fn create_bare_table(schema: &str, collection: &DesiredCollection) -> String {
    table(schema, collection) + &grant(schema, collection.name.as_str())
}

/// The indexes of a collection's table besides its primary key, by name, with the `graphs` of these namespaces; none stands for
/// the whole table. Each build keeps writers out, and is done whole or not at all.
pub fn indexes(schema: &str, collection: &DesiredCollection, graphs: &[Option<Namespace>]) -> Vec<(String, String)> {
    let table = qualified(schema, collection.name.as_str());
    let secondary = TableSpec::of_collection(collection).indexes.into_iter().map(|index| (index.sql(), index.name));
    let hnsw = graphs.iter().map(Option::as_ref).filter_map(|namespace| {
        Some((graph_definition(&collection.settings, namespace)?, graph_name(collection, namespace)))
    });
    secondary.chain(hnsw).map(|(definition, name)| (name.clone(), create_index(&table, &name, &definition))).collect()
}

fn create_index(table: &str, name: &str, definition: &str) -> String {
    format!("create index {} on {table} {definition};\n", quote(name))
}

/// Lets coordinators use a schema.
pub(super) fn grant_schema(schema: &str) -> String {
    format!("grant usage on schema {} to {};\n", quote(schema), quote(COORDINATOR_ROLE))
}

/// Lets coordinators read and write a table.
pub(super) fn grant(schema: &str, table: &str) -> String {
    format!("grant select, insert, update, delete on {} to {};\n", qualified(schema, table), quote(COORDINATOR_ROLE))
}

/// Returns the parenthesized columns and primary key of `CREATE TABLE`.
fn table_body(TableSpec { columns, primary_key, .. }: &TableSpec) -> String {
    let columns: String = columns.iter().map(|column| format!("  {},\n", column.sql())).collect();
    format!("(\n{columns}  constraint {} primary key {}\n)", quote(&primary_key.name), primary_key.definition)
}

fn table(schema: &str, collection: &DesiredCollection) -> String {
    let DesiredCollection { id, name, settings } = collection;
    let (table, spec) = (qualified(schema, name.as_str()), TableSpec::of_collection(collection));
    let (unlogged, body) = (if spec.logged { "" } else { "unlogged " }, table_body(&spec));
    let mut text = format!(
        "create {unlogged}table {table} {body} with (autovacuum_vacuum_scale_factor = 0.05, autovacuum_analyze_scale_factor = 0.02);\n\
         comment on table {table} is '{}';\n\
         alter table {table} alter column namespace set statistics 1000;\n",
        comment(*id)
    );
    if let Some(dimensions) = settings.dimensions {
        let storage = storage(dimensions, settings.vector_type);
        text.push_str(&format!("alter table {table} alter column embedding set storage {storage};\n"));
    }
    text
}

/// Makes a table survive a crash, or not.
pub fn set_durability(schema: &str, collection: &CollectionName, logged: bool) -> String {
    let word = if logged { "logged" } else { "unlogged" };
    format!("alter table {} set {word};\n", qualified(schema, collection.as_str()))
}

/// Drops a collection's table.
pub fn drop_table(schema: &str, collection: &CollectionName) -> String {
    format!("drop table if exists {};\n", qualified(schema, collection.as_str()))
}

/// Builds a namespace's own graph, or that over the whole table, while reads and writes go on; none for a collection without vectors.
pub fn build_graph(schema: &str, collection: &DesiredCollection, namespace: Option<&Namespace>) -> Option<String> {
    let definition = graph_definition(&collection.settings, namespace)?;
    let (name, table) = (quote(&graph_name(collection, namespace)), qualified(schema, collection.name.as_str()));
    Some(format!("create index concurrently {name} on {table} {definition}"))
}

/// Drops an index while reads and writes go on.
pub fn drop_index(schema: &str, name: &str) -> String {
    format!("drop index concurrently if exists {}", qualified(schema, name))
}

/// Whether tables of this durability survive a crash.
pub fn is_logged(durability: Durability) -> bool {
    match durability {
        Durability::Quorum | Durability::Local => true,
        Durability::Ephemeral => false,
    }
}

fn graph_definition(settings: &CollectionSettings, namespace: Option<&Namespace>) -> Option<String> {
    settings.dimensions?;
    let (m, ef_construction) = graph(settings.index.profile);
    let distance = match settings.metric {
        Metric::Cosine => "cosine",
        Metric::L2 => "l2",
        Metric::Dot => "ip",
    };
    let type_name = type_name(settings.vector_type);
    // A namespace has no quotes in it, so it can be no syntax: its type sees to that.
    let only = namespace.map(|namespace| format!(" where namespace = '{namespace}'")).unwrap_or_default();
    Some(format!(
        "using hnsw (embedding {type_name}_{distance}_ops) with (m = {m}, ef_construction = {ef_construction}){only}"
    ))
}

/// pgvector's name of a type.
pub fn type_name(vector_type: VectorType) -> &'static str {
    match vector_type {
        VectorType::Float32 => "vector",
        VectorType::Float16 => "halfvec",
    }
}

fn storage(dimensions: u32, vector_type: VectorType) -> &'static str {
    let number_bytes = match vector_type {
        VectorType::Float32 => 4,
        VectorType::Float16 => 2,
    };
    if u64::from(dimensions) * number_bytes <= INLINE_EMBEDDING_BYTES_MAX { "plain" } else { "external" }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::{IndexScope, IndexSettings};

    fn memories() -> DesiredCollection {
        DesiredCollection {
            id: CollectionId(7),
            name: CollectionName::parse("memories").unwrap(),
            settings: CollectionSettings {
                index: IndexSettings { scope: IndexScope::Both, ..IndexSettings::default() },
                ..CollectionSettings::memory_entries()
            },
        }
    }

    #[test]
    fn a_table_is_written_out_in_full() {
        let expected = r#"create table "s0003_g2"."memories" (
  namespace text collate "C" not null,
  key text collate "C" not null,
  value text,
  metadata jsonb not null default '{}',
  tags text[] not null default '{}',
  embedding vector(384) not null,
  version bigint not null,
  created_at timestamptz not null,
  updated_at timestamptz not null,
  expires_at timestamptz,
  constraint "_memories_pkey" primary key (namespace, key)
) with (autovacuum_vacuum_scale_factor = 0.05, autovacuum_analyze_scale_factor = 0.02);
comment on table "s0003_g2"."memories" is 'atoll collection 7';
alter table "s0003_g2"."memories" alter column namespace set statistics 1000;
alter table "s0003_g2"."memories" alter column embedding set storage plain;
create index "_memories_created" on "s0003_g2"."memories" (namespace, created_at, key);
create index "_memories_updated" on "s0003_g2"."memories" (namespace, updated_at, key);
create index "_memories_tags" on "s0003_g2"."memories" using gin (tags);
create index "_memories_meta" on "s0003_g2"."memories" using gin (metadata jsonb_path_ops);
create index "_memories_expires" on "s0003_g2"."memories" (expires_at) where expires_at is not null;
grant select, insert, update, delete on "s0003_g2"."memories" to "atoll_rw";
"#;
        assert_eq!(create_table("s0003_g2", &memories()), expected);
    }

    #[test]
    fn settings_change_the_table() {
        let mut collection = memories();
        collection.settings.durability = Durability::Ephemeral;
        collection.settings.vector_type = VectorType::Float16;
        collection.settings.metric = Metric::Dot;
        collection.settings.index.profile = IndexProfile::Accuracy;
        collection.settings.dimensions = Some(3_001);
        let text = create_table("s0000_g1", &collection);
        assert!(text.starts_with("create unlogged table"));
        assert!(text.contains("embedding halfvec(3001) not null"));
        assert!(text.contains("set storage external"));
        let graph = build_graph("s0000_g1", &collection, None).unwrap();
        assert!(graph.ends_with("(embedding halfvec_ip_ops) with (m = 32, ef_construction = 128)"));
        collection.settings.dimensions = None;
        let text = create_table("s0000_g1", &collection);
        assert!(!text.contains("embedding") && build_graph("s0000_g1", &collection, None).is_none());
    }

    #[test]
    fn embeddings_stay_in_the_row_up_to_the_limit() {
        assert_eq!(storage(1_500, VectorType::Float32), "plain");
        assert_eq!(storage(1_501, VectorType::Float32), "external");
        assert_eq!(storage(3_000, VectorType::Float16), "plain");
        assert_eq!(storage(3_001, VectorType::Float16), "external");
    }

    #[test]
    fn names_fit_and_quotes_hold() {
        let longest = DesiredCollection { name: CollectionName::parse(&"c".repeat(48)).unwrap(), ..memories() };
        assert!(crate::pg::index::aside(&graph_name(&longest, None)).len() <= 63);
        assert_eq!(quote("a\"b"), "\"a\"\"b\"");
        assert_eq!(collection_of_comment(&comment(CollectionId(9))), Some(CollectionId(9)));
        assert_eq!(collection_of_comment("my own table"), None);
    }

    #[test]
    fn a_graph_over_the_table_is_built_while_it_is_written() {
        assert_eq!(
            build_graph("s0003_g2", &memories(), None).unwrap(),
            "create index concurrently \"_memories_hnsw\" on \"s0003_g2\".\"memories\" using hnsw \
             (embedding vector_cosine_ops) with (m = 16, ef_construction = 64)"
        );
    }

    #[test]
    fn a_schema_remembers_outcomes() {
        let text = create_schema("s0003_g2");
        assert!(text.contains("create table \"s0003_g2\".\"_idempotency\" ("));
        // Not those of a collection `idempotency`.
        assert!(text.contains("\"__idempotency_pkey\"") && text.contains("\"__idempotency_created\""));
        assert!(text.contains("grant usage on schema \"s0003_g2\" to \"atoll_rw\";"));
    }

    #[test]
    fn a_namespace_has_a_graph_over_its_rows_alone() {
        let namespace = Namespace::parse("noun.animal").unwrap();
        let name = namespace_graph(CollectionId(7), &namespace);
        assert_eq!(name, "_ns_7_282678be81495406");
        assert_eq!(
            build_graph("s0003_g2", &memories(), Some(&namespace)).unwrap(),
            format!(
                "create index concurrently \"{name}\" on \"s0003_g2\".\"memories\" using hnsw \
                 (embedding vector_cosine_ops) with (m = 16, ef_construction = 64) where namespace = 'noun.animal'"
            )
        );
        let longest = namespace_graph(CollectionId(u64::MAX), &Namespace::parse(&"n".repeat(128)).unwrap());
        assert!(longest.len() <= 63);
    }
}
