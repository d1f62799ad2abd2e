//! From a client's filter to an [`Expr`], within the limits that bound what it costs a worker.

use super::{Comparison, Expr, Path, Test, TimeField};
use atoll_proto::filter::{Clause, Filter, NESTED_FILTERS, Range};
use atoll_proto::limits;
use atoll_proto::problem::FieldError;
use serde::Serialize;
use serde_json::Value;

/// Names in a path into metadata: no JSON that is taken in is deeper.
const PATH_NAMES_MAX: usize = 128;

/// The year 0000 in microseconds since 1970: RFC 3339 knows none before it, and PostgreSQL not all of those.
const YEAR_ZERO: i64 = -62_167_219_200_000_000;

/// A time that a filter names.
struct Time {
    /// Whole microseconds since 1970.
    micros: i64,
    /// Whether it lies between that one and the next: entries have microseconds, so none has this time.
    is_between: bool,
}

impl Time {
    fn parse(text: &str) -> Option<Self> {
        let nanos = text.parse::<jiff::Timestamp>().ok()?.as_nanosecond();
        let micros = i64::try_from(nanos.div_euclid(1_000)).ok().filter(|micros| *micros >= YEAR_ZERO)?;
        Some(Self { micros, is_between: nanos.rem_euclid(1_000) > 0 })
    }
}

/// Checks a filter. `pointer` is where it stands in the request's body.
pub fn check(filter: &Filter, pointer: &str) -> Result<Expr, Vec<FieldError>> {
    let mut checker = Checker { conditions: 0, nested: 0, values: 0, bytes: 0, names: 0, errors: Vec::new() };
    let expr = checker.filter(filter, pointer, 1);
    for (count, most, what) in [
        (checker.conditions, limits::FILTER_CONDITIONS, "conditions"),
        (checker.nested, NESTED_FILTERS, "nested filters"),
        (checker.values, limits::FILTER_VALUES_IN_ALL, "values in all lists of metadata"),
        (checker.bytes, limits::FILTER_BYTES, "bytes of conditions, with a path once for each value of its list,"),
        (checker.names, limits::FILTER_NAMES_IN_ALL, "names in the paths of exists, prefix and each bound of range"),
    ] {
        if count > most {
            let detail = format!("at most {most} {what} are allowed");
            checker.errors.push(FieldError { pointer: pointer.to_owned(), detail });
        }
    }
    if checker.errors.is_empty() { Ok(expr) } else { Err(checker.errors) }
}

struct Checker {
    conditions: usize,
    /// Filters inside the filter.
    nested: usize,
    /// As [`limits::FILTER_VALUES_IN_ALL`] counts them.
    values: usize,
    /// As [`limits::FILTER_BYTES`] counts them.
    bytes: usize,
    /// As [`limits::FILTER_NAMES_IN_ALL`] counts them.
    names: usize,
    errors: Vec<FieldError>,
}

enum Field {
    Metadata(Path),
    Tags,
    Key,
    Time(TimeField),
}

impl Checker {
    fn filter(&mut self, filter: &Filter, pointer: &str, depth: usize) -> Expr {
        if depth > limits::FILTER_DEPTH {
            self.refuse(pointer, format!("filters are nested deeper than {}", limits::FILTER_DEPTH));
            return Expr::All(Vec::new());
        }
        let mut all = self.clauses(&filter.must, &format!("{pointer}/must"), depth);
        if let Some(should) = &filter.should {
            all.push(Expr::Any(self.clauses(should, &format!("{pointer}/should"), depth)));
        }
        let none = self.clauses(&filter.must_not, &format!("{pointer}/must_not"), depth);
        all.extend(none.into_iter().map(|expr| Expr::Not(Box::new(expr))));
        Expr::All(all)
    }

    fn clauses(&mut self, clauses: &[Clause], pointer: &str, depth: usize) -> Vec<Expr> {
        let each = clauses.iter().enumerate();
        each.map(|(i, clause)| self.clause(clause, &format!("{pointer}/{i}"), depth)).collect()
    }

