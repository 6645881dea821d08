//! A branch that lasts as long as one command.

use std::sync::mpsc::{self, RecvTimeoutError, TryRecvError};
use std::time::Duration;

use catalog::branch::Branch;
use catalog::branch_name;
use control::branches::retention_settings::Period;
use control::branches::{Created, NewBranch};
use node::processes::api_client::{ApiClient, CallError};

use crate::cli::branch::path_of;
use crate::cli::{Session, path_in, warn};

/// The branch is deleted this long after its last renewal (hazard H-S21).
const LEASE: Period = Period { seconds: 60 };
/// The interval between renewals. Several may fail before the lease ends.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// Calls `work` with the full name of a new branch, which is what `parent` was `at` a moment or is
/// now. If this process does not live to delete the branch, the branch expires.
pub fn with_branch<T>(
    session: &Session,
    parent: &str,
    at: Option<String>,
    work: impl FnOnce(&str, Created) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let project = branch_name::project(parent);
    let name = branch_name::full(project, &format!("past-{:08x}", rand::random::<u32>()));
    let path = path_of(&name)?;
    let new = NewBranch {
        name: name.clone(),
        from: Some(parent.into()),
        at,
        ephemeral: true,
        ..NewBranch::default()
    };
    let created: Created =
        session.wait_despite_signal(session.api.post(&path_in(project, "branches")?, &new))?;
    created.warning.iter().for_each(warn);

    let renewal = format!("{path}/renew");
    // Failures are not printed: the lease does not run down while the control plane is down, and
    // the terminal may belong to psql.
    let renew = async move |api: ApiClient| api.post(&renewal, &LEASE).await;
    let renewing = keep_renewing(session, RENEWAL_INTERVAL, renew, drop);
    let outcome = work(&name, created).map_err(|error| {
        if !error.is::<CallError>() {
            return error;
        }
        error.context(format!("'{parent}' is read through a temporary branch, which has failed"))
    });
    drop(renewing);
    let deleted =
        session.wait_despite_signal(session.api.delete(&format!("{path}?keep_children=true")));
    outcome.and_then(|result| deleted.map(|()| result))
}

/// Calls `renew` at each `interval`, until the returned sender is dropped.
pub fn keep_renewing(
    session: &Session,
    interval: Duration,
    renew: impl AsyncFn(ApiClient) -> Result<Branch, CallError> + Send + 'static,
    on_failure: impl Fn(anyhow::Error) + Send + 'static,
) -> mpsc::Sender<()> {
    let api = session.api.clone();
    let (sender, end) = mpsc::channel();
    std::thread::spawn(move || {
        loop {
            let renewed = super::block_on(async {
                let renewing = renew(api.on_new_connections());
                Ok(tokio::time::timeout(interval.max(RENEWAL_INTERVAL), renewing).await??)
            });
            // The last renewal may have come after the branch's deletion.
            if let (Err(error), Err(TryRecvError::Empty)) = (renewed, end.try_recv()) {
                on_failure(error);
            }
            if end.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
                break;
            }
        }
    });
    sender
}
