//! How old the data of an imported project's `main` is, for requests that refuse old data.

use catalog::branch::Branch;
use catalog::{Catalog, MAIN};
use jiff::{SignedDuration, Timestamp};
use node::shared::state::SharedState;
use wire::http::{ApiError, ErrorCode};

use crate::branches::followed;
use crate::branches::history::Moment;

/// The last time at which a project's `main` is known to have had its source's data. `None` if it
/// is no copy, or was promoted.
pub fn data_time(state: &SharedState, catalog: &Catalog, project: &str) -> Option<Timestamp> {
    let import = catalog.import_of(project)?;
    let main = catalog.main_of(project)?;
    let of_copy = import.data_time.unwrap_or(import.consistent?.time);
    if !main.is_followed {
        return (!catalog.is_promoted(project)).then_some(of_copy);
    }
    let by_lag =
        followed::lag_of(state, main).and_then(|lag| Timestamp::now().checked_sub(lag).ok());
    Some(by_lag.unwrap_or(of_copy))
}

/// Fails if the data of `parent` is older than `seconds`. `staleness` says why a followed branch
/// may lack the last commits of its source.
pub async fn check(
    state: &SharedState,
    parent: &Branch,
    (at, staleness): (Option<Moment>, Option<&str>),
    seconds: Option<u64>,
) -> Result<(), ApiError> {
    let Some(seconds) = seconds else { return Ok(()) };
    let catalog = state.catalog.get().await?;
    let project = parent.project();
    if at.is_some() || parent.short_name() != MAIN || catalog.import_of(project).is_none() {
        let message = "only the present state of an imported project's 'main' has an age";
        return Err(ApiError::bad_request(ErrorCode::RequestMalformed, message));
    }

    let now = Timestamp::now();
    let allowed = SignedDuration::from_secs(seconds.try_into().unwrap_or(i64::MAX));
    let oldest = now.checked_sub(allowed).unwrap_or(Timestamp::MIN);
    let reason =
        match (data_time(state, &catalog, project).filter(|time| *time < oldest), staleness) {
            (Some(time), _) if !parent.is_followed => format!("it is a copy from {time:.0}"),
            (Some(_), Some(staleness)) => staleness.into(),
            _ => return Ok(()),
        };
    let message = format!(
        "the data of '{}' may be older than {allowed:#}: {reason}. 'varve refresh --project \
         {project}' makes a new copy",
        parent.name
    );
    Err(ApiError::conflict(ErrorCode::DataTooOld, message))
}
