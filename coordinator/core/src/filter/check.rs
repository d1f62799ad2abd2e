//! Validates a client's filter and converts it to an [`Expr`]. Also enforces the size limits that
//! bound a filter's cost on the workers.

use super::{Bound, Comparison, Expr, MetadataPath, PathSegment, Predicate, TimeField, parse_instant};
use atoll_proto::api::filter::{Filter, FilterClause, FilterRange, MAX_NESTED_FILTERS};
use atoll_proto::api::problem::FieldError;
use atoll_proto::types::limits;
use atoll_proto::types::metadata_path::parse_path;
use serde::Serialize;
use serde_json::Value;

/// The start of the year 0000, in microseconds since the Unix epoch. RFC 3339 cannot express
/// earlier times, and PostgreSQL supports only some of them.
const YEAR_ZERO_MICROS: i64 = -62_167_219_200_000_000;

/// A timestamp operand of a filter.
struct FilterTime {
    /// Microseconds since the Unix epoch, rounded down.
    micros: i64,
    /// Whether the timestamp has a sub-microsecond part. Entries have microsecond precision, so no
    /// entry equals such a timestamp.
    has_sub_micros: bool,
}

impl FilterTime {
    fn parse(text: &str) -> Option<Self> {
        let nanos = text.parse::<jiff::Timestamp>().ok()?.as_nanosecond();
        let micros = i64::try_from(nanos.div_euclid(1_000)).ok().filter(|micros| *micros >= YEAR_ZERO_MICROS)?;
        Some(Self { micros, has_sub_micros: nanos.rem_euclid(1_000) > 0 })
    }
}

/// Validates `filter` and returns its typed expression. `pointer` is the JSON Pointer of the filter
/// in the request body.
///
/// # Errors
///
/// Returns the invalid clauses and exceeded limits, each with its JSON Pointer. The list of invalid
/// clauses is capped, so it may be incomplete.
pub fn check(filter: &Filter, pointer: &str) -> Result<Expr, Vec<FieldError>> {
    let mut checker =
        FilterChecker { conditions: 0, nested: 0, values: 0, bytes: 0, path_segments: 0, errors: Vec::new() };
    let expr = checker.check_filter(filter, pointer, 1);

    let totals = [
        (checker.conditions, limits::MAX_FILTER_CONDITIONS, "conditions"),
        (checker.nested, MAX_NESTED_FILTERS, "nested filters"),
        (checker.values, limits::MAX_FILTER_TOTAL_VALUES, "values across all metadata lists"),
        (
            checker.bytes,
            limits::MAX_FILTER_BYTES,
            "bytes of conditions, counting a path once for each value in its list,",
        ),
        (
            checker.path_segments,
            limits::MAX_FILTER_PATH_SEGMENTS,
            "path segments across all exists, prefix, contains and range bounds",
        ),
    ];
    for (count, max, unit) in totals {
        if count > max {
            let detail = format!("at most {max} {unit} are allowed");
            checker.errors.push(FieldError { pointer: pointer.to_owned(), detail });
        }
    }

    if checker.errors.is_empty() { Ok(expr) } else { Err(checker.errors) }
}

/// Walks a filter, collecting errors and the totals that the limits apply to. An invalid clause
/// yields a placeholder expression, so that one pass can report several errors.
struct FilterChecker {
    conditions: usize,
    /// The number of nested filters.
    nested: usize,
    /// The total for [`limits::MAX_FILTER_TOTAL_VALUES`].
    values: usize,
    /// The total for [`limits::MAX_FILTER_BYTES`].
    bytes: usize,
    /// The total for [`limits::MAX_FILTER_PATH_SEGMENTS`].
    path_segments: usize,
    errors: Vec<FieldError>,
}

enum FilterField {
    Metadata(MetadataPath),
    Tags,
    Key,
    Value,
    Time(TimeField),
}

