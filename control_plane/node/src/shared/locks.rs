//! Keeps the changes that one node makes from crossing each other: no child appears under a branch
//! that is being deleted, for example. Changes of different projects do not wait for each other
//! (hazard H-V8).
//!
//! A change of the quorum takes the lock of no project.
//!
//! Between nodes only the catalog's conditional puts decide. No lock may be taken twice by one
//! task.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{MutexGuard, OwnedMutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::time::timeout;

/// Locks by name, each of which exists while it is held or waited for.
#[derive(Default)]
pub struct NamedLocks<T = ()>(Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<T>>>>);

impl<T: Default> NamedLocks<T> {
    /// The lock with this name.
    pub fn get(&self, name: &str) -> Arc<tokio::sync::Mutex<T>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        locks.entry(name.into()).or_default().clone()
    }
}

/// Questions by name, each of which is asked by one task at a time. Tasks that wait meanwhile share
/// the next answer.
pub struct SharedQuestions<T>(NamedLocks<Option<(Instant, T)>>);

impl<T> Default for SharedQuestions<T> {
    fn default() -> Self {
        SharedQuestions(NamedLocks::default())
    }
}

impl<T: Clone> SharedQuestions<T> {
    /// The answer to `question`, or to another of this name that was asked after this call began.
    pub async fn ask(&self, name: &str, question: impl Future<Output = T>) -> T {
        let wanted_at = Instant::now();
        let mut last = self.0.get(name).lock_owned().await;
        if let Some((_, answer)) = last.as_ref().filter(|(asked_at, _)| *asked_at > wanted_at) {
            return answer.clone();
        }
        let asked_at = Instant::now();
        let answer = question.await;
        *last = Some((asked_at, answer.clone()));
        answer
    }
}

/// A task that waits for the locks of all projects lets others past at this interval, but only so
/// often: otherwise it might never get its turn.
const PASS_INTERVAL: Duration = Duration::from_secs(3);
const PASSES_MAX: usize = 50;

/// The locks of all projects.
#[derive(Default)]
pub struct ChangeLocks {
    /// Taken before any other lock.
    quorum: tokio::sync::Mutex<()>,
    all: RwLock<()>,
    projects: NamedLocks,
    /// Held while the pageserver is told of retention. It is taken after any other lock.
    pub retention: tokio::sync::Mutex<()>,
}

/// The lock of one project, until this is dropped.
pub struct ProjectLock<'a> {
    _project: OwnedMutexGuard<()>,
    _all: RwLockReadGuard<'a, ()>,
}

impl ChangeLocks {
    /// Waits for the lock of one project.
    pub async fn project(&self, name: &str) -> ProjectLock<'_> {
        let _project = self.projects.get(name).lock_owned().await;
        ProjectLock { _project, _all: self.all.read().await }
    }

    /// The lock of one project, if it is free.
    pub fn try_project(&self, name: &str) -> Option<ProjectLock<'_>> {
        let _project = self.projects.get(name).try_lock_owned().ok()?;
        Some(ProjectLock { _project, _all: self.all.try_read().ok()? })
    }

    /// Keeps out only changes of the whole cluster.
    pub async fn shared(&self) -> RwLockReadGuard<'_, ()> {
        self.all.read().await
    }

    /// Waits until no other task changes or repairs the quorum.
    pub async fn quorum(&self) -> MutexGuard<'_, ()> {
        self.quorum.lock().await
    }

    /// Waits for the locks of all projects, also of those that are yet to be made. Needs the lock
    /// of the quorum.
    ///
    /// All projects queue up behind this, so they are let past while one of them keeps its lock for
    /// long, as it does when its pageserver is behind.
    pub async fn all_projects(&self) -> RwLockWriteGuard<'_, ()> {
        for _ in 0..PASSES_MAX {
            if let Ok(all) = timeout(PASS_INTERVAL, self.all.write()).await {
                return all;
            }
        }
        self.all.write().await
    }

    /// Waits for the lock of the quorum and those of all projects.
    pub async fn all(&self) -> (MutexGuard<'_, ()>, RwLockWriteGuard<'_, ()>) {
        (self.quorum().await, self.all_projects().await)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_project_holds_up_only_itself_and_changes_of_the_whole_cluster() {
        let locks = ChangeLocks::default();
        let shop = locks.project("shop").await;
        let quorum = locks.quorum().await;
        assert!(locks.try_project("blog").is_some());
        drop(quorum);
        assert!(locks.try_project("shop").is_none() && locks.all().now_or_never().is_none());

        drop(shop);
        let _all = locks.all().await;
        assert!(locks.try_project("blog").is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_of_the_cluster_that_waits_for_one_project_lets_the_others_past() {
        let locks = ChangeLocks::default();
        let shop = locks.project("shop").await;
        let others = async {
            assert!(timeout(2 * PASS_INTERVAL, locks.project("blog")).await.is_ok());
            drop(shop);
        };
        let (_all, ()) = tokio::join!(locks.all(), others);
    }

    #[tokio::test]
    async fn waiting_tasks_share_one_question_that_is_asked_after_they_came() {
        let questions = SharedQuestions::default();
        let count = std::cell::Cell::new(0);
        let ask = || {
            questions.ask("prod", async {
                count.set(count.get() + 1);
                let number = count.get();
                tokio::task::yield_now().await;
                number
            })
        };
        assert_eq!(futures::future::join_all([ask(), ask(), ask(), ask()]).await, [1, 2, 2, 2]);
        assert_eq!(ask().await, 3);
    }
}
