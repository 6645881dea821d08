//! The ids by which clients name endpoints: `ep-3f9a1c07be-12`, and `ep-3f9a1c07be-12-ro` for a
//! read replica, `-ro2` for the second and `-replicas` for any. No IO.
//!
//! An id ends with the number of its branch, so it outlasts a renaming and a restore, and is never
//! used again (hazard H-V5). Before that stands a hash of the number and the cluster, so that
//! neither a guess nor a slip of the finger leads to another endpoint.

use ring::digest::{SHA256, digest};
use values::{ID_PREFIX, REPLICA_SUFFIX};

use crate::Catalog;
use crate::branch::BranchId;
use crate::roles::EndpointKind;

impl Catalog {
    /// The id of an endpoint of the branch with this number.
    pub fn endpoint_id(&self, BranchId(number): BranchId, kind: EndpointKind) -> String {
        let hash = digest(&SHA256, &[&self.tenant_id.0[..], &number.to_be_bytes()].concat());
        let suffix = match kind.number() {
            0 => String::new(),
            1 => REPLICA_SUFFIX.into(),
            replica => format!("{REPLICA_SUFFIX}{replica}"),
        };
        format!("{ID_PREFIX}{}-{number}{suffix}", hex::encode(&hash.as_ref()[..5]))
    }

    /// The inverse of [`Catalog::endpoint_id`]. The branch may be gone, or not be there yet.
    pub fn endpoint_with(&self, id: &str) -> Option<(BranchId, EndpointKind)> {
        let branch_id = BranchId(id.split('-').nth(2)?.parse().ok()?);
        let is_meant = |kind: &EndpointKind| self.endpoint_id(branch_id, *kind) == id;
        Some((branch_id, EndpointKind::all().find(is_meant)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::catalog;

    #[test]
    fn an_id_is_the_same_in_every_version_and_no_changed_letter_names_an_endpoint() {
        let mut catalog = catalog();
        catalog.tenant_id.0 = [1; 16];
        let id = catalog.endpoint_id(BranchId(12), EndpointKind::FIRST_REPLICA);
        assert_eq!(id, "ep-908e8416f7-12-ro");
        assert_eq!(catalog.endpoint_with(&id), Some((BranchId(12), EndpointKind::FIRST_REPLICA)));

        for at in 0..id.len() {
            let mut other = id.clone().into_bytes();
            other[at] ^= 1;
            assert_eq!(catalog.endpoint_with(&String::from_utf8(other).unwrap()), None);
        }
    }
}