impl FilterChecker {
    fn check_filter(&mut self, filter: &Filter, pointer: &str, depth: usize) -> Expr {
        if depth > limits::MAX_FILTER_DEPTH {
            self.reject(pointer, format!("filters may be nested at most {} levels deep", limits::MAX_FILTER_DEPTH));
            return Expr::All(Vec::new());
        }

        let mut conjuncts = self.check_clauses(&filter.must, &format!("{pointer}/must"), depth);
        if let Some(should) = &filter.should {
            let alternatives = self.check_clauses(should, &format!("{pointer}/should"), depth);
            conjuncts.push(Expr::Any(alternatives));
        }

        let excluded = self.check_clauses(&filter.must_not, &format!("{pointer}/must_not"), depth);
        conjuncts.extend(excluded.into_iter().map(negate));

        Expr::All(conjuncts)
    }

    fn check_clauses(&mut self, clauses: &[FilterClause], pointer: &str, depth: usize) -> Vec<Expr> {
        let indexed = clauses.iter().enumerate();
        indexed.map(|(i, clause)| self.check_clause(clause, &format!("{pointer}/{i}"), depth)).collect()
    }

    fn check_clause(&mut self, clause: &FilterClause, pointer: &str, depth: usize) -> Expr {
        // Once a limit is exceeded, the filter will be rejected, so skip the remaining clauses.
        if self.conditions > limits::MAX_FILTER_CONDITIONS || self.nested > MAX_NESTED_FILTERS {
            return Expr::All(Vec::new());
        }

        let operators = count_operators(clause);
        if let Some(filter) = &clause.filter {
            self.nested += 1;
            if clause.field.is_some() || operators > 0 {
                self.reject(pointer, "a nested filter cannot be combined with a field or an operator");
            }
            return self.check_filter(filter, &format!("{pointer}/filter"), depth + 1);
        }

        self.conditions += 1;
        let Some(field) = &clause.field else {
            return self.reject_expr(pointer, "a condition needs a field");
        };
        if operators != 1 {
            return self.reject_expr(
                pointer,
                "a condition needs exactly one of eq, ne, in, not_in, range, exists, any, all, prefix, contains",
            );
        }

        let field_bytes = json_bytes(field);
        let field = match parse_field(field) {
            Ok(field) => field,
            Err(detail) => return self.reject_expr(&format!("{pointer}/field"), &detail),
        };

        self.bytes += json_bytes(clause);
        let list = [&clause.one_of, &clause.not_in, &clause.any, &clause.all].into_iter().flatten().next();
        if let (FilterField::Metadata(_), Some(values)) = (&field, list) {
            self.values += values.len();
            self.bytes += values.len() * field_bytes;
        }

        self.check_operator(field, clause, pointer)
    }

    /// Builds the expression for a condition that has exactly one operator.
    fn check_operator(&mut self, field: FilterField, clause: &FilterClause, pointer: &str) -> Expr {
        debug_assert_eq!(count_operators(clause), 1, "any other condition was already rejected");

        let FilterClause { eq, ne, one_of, not_in, range, exists, any, all, prefix, contains, .. } = clause;
        let pointer_to = |operator: &str| format!("{pointer}/{operator}");

        if let Some(value) = eq {
            return self.check_equality(&field, std::slice::from_ref(value), &pointer_to("eq"));
        }
        if let Some(value) = ne {
            return negate(self.check_equality(&field, std::slice::from_ref(value), &pointer_to("ne")));
        }
        if let Some(values) = one_of {
            return self.check_equality(&field, values, &pointer_to("in"));
        }
        if let Some(values) = not_in {
            return negate(self.check_equality(&field, values, &pointer_to("not_in")));
        }

        if let Some(range) = range {
            return self.check_range(&field, range, &pointer_to("range"));
        }
        if let Some(should_exist) = exists {
            let expr = self.check_exists(field);
            return if *should_exist { expr } else { negate(expr) };
        }

        // A path with `[]` leads to a list of values, which `any` and `all` treat like an array.
        if matches!(&field, FilterField::Metadata(path) if path.contains(&PathSegment::AnyElement)) {
            if let Some(values) = any {
                return self.check_equality(&field, values, &pointer_to("any"));
            }
            if let Some(values) = all {
                return self.check_each_equality(&field, values, &pointer_to("all"));
            }
        }
        if let Some(values) = any {
            let expr =
                self.check_containment(&field, values, &pointer_to("any"), Predicate::MetadataAny, Predicate::TagsAny);
            return if values.is_empty() { Expr::Any(Vec::new()) } else { expr };
        }
        if let Some(values) = all {
            let expr =
                self.check_containment(&field, values, &pointer_to("all"), Predicate::MetadataAll, Predicate::TagsAll);
            return if values.is_empty() { Expr::All(Vec::new()) } else { expr };
        }

        if let Some(text) = contains {
            return self.check_contains(field, text.clone(), &pointer_to("contains"));
        }
        let text = prefix.clone().unwrap_or_default();
        self.check_prefix(field, text, &pointer_to("prefix"))
    }

