//! Where the safekeepers are: a small file that every role reads again whenever it needs one of
//! them, so that members come and go without a restart.
//!
//! ```toml
//! [[safekeepers]]
//! node_id = 1
//! listen_pg = "10.0.0.1:5454"
//! listen_http = "10.0.0.1:7676"
//! ```
//! The file does not say which of them have a vote: the quorum's configuration does
//! (`docs/internals/rfcs/0002-membership.md`). An outdated file costs time, never data.

use std::io::Result;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use types::NodeId;
pub use values::Node;

use crate::text_file::{Toml, good_copy};

#[derive(Serialize, Deserialize)]
struct Content {
    safekeepers: Vec<Node>,
}

/// The keys of a [`Node`], for finding unknown ones. [`Node`] itself ignores those, since released
/// versions did.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeKeys {
    #[serde(rename = "node_id")]
    _node_id: Option<IgnoredAny>,
    #[serde(rename = "listen_pg")]
    _listen_pg: Option<IgnoredAny>,
    #[serde(rename = "listen_http")]
    _listen_http: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ContentKeys {
    #[serde(rename = "safekeepers")]
    _safekeepers: Option<Vec<NodeKeys>>,
}

/// The safekeepers that a file lists.
#[derive(Clone, Debug)]
pub struct Nodes {
    file: PathBuf,
    /// The file's text when it could last be read, and what that said.
    last: Arc<Mutex<(String, Vec<Node>)>>,
}

fn read(file: &Path) -> Result<Vec<Node>> {
    parse(&Toml::read(file)?)
}

fn parse(toml: &Toml) -> Result<Vec<Node>> {
    match toml.parse::<Content>() {
        Ok(content) => Ok(content.safekeepers),
        // A key that seems to be missing may be misspelt, and that mistake has a line.
        Err(mistake) => Err(toml.parse::<ContentKeys>().err().unwrap_or(mistake)),
    }
}

impl Nodes {
    /// Fails if neither the file nor its [good copy](good_copy) can be used now.
    pub fn open(file: &Path) -> Result<Nodes> {
        let nodes = read(file).or_else(|mistake| read(&good_copy(file)).map_err(|_| mistake))?;
        Ok(Nodes { file: file.to_owned(), last: Arc::new(Mutex::new((String::new(), nodes))) })
    }

    /// Fails if the file itself cannot be used now.
    pub fn check(file: &Path) -> Result<()> {
        read(file).map(drop)
    }

    /// Fails if the file has a key that is ignored.
    pub fn check_keys(file: &Path) -> Result<()> {
        Toml::read(file)?.parse::<ContentKeys>().map(drop)
    }

    /// The content of a file for [`Nodes::open`]. Put it in place by renaming, so that no reader
    /// sees a partly written file.
    pub fn to_toml(nodes: &[Node]) -> String {
        let content = Content { safekeepers: nodes.to_vec() };
        toml::to_string(&content)
            .unwrap_or_else(|error| unreachable!("a list of addresses is plain data: {error}"))
    }

    /// All safekeepers that the file lists now; those that it listed before if it has become
    /// unreadable.
    pub fn all(&self) -> Vec<Node> {
        let now = Toml::read(&self.file);
        let mut last = self.last.lock();
        let updated = now.and_then(|toml| {
            if toml.text.is_empty() || toml.text != last.0 {
                *last = (toml.text.clone(), parse(&toml)?);
            }
            Ok(())
        });
        if let Err(error) = updated {
            tracing::error!("continuing with the last known list of safekeepers: {error}");
        }
        last.1.clone()
    }

    /// What [`Nodes::all`] returned last, without reading the file: for callers that must not
    /// wait for a disk.
    pub fn last_read(&self) -> Vec<Node> {
        self.last.lock().1.clone()
    }

    /// The safekeeper with this number, if the file lists it.
    pub fn find(&self, node_id: NodeId) -> Option<Node> {
        self.all().into_iter().find(|node| node.node_id == node_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_seen_and_damage_is_not_believed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("safekeepers.toml");
        assert!(Nodes::open(&file).unwrap_err().to_string().contains("safekeepers.toml"));

        let node = |id: u32| Node {
            node_id: NodeId(id),
            listen_pg: format!("a:{id}"),
            listen_http: format!("b:{id}"),
        };
        std::fs::write(&file, Nodes::to_toml(&[node(1)])).unwrap();
        let nodes = Nodes::open(&file).unwrap();
        assert_eq!(nodes.all(), [node(1)]);

        std::fs::write(&file, Nodes::to_toml(&[node(1), node(2)])).unwrap();
        assert_eq!(nodes.last_read(), [node(1)]);
        assert_eq!(nodes.find(NodeId(2)), Some(node(2)));

        std::fs::write(&file, "safekeepers = 3").unwrap();
        assert_eq!(nodes.all(), [node(1), node(2)]);
    }

    #[test]
    fn an_unknown_key_is_named_and_stops_nothing() {
        const GOOD: &str = "[[safekeepers]]\nnode_id = 1\nlisten_pg = 'a'\nlisten_http = 'b'\n";
        let file = tempfile::NamedTempFile::new().unwrap();
        let file = file.path();

        for (line, text) in [(5, format!("{GOOD}zone = 1\n")), (1, format!("zone = 1\n{GOOD}"))] {
            std::fs::write(file, text).unwrap();
            assert_eq!(Nodes::open(file).unwrap().all().len(), 1);
            let message = Nodes::check_keys(file).unwrap_err().to_string();
            assert!(message.contains(&format!("line {line}: unknown field `zone`")), "{message}");
        }

        std::fs::write(file, GOOD.replace("http", "htp")).unwrap();
        let message = Nodes::check(file).unwrap_err().to_string();
        assert!(
            message.contains("line 4: ") && message.contains("mean `listen_http`"),
            "{message}"
        );
    }
}
