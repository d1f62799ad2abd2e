//! Reads one page of a list from one shard.
//!
//! Entries are ordered by a sort value, then by namespace and key. The order of the statement is
//! exactly the order of [`PageCursor`], by which the coordinator merges the pages of several shards.

use super::filter::{INSTANT_NANOS, push_condition, system_time};
use super::knn::{SearchScope, push_scope};
use super::read::NOT_EXPIRED;
use super::table_query::TableQuery;
use super::{ShardTable, row};
use crate::pool::ShardError;
use crate::pool::session::ReadSettings;
use crate::pool::statement::SqlBuilder;
use atoll_core::filter::{Comparison, Expr, Predicate, TimeField};
use atoll_fairness::MemorySize;
use atoll_proto::api::entry::{Entry, IncludeField};
use atoll_proto::internal::agent::TIME_INDEX_PREDICATE;
use atoll_proto::types::limits;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use tokio_postgres::Row;

/// The parameters of one page of a list.
#[derive(Debug, Clone, Copy)]
pub struct PageQuery<'a> {
    pub filter: Option<&'a Expr>,
    pub order: &'a ListOrder,
    /// `None` for the first page.
    pub after: Option<&'a PageCursor>,
    pub limit: u32,
    /// The optional fields to return with each entry.
    pub include: &'a [IncludeField],
}

/// The sort order of a list. The direction also applies to the namespace and the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListOrder {
    pub field: SortField,
    pub descending: bool,
}

/// The field by which a list is sorted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SortField {
    /// The primary key: the namespace, then the key.
    Key,
    CreatedAt,
    UpdatedAt,
    /// The metadata member at this path.
    Metadata(Vec<String>),
}

/// An entry's position in a list, ordered ascending. The position of a page's last entry is the
/// keyset pagination cursor.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PageCursor {
    pub value: SortValue,
    pub namespace: String,
    pub key: String,
}

/// The value of an entry's [`SortField`].
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SortValue {
    /// The list is sorted by namespace and key alone.
    #[default]
    None,
    /// Microseconds since the Unix epoch.
    Time(i64),
    /// A metadata member, as `push_member_columns` splits it.
    Member { rank: i32, number: Decimal, text: String },
}

/// A `numeric` as PostgreSQL prints it after `trim_scale`: no exponent and no redundant zeros.
/// Comparing the digits is exact, whereas `f64` would tie large integers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decimal(String);

impl Ord for Decimal {
    fn cmp(&self, other: &Self) -> Ordering {
        fn magnitude(digits: &str) -> (usize, &str) {
            (digits.find('.').unwrap_or(digits.len()), digits)
        }

        match (self.0.strip_prefix('-'), other.0.strip_prefix('-')) {
            (None, None) => magnitude(&self.0).cmp(&magnitude(&other.0)),
            (Some(left), Some(right)) => magnitude(right).cmp(&magnitude(left)),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
        }
    }
}

