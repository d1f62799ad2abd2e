//! Commands that change aliases. An alias never shares its name with a collection, and always
//! points to a collection that is not being dropped.

use crate::catalog::{Catalog, CommandOutcome, CommandRejection};
use atoll_proto::api::collection::CollectionState;
use atoll_proto::{CollectionId, CollectionName};

impl Catalog {
    pub(super) fn put_alias(&mut self, name: CollectionName, collection: CollectionName) -> CommandOutcome {
        if let Some((_, existing)) = self.collection(&name) {
            return CommandOutcome::Rejected(match existing.state {
                CollectionState::Dropping => CommandRejection::BeingDropped { name },
                CollectionState::Creating | CollectionState::Active => CommandRejection::NameIsCollection { name },
            });
        }

        if let Some(target) = self.aliases.get(&collection) {
            return CommandOutcome::Rejected(CommandRejection::AliasOfAlias {
                name: collection,
                collection: target.clone(),
            });
        }
        if self.collection(&collection).is_none_or(|(_, target)| target.state == CollectionState::Dropping) {
            return CommandOutcome::Rejected(CommandRejection::NoSuchCollection { name: collection });
        }

        if self.aliases.get(&name) == Some(&collection) {
            return CommandOutcome::Unchanged;
        }

        self.aliases.insert(name, collection);
        CommandOutcome::Done
    }

    pub(super) fn remove_alias(&mut self, name: &CollectionName) -> CommandOutcome {
        match self.aliases.remove(name) {
            Some(_) => CommandOutcome::Done,
            None => CommandOutcome::Unchanged,
        }
    }

    /// Returns a rejection if an alias points to the collection.
    pub(super) fn check_not_aliased(&self, id: CollectionId) -> Option<CommandRejection> {
        let name = &self.collections.get(&id)?.name;
        let (alias, _) = self.aliases.iter().find(|(_, collection)| *collection == name)?;
        Some(CommandRejection::CollectionHasAlias { name: name.clone(), alias: alias.clone() })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::catalog::CatalogCommand;
    use crate::catalog::testing::two_groups;
    use atoll_proto::CollectionSettings;

    fn name(text: &str) -> CollectionName {
        text.parse().unwrap()
    }

    fn put(alias: &str, collection: &str) -> CatalogCommand {
        CatalogCommand::PutAlias { name: name(alias), collection: name(collection) }
    }

    #[test]
    fn alias_never_collides_or_dangles() {
        let mut catalog = two_groups(&["a", "b"]);
        let live = name("live");
        let real = name("memory_entries");
        let drop = CatalogCommand::DropCollection { id: catalog.collection(&real).unwrap().0 };
        assert_eq!(catalog.apply(10, put("live", "memory_entries")), CommandOutcome::Done);
        assert_eq!(catalog.apply(11, put("live", "memory_entries")), CommandOutcome::Unchanged);
        assert_eq!((catalog.resolve_alias(&live), catalog.resolve_alias(&real)), (&real, &real));

        let create =
            CatalogCommand::PutCollection { name: live.clone(), settings: CollectionSettings::memory_entries() };
        let before = catalog.clone();
        for (command, rejection) in [
            (put("memory_entries", "memory_entries"), CommandRejection::NameIsCollection { name: real.clone() }),
            (put("other", "live"), CommandRejection::AliasOfAlias { name: live.clone(), collection: real.clone() }),
            (put("live", "missing"), CommandRejection::NoSuchCollection { name: name("missing") }),
            (create, CommandRejection::NameIsAlias { name: live.clone(), collection: real.clone() }),
            (drop.clone(), CommandRejection::CollectionHasAlias { name: real.clone(), alias: live.clone() }),
        ] {
            assert_eq!(catalog.apply(12, command), CommandOutcome::Rejected(rejection));
        }
        assert_eq!(catalog, before);

        assert_eq!(catalog.apply(13, CatalogCommand::RemoveAlias { name: live }), CommandOutcome::Done);
        assert!(catalog.apply(14, drop).is_change(14));
        let dropping = CommandRejection::NoSuchCollection { name: real };
        assert_eq!(catalog.apply(15, put("live", "memory_entries")), CommandOutcome::Rejected(dropping));
    }
}
