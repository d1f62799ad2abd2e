//! The table of the baseline (the pgvector or Citus server that Atoll is compared with): its
//! definition, statements and binary parameters.

use crate::bench::target::Schema;
use crate::bench::workload::{Scope, Search, Upserts, upsert_indexes};
use crate::output::error::CommandError;
use atoll_proto::api::filter::{Filter, FilterClause};
use atoll_proto::types::name::namespace_prefix_end;
use atoll_proto::{CollectionName, Metric, Vector, VectorType};
use bytes::{BufMut, BytesMut};
use serde_json::{Value, json};
use std::error::Error;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};

/// Vectors up to this size are stored inline instead of in TOAST, as in Atoll's tables.
const MAX_INLINE_VECTOR_BYTES: usize = 6_000;

type Parameters = Vec<Box<dyn ToSql + Sync>>;

/// The table that mirrors one collection.
pub(in crate::bench) struct Table {
    /// Needs no quoting: collection names contain only lowercase letters, digits and underscores.
    pub(super) name: String,
    schema: Schema,
}

/// A scenario's SQL text and the parameters of its operations.
pub(in crate::bench) struct Statements {
    pub(super) sql: String,
    operations: Operations,
}

enum Operations {
    Searches(Vec<Parameters>),
    Upserts { ids: Vec<Parameters>, payloads: Vec<Parameters> },
}

/// A `vector` or `halfvec` in pgvector's binary format.
#[derive(Debug)]
pub(super) struct EncodedVector(Vec<u8>);

impl Table {
    pub(super) fn new(collection: &CollectionName, schema: Schema) -> Self {
        Self { name: format!("atoll_bench_{collection}"), schema }
    }

    /// Returns the vector type and operator class, which identify the table's definition.
    pub(super) fn definition(&self) -> String {
        format!("{}({}) {}", self.type_name(), self.schema.dimensions, self.operator_class())
    }

    /// Returns the statements that create the table without indexes.
    pub(super) fn create_sql(&self) -> String {
        let (name, type_name, dimensions) = (&self.name, self.type_name(), self.schema.dimensions);
        let storage = if dimensions * self.element_bytes() <= MAX_INLINE_VECTOR_BYTES { "plain" } else { "external" };
        format!(
            "create table {name} (namespace text collate \"C\" not null, key text collate \"C\" not null, value text, \
             metadata jsonb not null default '{{}}', tags text[] not null default '{{}}', \
             embedding {type_name}({dimensions})); \
             alter table {name} alter column embedding set storage {storage}"
        )
    }

    /// Returns the statements to run after a bulk load. HNSW uses pgvector's default parameters.
    pub(super) fn index_sql(&self) -> [String; 4] {
        let name = &self.name;
        [
            format!("alter table {name} add primary key (namespace, key)"),
            format!("create index on {name} using gin (metadata jsonb_path_ops)"),
            format!("create index on {name} using hnsw (embedding {})", self.operator_class()),
            format!("analyze {name}"),
        ]
    }

    /// Encodes searches, which must all have the same kind of scope and use of the filter.
    ///
    /// # Errors
    /// Fails if the searches are filtered and [`filter_document`] rejects `filter`.
    pub(in crate::bench) fn searches(
        &self,
        searches: &[Search],
        k: u32,
        filter: &Filter,
    ) -> Result<Statements, CommandError> {
        let (mut condition, mut operations) = (String::new(), Vec::new());
        for search in searches {
            let mut parameters: Parameters = vec![Box::new(self.encode(search.vector))];
            condition = scope_condition(&search.scope, &mut parameters).to_owned();
            if search.is_filtered {
                parameters.push(Box::new(filter_document(filter)?));
                condition = format!("{condition} and metadata @> ${}", parameters.len());
            }
            operations.push(parameters);
        }
        let operator = match self.schema.metric {
            Metric::Cosine => "<=>",
            Metric::L2 => "<->",
            Metric::Dot => "<#>",
        };
        let sql = format!(
            "select namespace, key, value, metadata, tags, embedding {operator} $1::{} as distance \
             from {} where {condition} order by distance limit {k}",
            self.type_name(),
            self.name
        );
        Ok(Statements { sql, operations: Operations::Searches(operations) })
    }

    /// Encodes upserts.
    pub(in crate::bench) fn upserts(&self, upserts: Upserts) -> Statements {
        let sql = format!(
            "insert into {} (namespace, key, value, metadata, embedding) values ($1, $2, $3, $4, $5) \
             on conflict (namespace, key) do update \
             set value = excluded.value, metadata = excluded.metadata, embedding = excluded.embedding",
            self.name
        );
        let ids = upserts.ids.into_iter().map(|id| -> Parameters { vec![Box::new(id.namespace), Box::new(id.key)] });
        let payloads = upserts.payloads.into_iter().map(|payload| -> Parameters {
            vec![Box::new(payload.value), Box::new(payload.metadata), Box::new(self.encode(&payload.vector))]
        });
        Statements { sql, operations: Operations::Upserts { ids: ids.collect(), payloads: payloads.collect() } }
    }