impl PartialOrd for Decimal {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// An entry with its position in a list.
#[derive(Debug)]
pub struct ListedEntry {
    pub position: PageCursor,
    pub entry: Entry,
}

impl MemorySize for ListedEntry {
    fn memory_bytes(&self) -> usize {
        let PageCursor { value, namespace, key } = &self.position;
        let sort_bytes = match value {
            SortValue::None | SortValue::Time(_) => 0,
            SortValue::Member { number, text, .. } => number.0.len() + text.len(),
        };
        size_of::<PageCursor>() + sort_bytes + namespace.len() + key.len() + self.entry.memory_bytes()
    }
}

/// Returns one page of the entries in `scope`. To bound the caller's memory, the page ends one
/// entry after its values reach [`limits::MAX_PAGE_VALUE_BYTES`].
pub fn page<'a>(scope: &'a SearchScope, page: PageQuery<'a>) -> TableQuery<'a, ListedEntry> {
    let statement = move |table: &ShardTable| page_statement(table, scope, &page);
    let decode = move |worker: &str, table: &ShardTable, row: &Row| {
        let entry = row::entry(worker, table, page.include, row)?;
        let value =
            sort_value(&page.order.field, &entry, row).map_err(|error| ShardError::from_postgres(worker, error))?;
        let position = PageCursor { value, namespace: entry.namespace.clone(), key: entry.key.clone() };
        Ok(ListedEntry { position, entry })
    };

    TableQuery { statement: Box::new(statement), settings: ReadSettings::with_deadline, decode: Box::new(decode) }
}

fn page_statement(table: &ShardTable, scope: &SearchScope, page: &PageQuery<'_>) -> SqlBuilder {
    // Within one namespace, the indexes serve the order and the cursor without that column.
    let is_one_namespace = matches!(scope, SearchScope::Namespaces(names)
        if names.len() == 1 && page.after.is_none_or(|after| after.namespace == names[0].as_str()));

    let mut columns = match page.order.field {
        SortField::Key => vec![],
        SortField::CreatedAt => vec!["created_at"],
        SortField::UpdatedAt => vec!["updated_at"],
        SortField::Metadata(_) => vec!["sort_rank", "sort_number", "sort_text"],
    };
    if !is_one_namespace {
        columns.push("namespace");
    }
    columns.push("key");

    let (direction, comparison) = if page.order.descending { (" desc", "<") } else { (" asc", ">") };
    let order = format!(" order by {}{direction}", columns.join(&format!("{direction}, ")));

    // `octet_length` does not detoast a value, so the server reads only the values that it returns.
    let mut sql = SqlBuilder::new("select * from (select *, coalesce(sum(octet_length(value)) over (");
    sql.push(&order).push(" rows between unbounded preceding and 2 preceding), 0) as ahead from (select ");
    sql.push(&row::columns(table, page.include));
    if let SortField::Metadata(path) = &page.order.field {
        sql.push(", sort_rank, sort_number, sort_text, trim_scale(sort_number)::text as sort_digits");
        sql.push(" from ").push(&table.quoted());
        push_member_columns(&mut sql, path, page.order.descending);
    } else {
        sql.push(" from ").push(&table.quoted());
    }

    push_scope(sql.push(" where ").push(NOT_EXPIRED).push(" and "), scope);
    if !is_one_namespace && page.order.field == SortField::CreatedAt && !table.has_vectors() {
        sql.push(" and ").push(TIME_INDEX_PREDICATE);
    }
    match (page.filter, page.after) {
        (Some(filter), Some(_)) => push_condition(sql.push(" and "), &without_start_bounds(filter, page.order)),
        (Some(filter), None) => push_condition(sql.push(" and "), filter),
        (None, _) => {}
    }
    if let Some(after) = page.after {
        sql.push(&format!(" and ({}) {comparison} (", columns.join(", ")));
        push_cursor_values(&mut sql, after, is_one_namespace);
    }

    sql.push(&order).push(" limit ").bind(i64::from(page.limit));
    sql.push(&format!(") as page) as page where ahead < {}", limits::MAX_PAGE_VALUE_BYTES)).push(&order);
    sql
}

/// Appends the values of the sort columns at `cursor`, and a closing parenthesis.
fn push_cursor_values(sql: &mut SqlBuilder, cursor: &PageCursor, is_one_namespace: bool) {
    match &cursor.value {
        SortValue::None => {}
        SortValue::Time(micros) => {
            sql.bind(system_time(*micros)).push("::timestamptz, ");
        }
        SortValue::Member { rank, number, text } => {
            sql.bind(*rank).push("::int4, ").bind(number.0.clone()).push("::text::numeric, ");
            sql.bind(text.clone()).push("::text, ");
        }
    }

    if !is_one_namespace {
        sql.bind(cursor.namespace.clone()).push("::text, ");
    }
    sql.bind(cursor.key.clone()).push("::text)");
}

/// Returns `filter` without the time bounds at which a list in `order` starts. A cursor's entry
/// matches the filter, so the cursor implies these bounds. Given both, a B-tree scan may start at
/// the bound, and read the index entries of all earlier pages.
fn without_start_bounds(filter: &Expr, order: &ListOrder) -> Expr {
    let sorted_by = match order.field {
        SortField::CreatedAt => Some(TimeField::Created),
        SortField::UpdatedAt => Some(TimeField::Updated),
        SortField::Key | SortField::Metadata(_) => None,
    };

    match filter {
        Expr::All(parts) => Expr::All(parts.iter().map(|part| without_start_bounds(part, order)).collect()),
        Expr::Predicate(Predicate::Time(field, comparison, _))
            if sorted_by == Some(*field)
                && matches!(comparison, Comparison::Less | Comparison::LessOrEqual) == order.descending =>
        {
            Expr::All(Vec::new())
        }
        Expr::Any(_) | Expr::Not(_) | Expr::Predicate(_) => filter.clone(),
    }
}

/// Appends lateral joins that split the member at `path` into three columns, none of them null:
///
/// - `sort_rank` orders the kinds: numbers, times, other strings, booleans. Any other value counts
///   as missing, and comes last in both directions.
/// - `sort_number` is the number, the time in nanoseconds, or 0.
/// - `sort_text` is the other string, the boolean, or empty.
///
/// `offset 0` keeps the planner from evaluating an expression once for each use.
fn push_member_columns(sql: &mut SqlBuilder, path: &[String], descending: bool) {
    sql.push(", lateral (select metadata");
    for name in path {
        sql.push(" -> ").bind(name.clone()).push("::text");
    }

    let missing_rank = if descending { 0 } else { 5 };
    sql.push(&format!(
        " offset 0) as found(member), \
         lateral (select jsonb_typeof(member), case when jsonb_typeof(member) in ('string', 'boolean') \
           then member #>> '{{}}' end collate \"C\" offset 0) as extracted(kind, string), \
         lateral (select {INSTANT_NANOS} offset 0) as parsed(nanos), \
         lateral (select \
           case when kind = 'number' then 1 when nanos is not null then 2 when kind = 'string' then 3 \
             when kind = 'boolean' then 4 else {missing_rank} end, \
           case when kind = 'number' then member::numeric else coalesce(nanos, 0) end, \
           coalesce(case when nanos is null then string end, '') collate \"C\" \
         ) as sorted(sort_rank, sort_number, sort_text)"
    ));
}

fn sort_value(field: &SortField, entry: &Entry, row: &Row) -> Result<SortValue, tokio_postgres::Error> {
    let time = |time: &str| SortValue::Time(time.parse::<jiff::Timestamp>().map_or(0, |time| time.as_microsecond()));
    Ok(match field {
        SortField::Key => SortValue::None,
        SortField::CreatedAt => time(&entry.created_at),
        SortField::UpdatedAt => time(&entry.updated_at),
        SortField::Metadata(_) => SortValue::Member {
            rank: row.try_get("sort_rank")?,
            number: Decimal(row.try_get("sort_digits")?),
            text: row.try_get("sort_text")?,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_replaces_only_the_required_start_bound_of_the_sort_field() {
        let time = |field, comparison| Expr::Predicate(Predicate::Time(field, comparison, 7));
        let from = time(TimeField::Created, Comparison::Greater);
        let until = time(TimeField::Created, Comparison::Less);
        let others = Expr::All(vec![
            time(TimeField::Updated, Comparison::Greater),
            Expr::Any(vec![from.clone(), until.clone()]),
            Expr::Not(Box::new(from.clone())),
        ]);
        let all = |from: &Expr, until: &Expr| Expr::All(vec![from.clone(), until.clone(), others.clone()]);
        let filter = all(&from, &until);
        let always = Expr::All(Vec::new());
        let rewritten = |field, descending| without_start_bounds(&filter, &ListOrder { field, descending });
        assert_eq!(rewritten(SortField::CreatedAt, false), all(&always, &until));
        assert_eq!(rewritten(SortField::CreatedAt, true), all(&from, &always));
        assert_eq!(rewritten(SortField::Key, false), filter);
    }

    #[test]
    fn decimals_compare_numerically() {
        let ascending = "-100 -10.5 -10 -9.99 -0.5 -0.05 0 0.05 0.5 2 2.5 10 9007199254740992 9007199254740993";
        let decimals: Vec<Decimal> = ascending.split(' ').map(|digits| Decimal(digits.to_owned())).collect();
        for (i, left) in decimals.iter().enumerate() {
            for (j, right) in decimals.iter().enumerate() {
                assert_eq!(left.cmp(right), i.cmp(&j), "{left:?} and {right:?}");
            }
        }
    }
}
