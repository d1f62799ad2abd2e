//! Separates the errors that a retry cannot fix from those that it may fix.

use super::error::PgError;

/// The SQLSTATE classes whose errors recur until a definition, a privilege or the data changes:
/// unsupported features, invalid data, violated constraints, dependent objects, access rules and
/// program limits. The last 2 codes report corrupted data.
const PERMANENT_PREFIXES: [&str; 8] = ["0A", "22", "23", "2B", "42", "54", "XX001", "XX002"];

/// The codes in those classes that a fault or a race can cause.
const EXCEPTIONS: [&str; 10] = [
    // A restart invalidated an exported snapshot, or cut off a COPY stream.
    "22023", "22P03", "22P04", // A statement of an interrupted attempt created the same object first.
    "23505", "42710", "42723", "42P06", "42P07",
    // A cutover has renamed the table's schema, or the agent has yet to create the object.
    "42P01", "42704",
];

impl PgError {
    /// Returns true if the same statement will fail again until an operator acts. An error of an
    /// unknown kind counts as temporary.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::CopyFailed { .. } => true,
            Self::Unreachable { .. }
            | Self::EpochEnded
            | Self::Timeout { .. }
            | Self::CopyBlocked { .. }
            | Self::Locked { .. } => false,
            Self::PermissionDenied { source, .. } | Self::Rejected { source, .. } => {
                source.code().is_some_and(|code| is_permanent_sqlstate(code.code()))
            }
        }
    }
}

fn is_permanent_sqlstate(code: &str) -> bool {
    PERMANENT_PREFIXES.iter().any(|prefix| code.starts_with(prefix)) && !EXCEPTIONS.contains(&code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_and_races_are_not_permanent() {
        for code in ["42501", "42703", "2BP01", "23514", "0A000", "22000", "54000", "XX001"] {
            assert!(is_permanent_sqlstate(code), "{code}");
        }
        for code in ["08006", "25006", "40P01", "42P01", "23505", "53100", "55P03", "57014", "57P01", "P0001", "XX000"]
        {
            assert!(!is_permanent_sqlstate(code), "{code}");
        }
    }
}
