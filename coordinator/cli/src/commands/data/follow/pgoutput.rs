//! Parses the messages of PostgreSQL's `pgoutput` plugin, in protocol version 1 with text values.
//!
//! See "Logical Replication Message Formats" in the PostgreSQL manual.

use atoll_proto::Lsn;
use bytes::Buf;

/// One message, without the fields that the follower does not use.
#[derive(Debug, PartialEq)]
pub(super) enum Message<'a> {
    Begin {
        xid: u32,
        /// The commit time, in microseconds since 2000.
        committed_at_us: i64,
    },
    Commit {
        /// The end of the commit record.
        end: Lsn,
    },
    /// Precedes a table's first change, and its first change after a schema change.
    Relation {
        oid: u32,
        columns: Vec<RelationColumn<'a>>,
    },
    /// An insert, an update or a delete.
    Row {
        relation: u32,
        /// The former replica identity. `None` for an insert, and for an update that keeps it.
        old: Option<Vec<Datum<'a>>>,
        /// `None` for a delete.
        new: Option<Vec<Datum<'a>>>,
    },
    Truncate,
    /// Describes a type or a replication origin.
    Other,
}

/// A column of a table at the time of a change.
#[derive(Debug, PartialEq)]
pub(super) struct RelationColumn<'a> {
    pub(super) name: &'a [u8],
    pub(super) type_oid: u32,
    pub(super) is_in_identity: bool,
}

/// One value of a row.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Datum<'a> {
    Null,
    /// A TOASTed value that an update did not change.
    Unchanged,
    Text(&'a [u8]),
}

/// Returns `None` if the message is truncated or of an unknown kind.
pub(super) fn parse(mut data: &[u8]) -> Option<Message<'_>> {
    let input = &mut data;

    match input.try_get_u8().ok()? {
        b'B' => {
            let _commit_lsn = input.try_get_u64().ok()?;
            let committed_at_us = input.try_get_i64().ok()?;
            Some(Message::Begin { committed_at_us, xid: input.try_get_u32().ok()? })
        }
        b'C' => {
            let _flags = input.try_get_u8().ok()?;
            let _commit_lsn = input.try_get_u64().ok()?;
            Some(Message::Commit { end: Lsn(input.try_get_u64().ok()?) })
        }
        b'R' => parse_relation(input),
        b'I' | b'U' | b'D' => parse_row(input),
        b'T' => Some(Message::Truncate),
        b'Y' | b'O' => Some(Message::Other),
        _ => None,
    }
}

fn parse_relation<'a>(input: &mut &'a [u8]) -> Option<Message<'a>> {
    let oid = input.try_get_u32().ok()?;
    let _schema = parse_name(input)?;
    let _table = parse_name(input)?;
    let _identity_kind = input.try_get_u8().ok()?;

    let mut columns = Vec::new();
    for _ in 0..input.try_get_u16().ok()? {
        let is_in_identity = input.try_get_u8().ok()? & 1 == 1;
        let name = parse_name(input)?;
        let type_oid = input.try_get_u32().ok()?;
        let _type_modifier = input.try_get_i32().ok()?;
        columns.push(RelationColumn { name, type_oid, is_in_identity });
    }

    Some(Message::Relation { oid, columns })
}

fn parse_row<'a>(input: &mut &'a [u8]) -> Option<Message<'a>> {
    let relation = input.try_get_u32().ok()?;

    let mut old = None;
    let mut new = None;
    while let Ok(kind) = input.try_get_u8() {
        match kind {
            b'K' | b'O' => old = Some(parse_tuple(input)?),
            b'N' => new = Some(parse_tuple(input)?),
            _ => return None,
        }
    }

    (old.is_some() || new.is_some()).then_some(Message::Row { relation, old, new })
}

fn parse_tuple<'a>(input: &mut &'a [u8]) -> Option<Vec<Datum<'a>>> {
    let mut tuple = Vec::new();
    for _ in 0..input.try_get_u16().ok()? {
        let datum = match input.try_get_u8().ok()? {
            b'n' => Datum::Null,
            b'u' => Datum::Unchanged,
            b't' => {
                let length = input.try_get_u32().ok()? as usize;
                Datum::Text(input.split_off(..length)?)
            }
            _ => return None,
        };
        tuple.push(datum);
    }

    Some(tuple)
}

/// Reads a string that ends with NUL.
fn parse_name<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = input.iter().position(|byte| *byte == 0)?;
    let name = input.split_off(..length)?;
    input.advance(1);
    Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UPDATE: &[u8] = b"U\0\0\0\x07K\0\x02t\0\0\0\x01anN\0\x02t\0\0\0\x02bcu";
    const RELATION: &[u8] = b"R\0\0\0\x07public\0docs\0d\0\x01\x01id\0\0\0\0\x17\xff\xff\xff\xff";

    #[test]
    fn update_has_both_tuples() {
        let old = Some(vec![Datum::Text(b"a"), Datum::Null]);
        let new = Some(vec![Datum::Text(b"bc"), Datum::Unchanged]);
        assert_eq!(parse(UPDATE), Some(Message::Row { relation: 7, old, new }));
    }

    #[test]
    fn relation_lists_its_identity() {
        let columns = vec![RelationColumn { name: b"id", type_oid: 23, is_in_identity: true }];
        assert_eq!(parse(RELATION), Some(Message::Relation { oid: 7, columns }));
    }

    #[test]
    fn truncated_or_unknown_message_is_rejected() {
        for length in 0..RELATION.len() {
            assert_eq!(parse(&RELATION[..length]), None, "{length}");
        }
        assert_eq!(parse(&UPDATE[..UPDATE.len() - 1]), None);
        assert_eq!(parse(b"?"), None);
    }
}