    fn check_exists(&mut self, field: FilterField) -> Expr {
        match field {
            FilterField::Metadata(path) => Expr::Predicate(Predicate::MetadataExists(self.count_segments(&path))),
            FilterField::Tags => Expr::Predicate(Predicate::TagsExist),
            FilterField::Value => Expr::Predicate(Predicate::ValueExists),
            FilterField::Key | FilterField::Time(_) => Expr::All(Vec::new()),
        }
    }

    /// Builds the expression for `eq` and `in`. The caller negates it for `ne` and `not_in`.
    fn check_equality(&mut self, field: &FilterField, values: &[Value], pointer: &str) -> Expr {
        if values.is_empty() {
            return Expr::Any(Vec::new());
        }
        if !self.check_list_length(values, pointer) {
            return Expr::All(Vec::new());
        }

        match field {
            FilterField::Metadata(path) => {
                self.check_scalars(values, pointer);
                match values {
                    [value] => Expr::Predicate(Predicate::MetadataEq(path.clone(), value.clone())),
                    _ => Expr::Predicate(Predicate::MetadataIn(path.clone(), values.to_vec())),
                }
            }
            FilterField::Tags => Expr::Predicate(Predicate::TagsAny(self.sorted_strings(values, pointer))),
            FilterField::Key => Expr::Predicate(Predicate::KeyIn(self.sorted_strings(values, pointer))),
            FilterField::Value => Expr::Predicate(Predicate::ValueIn(self.sorted_strings(values, pointer))),
            FilterField::Time(time) => {
                let times = values.iter().filter_map(|value| self.check_time(value, pointer));

                let mut times: Vec<i64> = times.filter(|time| !time.has_sub_micros).map(|time| time.micros).collect();
                times.sort_unstable();
                Expr::Predicate(Predicate::TimeIn(*time, times))
            }
        }
    }

    /// Builds a conjunction with one `eq` per value. Each counts as a condition.
    fn check_each_equality(&mut self, field: &FilterField, values: &[Value], pointer: &str) -> Expr {
        self.conditions += values.len().saturating_sub(1);
        if self.conditions > limits::MAX_FILTER_CONDITIONS || self.bytes > limits::MAX_FILTER_BYTES {
            return Expr::All(Vec::new());
        }

        Expr::All(values.chunks(1).map(|value| self.check_equality(field, value, pointer)).collect())
    }

    fn check_range(&mut self, field: &FilterField, range: &FilterRange, pointer: &str) -> Expr {
        let FilterRange { gt, gte, lt, lte } = range;
        let bounds = [
            ("gt", Comparison::Greater, gt),
            ("gte", Comparison::GreaterOrEqual, gte),
            ("lt", Comparison::Less, lt),
            ("lte", Comparison::LessOrEqual, lte),
        ];

        let mut conjuncts = Vec::new();
        let mut metadata_bounds = Vec::new();
        for (name, comparison, bound) in bounds {
            let Some(bound) = bound else { continue };
            let pointer = format!("{pointer}/{name}");
            if let (FilterField::Metadata(path), Some(checked)) = (field, metadata_bound(bound)) {
                self.check_no_nul(bound.as_str().unwrap_or_default(), &pointer);
                self.path_segments += path.len();
                metadata_bounds.push((comparison, checked));
            } else {
                conjuncts.push(self.check_column_bound(field, comparison, bound, &pointer));
            }
        }

        // The bounds form one predicate, because the same array element must satisfy them all.
        if let FilterField::Metadata(path) = field
            && !metadata_bounds.is_empty()
        {
            return Expr::Predicate(Predicate::MetadataRange(path.clone(), metadata_bounds));
        }
        if conjuncts.is_empty() {
            return self.reject_expr(pointer, "a range needs at least one of gt, gte, lt, lte");
        }

        Expr::All(conjuncts)
    }

