//! What a server does about one name, given its replica and the list's entry.

use disruptor_cluster::Listing;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step<'a> {
    Nothing,
    Run(&'a Listing),
    Remove,
    /// Release the name, but keep the files.
    MoveAside,
    /// Write this server's listing to a list that was founded without it.
    Import(Listing),
}

impl<'a> Step<'a> {
    /// Only a deletion of the replica's own id removes it. A list never loses an edit, except by being founded
    /// again, or `was_recovered`.
    pub(super) fn choose(
        own: Option<Listing>,
        listed: Option<&'a Listing>,
        is_deleted: bool,
        was_recovered: bool,
    ) -> Self {
        match (own, listed) {
            _ if is_deleted => Self::Remove,
            (None, None) => Self::Nothing,
            (Some(own), None) => Self::Import(own),
            (Some(own), Some(listed)) if own.id != listed.id => Self::MoveAside,
            // Another founder has imported an older definition. But an edit that a recovery has dropped must
            // not come back, because the pipeline has acknowledged events since.
            (Some(own), Some(listed)) if own.version > listed.version && !was_recovered => Self::Import(own),
            (_, Some(listed)) => Self::Run(listed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(id: u64, version: u64) -> Listing {
        Listing { id, version, ..Listing::new(format!("definition {version}")) }
    }

    #[test]
    fn the_list_is_obeyed() {
        let own = || Some(listing(1, 2));
        for was_recovered in [false, true] {
            let [same, later, namesake] = [listing(1, 2), listing(1, 3), listing(2, 0)];
            assert_eq!(Step::choose(own(), Some(&same), false, was_recovered), Step::Run(&same));
            assert_eq!(Step::choose(own(), Some(&later), false, was_recovered), Step::Run(&later));
            assert_eq!(Step::choose(None, Some(&later), false, was_recovered), Step::Run(&later));
            assert_eq!(Step::choose(own(), Some(&namesake), false, was_recovered), Step::MoveAside);
            assert_eq!(Step::choose(own(), Some(&namesake), true, was_recovered), Step::Remove);
            assert_eq!(Step::choose(own(), None, true, was_recovered), Step::Remove);
        }
    }

    #[test]
    fn a_new_list_imports_the_latest_definition_but_a_recovered_one_only_what_it_lacks() {
        let own = listing(1, 2);
        let older = listing(1, 1);
        let step = |listed, was_recovered| Step::choose(Some(own.clone()), listed, false, was_recovered);
        assert_eq!(step(None, false), Step::Import(own.clone()));
        assert_eq!(step(None, true), Step::Import(own.clone()));
        assert_eq!(step(Some(&older), false), Step::Import(own.clone()));
        assert_eq!(step(Some(&older), true), Step::Run(&older));
    }
}
