//! The ids of Neon's API. All follow from the catalog, and none is stored. No IO.

use catalog::branch::{Branch, BranchId};
use catalog::roles::EndpointKind;
use catalog::{Catalog, DEFAULT_PROJECT};

/// The only organization, and the only region.
pub const ORGANIZATION: &str = "org-varve";
/// See [`ORGANIZATION`].
pub const REGION: &str = "local";

/// Whether the name of a project can be its id. An id has no `_`, and two routes have a word in its
/// place.
pub fn is_own_id(name: &str) -> bool {
    !name.contains('_') && name != "shared"
}

/// A project's name, or else its number and something like its name. No name begins with a digit.
pub fn of_project(catalog: &Catalog, name: &str) -> String {
    match catalog.projects.get(name) {
        Some(project) if !is_own_id(name) => {
            format!("{}-{}", project.number, name.replace('_', "-"))
        }
        _ => name.into(),
    }
}

/// The name of the project with this id, also if it is deleted.
pub fn project_with(catalog: &Catalog, id: &str) -> Option<String> {
    let name = match id.split('-').next()?.parse() {
        // A project's `main` has its number.
        Ok(number) => catalog.branches.live(BranchId(number))?.project(),
        Err(_) => id,
    };
    let exists =
        name == DEFAULT_PROJECT || !catalog.is_purged(name) && catalog.projects.get(name).is_some();
    (exists && of_project(catalog, name) == id).then(|| name.into())
}

/// The id of a branch's endpoint in three parts, as clients demand: `br-3f9a1-c07be-12`.
pub fn of_branch(catalog: &Catalog, id: BranchId) -> String {
    let endpoint = catalog.endpoint_id(id, EndpointKind::Primary);
    format!("br-{}-{}", &endpoint[3..8], &endpoint[8..])
}

/// The branch with this id, if it is one of `project` and neither a view of the past nor a
/// snapshot.
pub fn branch_with<'a>(catalog: &'a Catalog, project: &str, id: &str) -> Option<&'a Branch> {
    let branch = catalog.branches.live(BranchId(id.rsplit('-').next()?.parse().ok()?))?;
    let is_meant = branch.project() == project && of_branch(catalog, branch.branch_id) == id;
    (is_meant && !branch.ephemeral && !branch.is_snapshot()).then_some(branch)
}

/// Sixteen bytes in the form of a UUID.
pub fn uuid(bytes: [u8; 16]) -> String {
    [0..4, 4..6, 6..8, 8..10, 10..16].map(|part| hex::encode(&bytes[part])).join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_lead_back_and_never_into_another_project() {
        let mut catalog = catalog::testing::catalog();
        for (name, timeline) in [("a_b", 70), ("a-b", 71), ("shared", 72)] {
            catalog::testing::add_project(&mut catalog, name, types::TimelineId([timeline; 16]))
                .unwrap();
        }

        for name in ["a_b", "a-b", "shared", DEFAULT_PROJECT] {
            let id = of_project(&catalog, name);
            assert!(is_own_id(&id));
            assert_eq!(project_with(&catalog, &id).as_deref(), Some(name));

            let main = catalog.main_of(name).unwrap();
            let id = of_branch(&catalog, main.branch_id);
            assert_eq!(branch_with(&catalog, name, &id), Some(main));
            assert_eq!(branch_with(&catalog, "other", &id), None);
        }
        assert!(
            ["a_b", "1-default", "a-b:main", ""]
                .iter()
                .all(|id| project_with(&catalog, id).is_none())
        );
    }
}