    /// Builds the comparison for the key or a timestamp, and rejects any other bound.
    fn check_column_bound(
        &mut self,
        field: &FilterField,
        comparison: Comparison,
        bound: &Value,
        pointer: &str,
    ) -> Expr {
        match (field, bound) {
            (FilterField::Key, Value::String(text)) => {
                self.check_no_nul(text, pointer);
                Expr::Predicate(Predicate::Key(comparison, text.clone()))
            }
            (FilterField::Time(field), bound) => {
                let Some(FilterTime { micros, has_sub_micros }) = self.check_time(bound, pointer) else {
                    return Expr::All(Vec::new());
                };

                let comparison = match comparison {
                    // The bound was rounded down to a whole microsecond. Adjust the operator so
                    // that the same entries match.
                    Comparison::Less if has_sub_micros => Comparison::LessOrEqual,
                    Comparison::GreaterOrEqual if has_sub_micros => Comparison::Greater,
                    Comparison::Greater | Comparison::GreaterOrEqual | Comparison::Less | Comparison::LessOrEqual => {
                        comparison
                    }
                };
                Expr::Predicate(Predicate::Time(*field, comparison, micros))
            }
            (FilterField::Tags, _) => self.reject_expr(pointer, "range is not supported for tags"),
            (FilterField::Value, _) => self.reject_expr(pointer, "range is not supported for the value"),
            (FilterField::Metadata(_), _) => self.reject_expr(pointer, "a metadata bound must be a number or a string"),
            (FilterField::Key, _) => self.reject_expr(pointer, "a key bound must be a string"),
        }
    }

    fn check_time(&mut self, value: &Value, pointer: &str) -> Option<FilterTime> {
        let time = value.as_str().and_then(FilterTime::parse);
        if time.is_none() {
            let detail = "expected an RFC 3339 timestamp such as 2026-01-31T12:00:00Z, between 0000-01-01 and \
                 9999-12-30T22:00:00Z";
            self.reject(pointer, detail);
        }
        time
    }

    /// Counts `path` toward the segment limit and returns a copy. The limit covers paths that the
    /// SQL text traverses segment by segment.
    fn count_segments(&mut self, path: &MetadataPath) -> MetadataPath {
        self.path_segments += path.len();
        path.clone()
    }

    /// Builds the expression for `any` or `all`, with the predicate that fits the field.
    fn check_containment(
        &mut self,
        field: &FilterField,
        values: &[Value],
        pointer: &str,
        metadata_predicate: fn(MetadataPath, Vec<Value>) -> Predicate,
        tags_predicate: fn(Vec<String>) -> Predicate,
    ) -> Expr {
        if !self.check_list_length(values, pointer) {
            return Expr::All(Vec::new());
        }

        match field {
            FilterField::Metadata(path) => {
                self.check_scalars(values, pointer);
                Expr::Predicate(metadata_predicate(path.clone(), values.to_vec()))
            }
            FilterField::Tags => Expr::Predicate(tags_predicate(self.sorted_strings(values, pointer))),
            FilterField::Key | FilterField::Value | FilterField::Time(_) => {
                self.reject_expr(pointer, "any and all apply only to tags and metadata arrays")
            }
        }
    }

    fn check_prefix(&mut self, field: FilterField, text: String, pointer: &str) -> Expr {
        self.check_no_nul(&text, pointer);

        match field {
            FilterField::Metadata(path) => Expr::Predicate(Predicate::MetadataPrefix(self.count_segments(&path), text)),
            FilterField::Tags => Expr::Predicate(Predicate::TagsPrefix(text)),
            FilterField::Key => Expr::Predicate(Predicate::KeyPrefix(text)),
            FilterField::Value => Expr::Predicate(Predicate::ValuePrefix(text)),
            FilterField::Time(_) => self.reject_expr(pointer, "prefix is not supported for timestamps"),
        }
    }

