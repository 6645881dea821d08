//! Recovery after a majority of the safekeepers' disks is gone, or was restored from old copies: no
//! member is left that knows all that was committed.
//!
//! Then nothing starts by itself, because it would start without acknowledged commits. People bring
//! the real disks back, or decide to go on with what is left (`varve safekeeper recover`). For each
//! branch that is the newest log that can be found: on members that are left, in the archive, in
//! old copies, or as far as the pageserver has applied it.
//!
//! That decision is one put (`catalog::recovery`). The planner then recovers the timelines one by
//! one, also after a crash.

use catalog::Catalog;
use catalog::branch::BranchId;
use catalog::feature_level::FeatureLevel;
use catalog::roles::safekeeper_id;
use consensus::{Configuration, Member};
use node::shared::state::SharedState;
use serde::{Deserialize, Serialize};
use types::Lsn;
use wire::http::{ApiError, ErrorCode};

/// A branch that goes on after its quorum was lost.
#[derive(Clone, Debug, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Recovered {
    /// Its name.
    pub branch: String,
    /// Where its history ends now. What was committed later is lost.
    #[schema(value_type = String)]
    pub lsn: Lsn,
    /// Its branch point was lost. It has lost all its own changes, and begins again where its
    /// parent ends.
    #[serde(default)]
    pub begins_again: bool,
}

/// What people should know if too few members of the quorum are left. `disks` are those that the
/// safekeepers have now; members that do not answer are not in it, and may come back.
pub fn describe_loss(quorum: &Configuration, disks: &[Member]) -> Option<String> {
    let is_lost = |member: Member| {
        !disks.contains(&member) && disks.iter().any(|disk| disk.node_id == member.node_id)
    };
    if quorum.has_majority(|member| !is_lost(member)) {
        return None;
    }

    let lost = quorum
        .voters()
        .into_iter()
        .filter(|member| is_lost(*member))
        .map(|member| safekeeper_id(member.node_id));
    Some(format!(
        "{} lost their disks, or have old copies of them: too few are left to know what was \
         committed. Bring the real disks back, or continue without the commits that only they \
         had: 'varve safekeeper recover'",
        lost.collect::<Vec<_>>().join(", ")
    ))
}

/// Refuses to go on if so many members are gone for good that the others cannot know what was
/// committed.
pub async fn check(state: &SharedState, quorum: &Configuration) -> Result<(), ApiError> {
    let has_none =
        quorum.voters().iter().all(|member| state.storage.safekeeper(member.node_id).is_err());
    let loss = if has_none && state.node.is_standalone() {
        Some(
            "this machine has none of the quorum's safekeepers. Bring them back, or continue \
              without the commits that only they had: 'varve safekeeper recover'"
                .into(),
        )
    } else {
        describe_loss(quorum, &state.storage.answering_members().await)
    };
    loss.map_or(Ok(()), |message| Err(ApiError::conflict(ErrorCode::QuorumLost, message)))
}

/// Makes a quorum of the disks that are there. If the quorum is not lost, allows the recovery of
/// the branches that it has left behind. Returns the branches that this concerns.
pub async fn begin(state: &SharedState) -> Result<Vec<BranchId>, ApiError> {
    let _changing = state.locks.all().await;
    let seen = state.catalog.get().await?;
    let is_lost = seen.is_recovering || check(state, &seen.quorum).await.is_err();
    if !is_lost && seen.unrecovered().next().is_none() {
        let advice = state.cluster.deployment().start_storage();
        let message = format!(
            "the safekeepers have not lost anything for good. 'varve safekeeper replace' admits a \
             new disk; {advice}"
        );
        return Err(ApiError::conflict(ErrorCode::QuorumNotLost, message));
    }

    let members = state.storage.members().await?;
    state.require_level(FeatureLevel::OPERATIONS)?;
    let begin = |catalog: &mut Catalog| {
        if catalog.quorum != seen.quorum {
            let message = "the safekeepers were changed from another control plane meanwhile: \
                           'varve safekeeper list' shows them";
            return Err(ApiError::conflict(ErrorCode::QuorumChanged, message));
        }
        if is_lost {
            catalog
                .replace_lost_quorum(members.clone())
                .map_err(|error| ApiError::internal(error.to_string()))?;
        } else {
            catalog.allow_recovery();
        }
        Ok(catalog.expect_recoveries())
    };
    let waiting = state.catalog.update(begin).await?;
    state.update_view().await;
    Ok(waiting)
}

#[cfg(test)]
mod tests {
    use types::{Generation, Incarnation, NodeId};

    use super::*;

    #[test]
    fn those_who_are_away_are_not_lost() {
        let member =
            |node, disk| Member { node_id: NodeId(node), incarnation: Incarnation([disk; 16]) };
        let quorum =
            Configuration::new(Generation(1), (1..=3).map(|node| member(node, 0)).collect())
                .unwrap();

        assert_eq!(describe_loss(&quorum, &[]), None);
        assert_eq!(describe_loss(&quorum, &[member(1, 9), member(2, 0)]), None);
        let message = describe_loss(&quorum, &[member(1, 9), member(3, 9)]).unwrap();
        assert!(message.starts_with("safekeeper-1, safekeeper-3 lost"), "{message}");
    }
}
