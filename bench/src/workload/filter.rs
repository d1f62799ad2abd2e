//! The filters of the searches. Each system translates them into its own language.

use crate::corpus::attributes::{Attributes, start_of_day};

/// A condition on a row's [`Attributes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Filter {
    Equals(NumberField, i32),
    /// Both bounds are inclusive.
    Between(NumberField, i32, i32),
    PublishedSince {
        day: i32,
    },
    NotArchived,
    /// The path starts with the team's directory.
    InTeam(i32),
    /// One of the groups below this number may read the row.
    ReadableBy {
        groups: i32,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NumberField {
    Tier,
    Topic,
    Price,
}

impl Filter {
    pub(crate) fn matches(self, row: &Attributes) -> bool {
        match self {
            Self::Equals(field, value) => field.value(row) == value,
            Self::Between(field, min, max) => (min..=max).contains(&field.value(row)),
            Self::PublishedSince { day } => row.published() >= start_of_day(day),
            Self::NotArchived => !row.is_archived(),
            Self::InTeam(team) => row.team() == team,
            Self::ReadableBy { groups } => row.reader_groups.iter().any(|group| *group < groups),
        }
    }

    /// Returns the name of the column or metadata member that the filter tests.
    pub(crate) fn field(self) -> &'static str {
        match self {
            Self::Equals(field, _) | Self::Between(field, ..) => field.name(),
            Self::PublishedSince { .. } => "published",
            Self::NotArchived => "archived",
            Self::InTeam(_) => "path",
            Self::ReadableBy { .. } => "readers",
        }
    }
}

impl NumberField {
    fn name(self) -> &'static str {
        match self {
            Self::Tier => "tier",
            Self::Topic => "topic",
            Self::Price => "price",
        }
    }

    fn value(self, row: &Attributes) -> i32 {
        match self {
            Self::Tier => row.tier,
            Self::Topic => row.topic,
            Self::Price => row.price,
        }
    }
}
