//! Finds schemas that were swapped during a dump (hazard H-I19).
//!
//! `ALTER SCHEMA … RENAME` waits for no lock on a table. `pg_dump` then reads whichever table has
//! the name, and gets that one's rows, or none. A swap that is undone leaves only a new version of
//! the schema's row in `pg_namespace`, as a `GRANT` does.

use std::collections::{BTreeMap, BTreeSet};

use wire::client::Client;

use crate::connection::rows;

const SCHEMAS: &str = "SELECT nspname, oid, xmin FROM pg_namespace";

/// The oid of each schema at one moment, and the version of its row, by its name.
#[derive(Default)]
pub struct Schemas(BTreeMap<String, [String; 2]>);

impl Schemas {
    /// Asks the source.
    pub async fn read(client: &mut Client) -> anyhow::Result<Schemas> {
        let all = rows(client, SCHEMAS).await?.into_iter();
        Ok(Schemas(all.map(|[name, oid, version]| (name, [oid, version])).collect()))
    }

    /// One of the schemas with these `names` that has another name `now`, or whose name leads to
    /// another. One that is just gone was dropped after the dump had released its tables, or the
    /// dump has failed.
    pub fn find_replaced<'a>(&self, now: &Schemas, names: &'a BTreeSet<String>) -> Option<&'a str> {
        let oids = BTreeSet::from_iter(now.0.values().map(|[oid, _]| oid));
        names.iter().map(String::as_str).find(|name| match (self.0.get(*name), now.0.get(*name)) {
            (Some([oid, _]), Some([present, _])) => present != oid,
            (Some([oid, _]), None) => oids.contains(oid),
            (None, _) => false,
        })
    }

    /// One of them that has had a `GRANT` by `now`, or was swapped and back.
    pub fn find_updated<'a>(&self, now: &Schemas, names: &'a BTreeSet<String>) -> Option<&'a str> {
        names
            .iter()
            .map(String::as_str)
            .find(|name| now.0.get(*name).is_some_and(|present| Some(present) != self.0.get(*name)))
    }

    /// Each word is a schema's name, oid and version, in one letter each.
    #[cfg(test)]
    pub(crate) fn of(words: &str) -> Schemas {
        let row = |word: &str| (word[..1].into(), [word[1..2].into(), word[2..].into()]);
        Schemas(words.split(' ').map(row).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_swap_is_certain_unless_it_is_undone() {
        let before = Schemas::of("a11 b21");
        let copied = ["b".to_owned()].into();
        let found = |now| {
            let now = Schemas::of(now);
            (before.find_replaced(&now, &copied), before.find_updated(&now, &copied))
        };
        assert_eq!(found("a42 b21 c31"), (None, None));
        assert_eq!(found("a11"), (None, None), "b is dropped");
        assert_eq!(found("a11 b22"), (None, Some("b")));
        assert_eq!(found("a11 b32").0, Some("b"), "it is replaced");
        assert_eq!(found("a11 c22").0, Some("b"), "its replacement is gone again");
    }
}