    fn clause(&mut self, clause: &Clause, pointer: &str, depth: usize) -> Expr {
        // The first one too many is enough to refuse the filter.
        if self.conditions > limits::FILTER_CONDITIONS || self.nested > NESTED_FILTERS {
            return Expr::All(Vec::new());
        }
        let Clause { filter, field, eq, ne, one_of, not_in, range, exists, any, all, prefix } = clause;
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
        ];
        let operators = operators.into_iter().filter(|given| *given).count();
        if let Some(filter) = filter {
            self.nested += 1;
            if field.is_some() || operators > 0 {
                self.refuse(pointer, "a nested filter stands alone, without field and operator");
            }
            return self.filter(filter, &format!("{pointer}/filter"), depth + 1);
        }
        self.conditions += 1;
        let Some(field) = field else {
            return self.refused(pointer, "a condition needs a field");
        };
        if operators != 1 {
            return self.refused(
                pointer,
                "a condition needs exactly one of eq, ne, in, not_in, range, exists, any, all, prefix",
            );
        }
        let Some(field) = parse_field(field) else {
            let detail = format!(
                "field must be metadata.<path> with at most {PATH_NAMES_MAX} names, tags, key, created_at or updated_at"
            );
            return self.refused(&format!("{pointer}/field"), &detail);
        };
        self.bytes += json_bytes(clause);
        if let (Field::Metadata(path), Some(values)) = (&field, [one_of, not_in, any, all].into_iter().flatten().next())
        {
            self.values += values.len();
            self.bytes += values.len() * json_bytes(path);
        }
        let at = |operator: &str| format!("{pointer}/{operator}");
        if let Some(value) = eq {
            return self.equal(&field, std::slice::from_ref(value), &at("eq"));
        }
        if let Some(value) = ne {
            return negated(self.equal(&field, std::slice::from_ref(value), &at("ne")));
        }
        if let Some(values) = one_of {
            return self.equal(&field, values, &at("in"));
        }
        if let Some(values) = not_in {
            return negated(self.equal(&field, values, &at("not_in")));
        }
        if let Some(range) = range {
            return self.range(&field, range, &at("range"));
        }
        if let Some(wanted) = exists {
            let expr = match field {
                Field::Metadata(path) => Expr::Test(Test::MetadataExists(self.followed(&path))),
                Field::Tags => Expr::Test(Test::TagsExist),
                Field::Key | Field::Time(_) => Expr::All(Vec::new()),
            };
            return if *wanted { expr } else { negated(expr) };
        }
        if let Some(values) = any {
            let expr = self.contains(&field, values, &at("any"), Test::MetadataAny, Test::TagsAny);
            return if values.is_empty() { Expr::Any(Vec::new()) } else { expr };
        }
        if let Some(values) = all {
            let expr = self.contains(&field, values, &at("all"), Test::MetadataAll, Test::TagsAll);
            return if values.is_empty() { Expr::All(Vec::new()) } else { expr };
        }
        let text = prefix.clone().unwrap_or_default();
        self.prefix(field, text, &at("prefix"))
    }

    /// `eq` and `in`, and, negated by the caller, `ne` and `not_in`.
    fn equal(&mut self, field: &Field, values: &[Value], pointer: &str) -> Expr {
        if values.is_empty() {
            return Expr::Any(Vec::new());
        }
        if !self.count_fits(values, pointer) {
            return Expr::All(Vec::new());
        }
        match field {
            Field::Metadata(path) => {
                self.scalars(values, pointer);
                match values {
                    [value] => Expr::Test(Test::MetadataIs(path.clone(), value.clone())),
                    _ => Expr::Test(Test::MetadataIn(path.clone(), values.to_vec())),
                }
            }
            Field::Tags => Expr::Test(Test::TagsAny(self.texts(values, pointer))),
            Field::Key => Expr::Test(Test::KeyIn(self.texts(values, pointer))),
            Field::Time(time) => {
                let times = values.iter().filter_map(|value| self.time(value, pointer));
                let mut times: Vec<i64> = times.filter(|time| !time.is_between).map(|time| time.micros).collect();
                times.sort_unstable();
                Expr::Test(Test::TimeIn(*time, times))
            }
        }
    }

    fn range(&mut self, field: &Field, range: &Range, pointer: &str) -> Expr {
        let Range { gt, gte, lt, lte } = range;
        let bounds = [
            ("gt", Comparison::Greater, gt),
            ("gte", Comparison::GreaterOrEqual, gte),
            ("lt", Comparison::Less, lt),
            ("lte", Comparison::LessOrEqual, lte),
        ];
        let mut all = Vec::new();
        for (name, comparison, bound) in bounds {
            if let Some(bound) = bound {
                all.push(self.bound(field, comparison, bound, &format!("{pointer}/{name}")));
            }
        }
        if all.is_empty() {
            return self.refused(pointer, "a range needs at least one of gt, gte, lt, lte");
        }
        Expr::All(all)
    }

    fn bound(&mut self, field: &Field, comparison: Comparison, bound: &Value, pointer: &str) -> Expr {
        match (field, bound) {
            (Field::Metadata(path), Value::Number(number)) => {
                Expr::Test(Test::MetadataNumber(self.followed(path), comparison, number.to_string()))
            }
            (Field::Metadata(path), Value::String(text)) => {
                self.no_nul(text, pointer);
                Expr::Test(Test::MetadataText(self.followed(path), comparison, text.clone()))
            }
            (Field::Key, Value::String(text)) => {
                self.no_nul(text, pointer);
                Expr::Test(Test::Key(comparison, text.clone()))
            }
            (Field::Time(field), bound) => {
                let Some(Time { micros, is_between }) = self.time(bound, pointer) else { return Expr::All(Vec::new()) };
                let comparison = match comparison {
                    // The last microsecond before a time that lies between two is earlier, and no other is between.
                    Comparison::Less if is_between => Comparison::LessOrEqual,
                    Comparison::GreaterOrEqual if is_between => Comparison::Greater,
                    Comparison::Greater | Comparison::GreaterOrEqual | Comparison::Less | Comparison::LessOrEqual => {
                        comparison
                    }
                };
                Expr::Test(Test::Time(*field, comparison, micros))
            }
            (Field::Tags, _) => self.refused(pointer, "tags have no range"),
            (Field::Metadata(_), _) => self.refused(pointer, "a bound is a number or text"),
            (Field::Key, _) => self.refused(pointer, "a bound of key is text"),
        }
    }

    fn time(&mut self, value: &Value, pointer: &str) -> Option<Time> {
        let time = value.as_str().and_then(Time::parse);
        if time.is_none() {
            let detail =
                "a time is RFC 3339 text such as 2026-01-31T12:00:00Z, from 0000-01-01 to 9999-12-30T22:00:00Z";
            self.refuse(pointer, detail);
        }
        time
    }

    /// Counts a path that a statement follows name by name.
    fn followed(&mut self, path: &Path) -> Path {
        self.names += path.len();
        path.clone()
    }

    fn contains(
        &mut self,
        field: &Field,
        values: &[Value],
        pointer: &str,
        of_metadata: fn(Path, Vec<Value>) -> Test,
        of_tags: fn(Vec<String>) -> Test,
    ) -> Expr {
        if !self.count_fits(values, pointer) {
            return Expr::All(Vec::new());
        }
        match field {
            Field::Metadata(path) => {
                self.scalars(values, pointer);
                Expr::Test(of_metadata(path.clone(), values.to_vec()))
            }
            Field::Tags => Expr::Test(of_tags(self.texts(values, pointer))),
            Field::Key | Field::Time(_) => {
                self.refused(pointer, "any and all are for tags and for arrays in the metadata")
            }
        }
    }

    fn prefix(&mut self, field: Field, text: String, pointer: &str) -> Expr {
        self.no_nul(&text, pointer);
        match field {
            Field::Metadata(path) => Expr::Test(Test::MetadataPrefix(self.followed(&path), text)),
            Field::Tags => Expr::Test(Test::TagsPrefix(text)),
            Field::Key => Expr::Test(Test::KeyPrefix(text)),
            Field::Time(_) => self.refused(pointer, "times have no prefix"),
        }
    }

    fn count_fits(&mut self, values: &[Value], pointer: &str) -> bool {
        let fits = values.len() <= limits::FILTER_VALUES;
        if !fits {
            self.refuse(
                pointer,
                format!("at most {} values are allowed, {} given", limits::FILTER_VALUES, values.len()),
            );
        }
        fits
    }

    fn scalars(&mut self, values: &[Value], pointer: &str) {
        for value in values {
            match value {
                Value::Array(_) | Value::Object(_) => {
                    self.refuse(pointer, "only text, numbers, true, false and null compare")
                }
                Value::String(text) => self.no_nul(text, pointer),
                Value::Null | Value::Bool(_) | Value::Number(_) => {}
            }
        }
    }

    /// In their order, so that one is quickly found among a thousand.
    fn texts(&mut self, values: &[Value], pointer: &str) -> Vec<String> {
        let mut texts = Vec::with_capacity(values.len());
        for value in values {
            match value.as_str() {
                Some(text) => {
                    self.no_nul(text, pointer);
                    texts.push(text.to_owned());
                }
                None => self.refuse(pointer, "text expected"),
            }
        }
        texts.sort_unstable();
        texts
    }

    fn no_nul(&mut self, text: &str, pointer: &str) {
        if text.contains('\0') {
            self.refuse(pointer, "text must not contain NUL");
        }
    }

    fn refuse(&mut self, pointer: &str, detail: impl Into<String>) {
        // Each of a thousand values may have a fault, and nobody reads so many.
        if self.errors.len() < limits::FILTER_CONDITIONS {
            self.errors.push(FieldError { pointer: pointer.to_owned(), detail: detail.into() });
        }
    }

    fn refused(&mut self, pointer: &str, detail: &str) -> Expr {
        self.refuse(pointer, detail);
        Expr::All(Vec::new())
    }
}

fn json_bytes(part: &impl Serialize) -> usize {
    serde_json::to_vec(part).expect("a filter was JSON before").len()
}

fn negated(expr: Expr) -> Expr {
    Expr::Not(Box::new(expr))
}

fn parse_field(field: &str) -> Option<Field> {
    match field {
        "tags" => Some(Field::Tags),
        "key" => Some(Field::Key),
        "created_at" => Some(Field::Time(TimeField::Created)),
        "updated_at" => Some(Field::Time(TimeField::Updated)),
        _ => {
            // One too many is enough to refuse it.
            let names = field.strip_prefix("metadata.")?.split('.').take(PATH_NAMES_MAX + 1);
            let path: Path = names.map(str::to_owned).collect();
            let valid =
                path.len() <= PATH_NAMES_MAX && path.iter().all(|name| !name.is_empty() && !name.contains('\0'));
            valid.then_some(Field::Metadata(path))
        }
    }
}

#[cfg(test)]
#[path = "check_tests.rs"]
mod tests;
