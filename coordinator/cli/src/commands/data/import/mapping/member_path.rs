//! Paths into a JSON column, such as `payload.user_id`.

use crate::commands::data::import::field::{EntryField, to_cell};
use crate::commands::data::import::table::Cells;
use serde_json::value::RawValue;

/// A member of a JSON column, which an option names in place of a column.
#[derive(Debug)]
pub(super) struct MemberPath {
    /// The path as the option states it.
    pub(super) name: String,
    pub(super) column: String,
    members: Vec<String>,
}

impl MemberPath {
    /// Returns `None` unless `name` starts with one of the `columns` and a dot.
    pub(super) fn parse(name: &str, columns: &[String]) -> Option<Self> {
        let (column, members) =
            columns.iter().find_map(|column| Some((column, name.strip_prefix(column.as_str())?.strip_prefix('.')?)))?;

        let members = members.split('.').map(str::to_owned).collect();
        Some(Self { name: name.to_owned(), column: column.clone(), members })
    }

    /// Turns the member into a cell of its own, if the row has it. With `keeps_member`, the column
    /// keeps a copy.
    pub(super) fn extract(&self, cells: &mut Cells, keeps_member: bool) {
        // In CSV, the object is text.
        let object = cells.get(&self.column).and_then(|cell| EntryField::Metadata.convert(cell).ok().flatten());
        let Some((member, rest)) = object.and_then(|object| remove_member(&object, &self.members)) else { return };

        cells.insert(self.name.clone(), member);
        if !keeps_member {
            cells.insert(self.column.clone(), rest);
        }
    }
}

/// Returns the member at `path`, and the object without it.
fn remove_member(object: &RawValue, path: &[String]) -> Option<(Box<RawValue>, Box<RawValue>)> {
    let (name, inner_path) = path.split_first()?;
    let mut members: Cells = serde_json::from_str(object.get()).ok()?;

    let mut member = members.remove(name)?;
    if !inner_path.is_empty() {
        let (inner, rest) = remove_member(&member, inner_path)?;
        members.insert(name.clone(), rest);
        member = inner;
    }

    Some((member, to_cell(&members)))
}
