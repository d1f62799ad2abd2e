//! Paths into an entry's metadata, such as `metadata.to[]."display.name"`.

/// The maximum length of a path. Atoll accepts no JSON that is nested more deeply.
const MAX_PATH_SEGMENTS: usize = 128;

/// The steps that lead to metadata values, outermost first. Starts with a [`PathSegment::Member`].
pub type MetadataPath = Vec<PathSegment>;

/// One step of a [`MetadataPath`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum PathSegment {
    /// The member of an object with this name.
    Member(String),
    /// Any element of an array, written `[]`.
    AnyElement,
}

/// Parses a path that leads to at most one value, such as `metadata.a."b.c"`, into object keys.
///
/// # Errors
///
/// Returns a message for the client if `field` is not a metadata path or contains `[]`.
pub fn parse_member_path(field: &str) -> Result<Vec<String>, String> {
    let names = parse_path(field)?.into_iter().map(|segment| match segment {
        PathSegment::Member(name) => Ok(name),
        PathSegment::AnyElement => Err("the path must lead to a single value, so it cannot contain []".to_owned()),
    });
    names.collect()
}

/// Parses `metadata.` followed by names that are separated by dots. Each name may be written as a
/// JSON string, and may be followed by any number of `[]`.
///
/// # Errors
///
/// Returns a message for the client if `field` is not a metadata path.
pub fn parse_path(field: &str) -> Result<MetadataPath, String> {
    let mut rest = field.strip_prefix("metadata.").ok_or("the path must start with `metadata.`")?;
    let mut path = Vec::new();

    loop {
        let (name, after_name) = split_name(rest)?;
        if name.contains('\0') {
            return Err("a path must not contain NUL".to_owned());
        }
        super::json::check_key(&name)?;
        path.push(PathSegment::Member(name));
        rest = after_name;

        while path.len() <= MAX_PATH_SEGMENTS
            && let Some(after) = rest.strip_prefix("[]")
        {
            path.push(PathSegment::AnyElement);
            rest = after;
        }
        if path.len() > MAX_PATH_SEGMENTS {
            return Err(format!("a path may have at most {MAX_PATH_SEGMENTS} segments"));
        }

        if rest.is_empty() {
            return Ok(path);
        }
        rest = rest.strip_prefix('.').ok_or(
            "only `.` or `[]` may follow a name; put a name that contains dots, brackets or quotes in double quotes",
        )?;
    }
}

/// Splits `text` into its leading name and the remainder.
fn split_name(text: &str) -> Result<(String, &str), String> {
    if text.starts_with('"') {
        let mut strings = serde_json::Deserializer::from_str(text).into_iter::<String>();
        let name = strings.next().and_then(Result::ok).ok_or("a quoted name must be a valid JSON string")?;
        return Ok((name, &text[strings.byte_offset()..]));
    }

    let (name, rest) = text.split_at(text.find(['.', '[', '"']).unwrap_or(text.len()));
    if name.is_empty() {
        return Err("the path has an empty name".to_owned());
    }

    Ok((name.to_owned(), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_name_is_one_segment() {
        for (field, names) in [
            ("metadata.a.b", vec!["a", "b"]),
            (r#"metadata.a."b.c".d"#, vec!["a", "b.c", "d"]),
            (r#"metadata."".0."x[]"."\"é\\""#, vec!["", "0", "x[]", "\"é\\"]),
        ] {
            assert_eq!(parse_member_path(field), Ok(names.into_iter().map(str::to_owned).collect()), "{field}");
        }
    }

    #[test]
    fn brackets_are_any_element() {
        let member = |name: &str| PathSegment::Member(name.to_owned());
        let any = || PathSegment::AnyElement;
        assert_eq!(parse_path(r#"metadata."a"[][].b[]"#), Ok(vec![member("a"), any(), any(), member("b"), any()]));
        assert!(parse_member_path("metadata.a[].b").is_err());
    }

    #[test]
    fn malformed_paths_are_rejected() {
        let too_long = format!("a{}", "[]".repeat(MAX_PATH_SEGMENTS));
        for path in ["", "a.", "a..b", "[]", "a[0]", "a[]b", "\"a", "\"a\"b", "a\"b\"", r#""\u0000""#, &too_long] {
            assert!(parse_path(&format!("metadata.{path}")).is_err(), "{path}");
        }
        assert!(parse_path(&format!("metadata.a.{}", crate::types::json::RESERVED_KEY)).is_err());
        assert!(parse_path("tags").is_err());
    }
}