    fn check_contains(&mut self, field: FilterField, text: String, pointer: &str) -> Expr {
        self.check_no_nul(&text, pointer);

        Expr::Predicate(match field {
            FilterField::Metadata(path) => Predicate::MetadataContains(self.count_segments(&path), text),
            FilterField::Tags => Predicate::TagsContains(text),
            FilterField::Key => Predicate::KeyContains(text),
            FilterField::Value => Predicate::ValueContains(text),
            FilterField::Time(_) => return self.reject_expr(pointer, "contains is not supported for timestamps"),
        })
    }

    fn check_list_length(&mut self, values: &[Value], pointer: &str) -> bool {
        let fits = values.len() <= limits::MAX_FILTER_LIST_VALUES;
        if !fits {
            let detail =
                format!("at most {} values are allowed, {} given", limits::MAX_FILTER_LIST_VALUES, values.len());
            self.reject(pointer, detail);
        }
        fits
    }

    fn check_scalars(&mut self, values: &[Value], pointer: &str) {
        for value in values {
            match value {
                Value::Array(_) | Value::Object(_) => {
                    self.reject(pointer, "only strings, numbers, booleans and null can be compared")
                }
                Value::String(text) => self.check_no_nul(text, pointer),
                Value::Null | Value::Bool(_) | Value::Number(_) => {}
            }
        }
    }

    /// Validates that all values are strings, and returns the distinct ones sorted, to allow binary search.
    fn sorted_strings(&mut self, values: &[Value], pointer: &str) -> Vec<String> {
        let mut texts = Vec::with_capacity(values.len());
        for value in values {
            match value.as_str() {
                Some(text) => {
                    self.check_no_nul(text, pointer);
                    texts.push(text.to_owned());
                }
                None => self.reject(pointer, "expected a string"),
            }
        }

        texts.sort_unstable();
        texts.dedup();
        texts
    }

    fn check_no_nul(&mut self, text: &str, pointer: &str) {
        if text.contains('\0') {
            self.reject(pointer, "text must not contain NUL");
        }
    }

    fn reject(&mut self, pointer: &str, detail: impl Into<String>) {
        // Cap the error list, because each of 1,000 values could be invalid.
        if self.errors.len() < limits::MAX_FILTER_CONDITIONS {
            self.errors.push(FieldError { pointer: pointer.to_owned(), detail: detail.into() });
        }
    }

    /// Records an error and returns a placeholder expression.
    fn reject_expr(&mut self, pointer: &str, detail: &str) -> Expr {
        self.reject(pointer, detail);
        Expr::All(Vec::new())
    }
}

fn count_operators(clause: &FilterClause) -> usize {
    let FilterClause { filter: _, field: _, eq, ne, one_of, not_in, range, exists, any, all, prefix, contains } =
        clause;
    let operators = [
        eq.is_some(),
        ne.is_some(),
        one_of.is_some(),
        not_in.is_some(),
        range.is_some(),
        exists.is_some(),
        any.is_some(),
        all.is_some(),
        prefix.is_some(),
        contains.is_some(),
    ];

    operators.into_iter().filter(|is_set| *is_set).count()
}

fn json_bytes(part: &impl Serialize) -> usize {
    serde_json::to_vec(part).expect("a filter that was parsed from JSON can be serialized").len()
}

fn negate(expr: Expr) -> Expr {
    Expr::Not(Box::new(expr))
}

/// Returns `None` unless `bound` is a number or a string.
fn metadata_bound(bound: &Value) -> Option<Bound> {
    if let Value::Number(number) = bound {
        return Some(Bound::Number(number.to_string()));
    }

    let text = bound.as_str()?.to_owned();
    Some(match parse_instant(&text) {
        Some(nanos) => Bound::Timestamp { text, nanos },
        None => Bound::Text(text),
    })
}

fn parse_field(field: &str) -> Result<FilterField, String> {
    match field {
        "tags" => Ok(FilterField::Tags),
        "key" => Ok(FilterField::Key),
        "value" => Ok(FilterField::Value),
        "created_at" => Ok(FilterField::Time(TimeField::Created)),
        "updated_at" => Ok(FilterField::Time(TimeField::Updated)),
        _ if field.starts_with("metadata.") => parse_path(field).map(FilterField::Metadata),
        _ => Err("field must be metadata.<path>, tags, key, value, created_at or updated_at".to_owned()),
    }
}

#[cfg(test)]
#[path = "check_tests.rs"]
mod tests;
