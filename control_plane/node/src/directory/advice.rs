//! The advice in error messages, where it differs between a cluster on one machine and a node. On a
//! node, `varve up` and `varve down` do not work. No IO.

use std::path::Path;

use catalog::roles::safekeeper_id;
use types::NodeId;

/// How a directory's processes are run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deployment {
    /// By `varve up`.
    OneMachine,
    /// By `varve node`.
    Node,
}

impl Deployment {
    fn choose(self, one_machine: &'static str, node: &'static str) -> &'static str {
        match self {
            Deployment::OneMachine => one_machine,
            Deployment::Node => node,
        }
    }

    /// The settings file that operators edit.
    pub fn settings_file(self) -> &'static str {
        self.choose("cluster.toml", "node.toml")
    }

    /// What brings back safekeepers or a pageserver that do not answer.
    pub fn start_storage(self) -> &'static str {
        self.choose(
            "'varve status' shows what is down, and 'varve up' starts it",
            "'varve status' shows which nodes must be started",
        )
    }

    /// What repeats a repair of storage, or a change of the quorum, that has failed.
    pub fn retry_repair(self) -> &'static str {
        self.choose(
            "'varve up' tries again",
            "the node in control tries again whenever a safekeeper comes back",
        )
    }

    /// What starts a process of this machine that is stopped.
    pub fn start_process(self) -> &'static str {
        self.choose("'varve up' starts it again", "the next start of its node starts it again")
    }

    /// How to use another installation of Postgres.
    pub fn change_postgres(self) -> &'static str {
        self.choose(
            "'varve up --postgres-dir DIR' names another one",
            "Set postgres_dir in node.toml, and restart the node",
        )
    }

    /// How to give the safekeeper with this number an empty disk. `dir` is this machine's
    /// directory.
    pub fn wipe_safekeeper(self, number: NodeId, dir: &Path) -> String {
        let id = safekeeper_id(number);
        let data = dir.join(&id).join("data");
        match self {
            Deployment::OneMachine => {
                format!(
                    "'varve down {id}', delete {}, 'varve up', 'varve safekeeper replace {number}'",
                    data.display()
                )
            }
            Deployment::Node => {
                format!("stop its node, delete {id}/data in that node's folder, and start the node")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_get_no_advice_that_only_works_on_one_machine() {
        let node = Deployment::Node;
        let wipe = node.wipe_safekeeper(NodeId(1), Path::new("/d"));
        for advice in [
            node.settings_file(),
            node.start_storage(),
            node.retry_repair(),
            node.start_process(),
            node.change_postgres(),
            &wipe,
        ] {
            assert!(
                ["varve up", "varve down", "cluster.toml"]
                    .iter()
                    .all(|word| !advice.contains(word)),
                "{advice}"
            );
        }
    }
}