    /// Encodes a vector: the dimension count, 2 reserved bytes and the elements, all big-endian.
    pub(super) fn encode(&self, vector: &Vector) -> EncodedVector {
        let mut bytes = Vec::with_capacity(4 + vector.dimensions() * self.element_bytes());
        bytes.put_u16(vector.dimensions() as u16);
        bytes.put_u16(0);
        for &element in vector.as_slice() {
            match self.schema.vector_type {
                VectorType::Float32 => bytes.put_f32(element),
                VectorType::Float16 => bytes.put_u16(half::f16::from_f32(element).to_bits()),
            }
        }
        EncodedVector(bytes)
    }

    fn type_name(&self) -> &'static str {
        match self.schema.vector_type {
            VectorType::Float32 => "vector",
            VectorType::Float16 => "halfvec",
        }
    }

    fn element_bytes(&self) -> usize {
        match self.schema.vector_type {
            VectorType::Float32 => 4,
            VectorType::Float16 => 2,
        }
    }

    fn operator_class(&self) -> String {
        let metric = match self.schema.metric {
            Metric::Cosine => "cosine",
            Metric::L2 => "l2",
            Metric::Dot => "ip",
        };
        format!("{}_{metric}_ops", self.type_name())
    }
}

impl Statements {
    /// Returns the parameters of operation number `sequence`.
    pub(super) fn parameters(&self, sequence: usize) -> Vec<&(dyn ToSql + Sync)> {
        match &self.operations {
            Operations::Searches(searches) => searches[sequence % searches.len()].iter().map(Box::as_ref).collect(),
            Operations::Upserts { ids, payloads } => {
                let (id, payload) = upsert_indexes(sequence, payloads.len());
                ids[id].iter().chain(&payloads[payload]).map(Box::as_ref).collect()
            }
        }
    }
}

/// Returns the scope's condition and appends its parameters, which start at `$2`.
fn scope_condition(scope: &Scope, parameters: &mut Parameters) -> &'static str {
    match scope {
        // Equality lets Citus use its fast-path router planner.
        Scope::One(namespace) => {
            parameters.push(Box::new(namespace.clone()));
            "namespace = $2"
        }
        Scope::List(namespaces) => {
            parameters.push(Box::new(namespaces.clone()));
            "namespace = any($2)"
        }
        // Unlike LIKE, a range can use the primary key in a generic plan.
        Scope::Prefix(prefix) => {
            parameters.push(Box::new(prefix.clone()));
            parameters.push(Box::new(namespace_prefix_end(prefix)));
            "namespace >= $2 and namespace < $3"
        }
        Scope::All => "true",
    }
}

/// Translates a filter into the operand of `metadata @> …`, which the GIN index supports.
///
/// # Errors
/// Fails unless the filter consists of `must` clauses with `eq` on distinct top-level metadata fields.
pub(in crate::bench) fn filter_document(filter: &Filter) -> Result<Value, CommandError> {
    let unsupported = || {
        let message = "with --baseline, --filter supports only `must` clauses with `eq` on top-level metadata fields";
        CommandError::Usage(message.to_owned())
    };
    if filter.should.is_some() || !filter.must_not.is_empty() {
        return Err(unsupported());
    }
    let mut document = json!({});
    for clause in &filter.must {
        let name = clause.field.as_deref().and_then(|field| field.strip_prefix("metadata."));
        let name = name.filter(|name| !name.contains(['.', '"', '[']) && document.get(name).is_none());
        let value = clause.eq.as_ref().filter(|value| value.is_string() || value.is_number() || value.is_boolean());
        let has_only_eq =
            *clause == FilterClause { field: clause.field.clone(), eq: clause.eq.clone(), ..FilterClause::default() };
        let (name, value) = name.zip(value).filter(|_| has_only_eq).ok_or_else(unsupported)?;
        document[name] = value.clone();
    }
    Ok(document)
}

impl ToSql for EncodedVector {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        out.put_slice(&self.0);
        Ok(IsNull::No)
    }

    /// Accepts any type, because extension types have no fixed OID.
    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn translate(filter: Value) -> Option<Value> {
        filter_document(&serde_json::from_value(filter).unwrap()).ok()
    }

    #[test]
    fn only_equality_filters_are_translated() {
        let clause = json!({"field": "metadata.tier", "eq": 7});
        assert_eq!(translate(json!({"must": [clause]})), Some(json!({"tier": 7})));
        assert_eq!(translate(json!({"must": [clause, clause]})), None);
        assert_eq!(translate(json!({"must_not": [clause]})), None);
        assert_eq!(translate(json!({"must": [{"field": "metadata.tier", "range": {"lt": 7}}]})), None);
        assert_eq!(translate(json!({"must": [{"field": "key", "eq": "a"}]})), None);
    }

    #[test]
    fn vectors_use_the_pgvector_binary_format() {
        let encode = |vector_type| {
            let table = Table::new(&"c".parse().unwrap(), Schema { dimensions: 1, metric: Metric::L2, vector_type });
            table.encode(&Vector::new(vec![1.0]).unwrap()).0
        };
        assert_eq!(encode(VectorType::Float32), [0, 1, 0, 0, 0x3f, 0x80, 0, 0]);
        assert_eq!(encode(VectorType::Float16), [0, 1, 0, 0, 0x3c, 0]);
    }
}
