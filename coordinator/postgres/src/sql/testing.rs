//! Compares rendered statements with the files in `snapshots/`.
//!
//! A snapshot's line breaks and indentation come from this module, so they do not depend on the
//! statement's own whitespace.

#![allow(clippy::unwrap_used)]
use super::ShardTable;
use atoll_proto::{CollectionName, CollectionSettings};
use std::ops::Range;

const MAX_LINE_CHARS: usize = 100;
const INDENT_CHARS: usize = 4;
const CLAUSES: [&str; 10] =
    ["select ", "from ", "left join ", "join ", "where ", "order by ", "limit ", "on conflict ", "set ", "returning "];

/// A place for a line break. The kinds that bind least come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LineBreak {
    Union,
    Clause,
    Comma,
    CaseBranch,
    Or,
    And,
}

/// Returns the table `entries` in `schema`.
pub(super) fn table_in(schema: &str, settings: &CollectionSettings) -> ShardTable {
    let name = CollectionName::parse("entries").expect("the name is valid");
    ShardTable::in_schema(schema, &name, settings)
}

pub(super) fn table_with_vectors() -> ShardTable {
    table_in("s0003_g1", &CollectionSettings::memory_entries())
}

pub(super) fn table_without_vectors() -> ShardTable {
    table_in("s0003_g1", &CollectionSettings { dimensions: None, ..CollectionSettings::memory_entries() })
}

/// Fails if `sql` differs from `snapshots/{name}.snap` in more than whitespace.
pub(super) fn assert_sql_snapshot(name: &str, sql: &str) {
    let mut lines = Vec::new();
    lay_out(&one_line(sql), 0, &mut lines);

    let mut settings = insta::Settings::clone_current();
    settings.set_prepend_module_to_snapshot(false);
    settings.set_omit_expression(true);
    settings.bind(|| insta::assert_snapshot!(name, lines.join("\n")));
}

/// Separates the words of `sql` by single spaces, with none on the inner side of a parenthesis.
pub(super) fn one_line(sql: &str) -> String {
    let words: Vec<&str> = sql.split_whitespace().collect();
    words.join(" ").replace("( ", "(").replace(" )", ")")
}

/// Appends `sql` to `lines`. A long text is split at its weakest breaks, or else inside its longest
/// parenthesized group.
fn lay_out(sql: &str, indent: usize, lines: &mut Vec<String>) {
    let margin = " ".repeat(indent);
    let is_long = indent + sql.len() > MAX_LINE_CHARS;
    let spaces = top_level_spaces(sql);
    let weakest = spaces.iter().filter_map(|space| line_break(sql, *space)).min();

    if is_long && let Some(kind) = weakest {
        let ends = spaces.into_iter().filter(|space| line_break(sql, *space) == Some(kind)).chain([sql.len()]);
        let continuation = if kind <= LineBreak::Clause { indent } else { indent + INDENT_CHARS };
        let fill_chars = if kind == LineBreak::Comma { MAX_LINE_CHARS.saturating_sub(continuation) } else { 0 };

        for piece in pieces(ends, fill_chars) {
            let piece_indent = if piece.start == 0 { indent } else { continuation };
            lay_out(&sql[piece], piece_indent, lines);
        }
    } else if is_long && let Some(group) = top_level_groups(sql).into_iter().max_by_key(|group| group.len()) {
        lines.push(format!("{margin}{}", &sql[..group.start]));
        lay_out(&sql[group.clone()], indent + INDENT_CHARS, lines);
        lines.push(format!("{margin}{}", &sql[group.end..]));
    } else {
        lines.push(format!("{margin}{sql}"));
    }
}

/// Returns the ranges between the spaces at `ends`. Joins neighbours up to a length of `fill_chars`.
fn pieces(ends: impl Iterator<Item = usize>, fill_chars: usize) -> Vec<Range<usize>> {
    let mut pieces: Vec<Range<usize>> = Vec::new();
    let mut start = 0;
    for end in ends {
        match pieces.last_mut() {
            Some(last) if end - last.start <= fill_chars => last.end = end,
            _ => pieces.push(start..end),
        }
        start = end + 1;
    }

    pieces
}

/// Classifies the space at the offset `space`. Returns `None` if no line may end there.
fn line_break(sql: &str, space: usize) -> Option<LineBreak> {
    let before = &sql[..space];
    let after = &sql[space + 1..];

    let starts_clause = CLAUSES.iter().any(|clause| after.starts_with(clause));
    let continues_keyword = before.ends_with("left") || before.ends_with("is distinct");
    let starts_cte = before.ends_with(',') && after.split_once(' ').is_some_and(|(_, rest)| rest.starts_with("as ("));
    let is_in_between = before.rsplit(' ').nth(1) == Some("between");

    if before.ends_with("union all") || after.starts_with("union all ") {
        Some(LineBreak::Union)
    } else if (starts_clause && !continues_keyword) || starts_cte {
        Some(LineBreak::Clause)
    } else if before.ends_with(',') {
        Some(LineBreak::Comma)
    } else if after.starts_with("when ") || after.starts_with("else ") {
        Some(LineBreak::CaseBranch)
    } else if after.starts_with("or ") {
        Some(LineBreak::Or)
    } else if after.starts_with("and ") && !is_in_between {
        Some(LineBreak::And)
    } else {
        None
    }
}

/// Returns the offsets of the spaces outside all parentheses.
fn top_level_spaces(sql: &str) -> Vec<usize> {
    let groups = top_level_groups(sql);
    let spaces = sql.match_indices(' ').map(|(offset, _)| offset);
    spaces.filter(|offset| !groups.iter().any(|group| group.contains(offset))).collect()
}

/// Returns the ranges inside the outermost parentheses.
fn top_level_groups(sql: &str) -> Vec<Range<usize>> {
    let mut groups = Vec::new();
    let mut open_starts = Vec::new();
    for (offset, parenthesis) in sql.match_indices(['(', ')']) {
        if parenthesis == "(" {
            open_starts.push(offset + 1);
            continue;
        }

        let start = open_starts.pop().expect("the parentheses are balanced");
        if open_starts.is_empty() {
            groups.push(start..offset);
        }
    }

    groups
}
