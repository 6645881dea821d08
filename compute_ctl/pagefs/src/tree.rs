//! Names, directories and links, with an inode number for each.
//!
//! A file lives until its name is gone and the kernel has forgotten it, as Postgres expects of a
//! relation that it drops while others still read. `F` is what the driver knows about a file. A
//! function that removes a file for good returns it, so that the caller can drop it after unlocking
//! the tree: that may take time.

use std::collections::BTreeMap;
use std::sync::Arc;

/// Number of a file, directory or link. Never used twice.
pub type Inode = u64;

/// The directory that everything is in. FUSE demands this number.
pub const ROOT: Inode = 1;

/// Place of the first name in a listing. 1 and 2 are `.` and `..`.
const FIRST_PLACE: u64 = 3;

/// Why a name cannot be used in this way. Each is one of POSIX's error numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TreeError {
    /// `ENOENT`
    #[error("no such file or directory")]
    NotFound,
    /// `EEXIST`
    #[error("file exists")]
    Exists,
    /// `ENOTDIR`
    #[error("not a directory")]
    NotDirectory,
    /// `EISDIR`
    #[error("is a directory")]
    IsDirectory,
    /// `ENOTEMPTY`
    #[error("directory not empty")]
    NotEmpty,
}

/// What an inode is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Object<F> {
    /// Holds names.
    Directory,
    /// Holds bytes.
    File(F),
    /// Leads elsewhere.
    Link(String),
}

/// A directory, file or link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node<F> {
    /// What it is.
    pub object: Object<F>,
    /// Permission bits.
    pub mode: u16,
    /// When it was last modified, nanoseconds since 1970, as the kernel tells.
    pub modified: u64,
    /// The directory that has its name, or had it last.
    parent: Inode,
    /// Whether any name leads here.
    is_named: bool,
    /// How often the kernel was told of this inode and has not forgotten it.
    lookups: u64,
    /// `None` until a directory has had an entry. Boxed to keep nodes small, since there may be
    /// hundreds of thousands of files.
    listing: Option<Box<Listing>>,
}

/// The names in a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Listing {
    /// Each name with its place, which is its offset in a listing, and its inode.
    names: BTreeMap<Arc<str>, (u64, Inode)>,
    /// The same by place. A place is never used twice, so a listing that is read in pieces misses
    /// and repeats nothing.
    places: BTreeMap<u64, (Arc<str>, Inode)>,
}

/// One line of a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The offset from which a listing continues after this entry.
    pub place: u64,
    /// Its name.
    pub name: &'a str,
    /// What it names.
    pub inode: Inode,
}

/// All names of a mount.
#[derive(Clone, Debug)]
pub struct Tree<F> {
    nodes: BTreeMap<Inode, Node<F>>,
    next: Inode,
    next_place: u64,
}

impl<F> Tree<F> {
    /// A root without names.
    pub fn new(mode: u16, modified: u64) -> Tree<F> {
        let mut tree = Tree { nodes: BTreeMap::new(), next: ROOT, next_place: FIRST_PLACE };
        tree.insert(Object::Directory, mode, modified);
        tree
    }

    fn insert(&mut self, object: Object<F>, mode: u16, modified: u64) -> Inode {
        let inode = self.next;
        self.next += 1;
        let node = Node {
            object,
            mode,
            modified,
            parent: ROOT,
            is_named: true,
            lookups: 0,
            listing: None,
        };
        self.nodes.insert(inode, node);
        inode
    }

    /// The inode with this number.
    pub fn node(&self, inode: Inode) -> Option<&Node<F>> {
        self.nodes.get(&inode)
    }

    /// The inode with this number, to change.
    pub fn node_mut(&mut self, inode: Inode) -> Option<&mut Node<F>> {
        self.nodes.get_mut(&inode)
    }

    fn directory(&self, inode: Inode) -> Result<&Node<F>, TreeError> {
        let node = self.nodes.get(&inode).ok_or(TreeError::NotFound)?;
        if matches!(node.object, Object::Directory) {
            Ok(node)
        } else {
            Err(TreeError::NotDirectory)
        }
    }

    /// What `name` in `parent` names.
    pub fn lookup(&self, parent: Inode, name: &str) -> Option<Inode> {
        self.nodes.get(&parent)?.listing.as_ref()?.names.get(name).map(|(_, inode)| *inode)
    }

    /// What `path` from the root names. Links are not followed.
    pub fn resolve(&self, path: &str) -> Option<Inode> {
        path.split('/')
            .filter(|name| !name.is_empty())
            .try_fold(ROOT, |parent, name| self.lookup(parent, name))
    }

    /// Makes `name` in `parent`.
    pub fn add(
        &mut self,
        parent: Inode,
        name: &str,
        object: Object<F>,
        mode: u16,
        modified: u64,
    ) -> Result<Inode, TreeError> {
        if self
            .directory(parent)?
            .listing
            .as_ref()
            .is_some_and(|listing| listing.names.contains_key(name))
        {
            return Err(TreeError::Exists);
        }

        let inode = self.insert(object, mode, modified);
        self.link(parent, name, inode);
        Ok(inode)
    }

    /// Makes `path` from the root, with the directories on the way that are missing; an existing
    /// directory is fine if a directory is wanted.
    pub fn add_path(
        &mut self,
        path: &str,
        object: Object<F>,
        mode: u16,
        directory_mode: u16,
        modified: u64,
    ) -> Result<Inode, TreeError> {
        let (parents, name) = path.rsplit_once('/').unwrap_or(("", path));
        let mut parent = ROOT;
        for step in parents.split('/').filter(|step| !step.is_empty()) {
            parent = match self.lookup(parent, step) {
                Some(inode) => inode,
                None => self.add(parent, step, Object::Directory, directory_mode, modified)?,
            };
        }

        if matches!(object, Object::Directory)
            && let Some(inode) =
                self.lookup(parent, name).filter(|inode| self.directory(*inode).is_ok())
        {
            return Ok(inode);
        }
        self.add(parent, name, object, mode, modified)
    }

    fn link(&mut self, parent: Inode, name: &str, inode: Inode) {
        let place = self.next_place;
        self.next_place += 1;
        if let Some(node) = self.nodes.get_mut(&inode) {
            node.parent = parent;
        }
        if let Some(directory) = self.nodes.get_mut(&parent) {
            let listing = directory.listing.get_or_insert_default();
            let name = Arc::<str>::from(name);
            listing.names.insert(name.clone(), (place, inode));
            listing.places.insert(place, (name, inode));
        }
    }

    fn unlink(&mut self, parent: Inode, name: &str) {
        if let Some(listing) =
            self.nodes.get_mut(&parent).and_then(|directory| directory.listing.as_mut())
            && let Some((place, _)) = listing.names.remove(name)
        {
            listing.places.remove(&place);
        }
    }

    /// Takes the last name from `inode`; it lives on for as long as the kernel knows it.
    fn drop_name(&mut self, inode: Inode) -> Option<Node<F>> {
        self.nodes.get_mut(&inode)?.is_named = false;
        self.remove_if_dead(inode)
    }

    /// Removes `inode` if nothing needs it any more.
    fn remove_if_dead(&mut self, inode: Inode) -> Option<Node<F>> {
        let is_dead =
            self.nodes.get(&inode).is_some_and(|node| !node.is_named && node.lookups == 0);
        if is_dead { self.nodes.remove(&inode) } else { None }
    }

    /// Removes `name` from `parent`, which must name a file or link.
    pub fn remove_file(&mut self, parent: Inode, name: &str) -> Result<Option<Node<F>>, TreeError> {
        self.remove(parent, name, false)
    }

    /// Removes `name` from `parent`, which must name an empty directory.
    pub fn remove_directory(
        &mut self,
        parent: Inode,
        name: &str,
    ) -> Result<Option<Node<F>>, TreeError> {
        self.remove(parent, name, true)
    }

    fn remove(
        &mut self,
        parent: Inode,
        name: &str,
        is_directory: bool,
    ) -> Result<Option<Node<F>>, TreeError> {
        let inode = self.lookup(parent, name).ok_or(TreeError::NotFound)?;
        self.check_removal(inode, is_directory)?;
        self.unlink(parent, name);
        Ok(self.drop_name(inode))
    }

    /// Checks that `inode` may lose its name. `is_directory` says whether the caller expects a
    /// directory.
    fn check_removal(&self, inode: Inode, is_directory: bool) -> Result<(), TreeError> {
        match (self.directory(inode), is_directory) {
            (Ok(node), true)
                if node.listing.as_ref().is_none_or(|listing| listing.names.is_empty()) =>
            {
                Ok(())
            }
            (Ok(_), true) => Err(TreeError::NotEmpty),
            (Ok(_), false) => Err(TreeError::IsDirectory),
            (Err(_), true) => Err(TreeError::NotDirectory),
            (Err(_), false) => Ok(()),
        }
    }

    /// Gives `name` in `parent` a new name, which it takes from whatever had it.
    pub fn rename(
        &mut self,
        parent: Inode,
        name: &str,
        new_parent: Inode,
        new_name: &str,
    ) -> Result<Option<Node<F>>, TreeError> {
        let inode = self.lookup(parent, name).ok_or(TreeError::NotFound)?;
        self.directory(new_parent)?;

        let replaced = match self.lookup(new_parent, new_name) {
            Some(replaced) if replaced == inode => return Ok(None),
            Some(replaced) => {
                self.check_removal(replaced, self.directory(inode).is_ok())?;
                self.unlink(new_parent, new_name);
                self.drop_name(replaced)
            }
            None => None,
        };

        self.unlink(parent, name);
        self.link(new_parent, new_name, inode);
        Ok(replaced)
    }

    /// The names in `directory` after `place`; all of them if `place` is zero.
    pub fn entries(
        &self,
        directory: Inode,
        place: u64,
    ) -> Result<impl Iterator<Item = Entry<'_>>, TreeError> {
        let listing = self.directory(directory)?.listing.iter();
        let later =
            listing.flat_map(move |listing| listing.places.range(place.saturating_add(1)..));
        Ok(later.map(|(place, (name, inode))| Entry { place: *place, name, inode: *inode }))
    }

    /// Notes that the kernel was told of `inode`, once more.
    pub fn remember(&mut self, inode: Inode) {
        if let Some(node) = self.nodes.get_mut(&inode) {
            node.lookups += 1;
        }
    }

    /// Notes that the kernel has forgotten `lookups` of the times that it was told of `inode`.
    pub fn forget(&mut self, inode: Inode, lookups: u64) -> Option<Node<F>> {
        let node = self.nodes.get_mut(&inode)?;
        node.lookups = node.lookups.saturating_sub(lookups);
        self.remove_if_dead(inode)
    }

    /// The path from the root of `name` in `directory`, unless that was removed.
    pub fn path_in(&self, mut directory: Inode, name: &str) -> Option<String> {
        let mut path = name.to_owned();
        while directory != ROOT {
            let parent = self.nodes.get(&directory)?.parent;
            let entry = self.entries(parent, 0).ok()?.find(|entry| entry.inode == directory)?;
            path = format!("{}/{path}", entry.name);
            directory = parent;
        }
        Some(path)
    }

    /// Every file, including those that are only kept open.
    pub fn inodes(&self) -> impl Iterator<Item = (Inode, &F)> {
        self.nodes.iter().filter_map(|(inode, node)| match &node.object {
            Object::File(file) => Some((*inode, file)),
            Object::Directory | Object::Link(_) => None,
        })
    }

    /// Every file with its path from the root.
    pub fn files(&self) -> Vec<(String, &F)> {
        let mut files = Vec::new();
        let mut directories = vec![(String::new(), ROOT)];
        while let Some((path, directory)) = directories.pop() {
            for (name, (_, inode)) in self
                .nodes
                .get(&directory)
                .and_then(|node| node.listing.as_ref())
                .into_iter()
                .flat_map(|listing| &listing.names)
            {
                let path =
                    if path.is_empty() { name.to_string() } else { format!("{path}/{name}") };
                match self.nodes.get(inode).map(|node| &node.object) {
                    Some(Object::Directory) => directories.push((path, *inode)),
                    Some(Object::File(file)) => files.push((path, file)),
                    Some(Object::Link(_)) | None => {}
                }
            }
        }
        files
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree() -> Tree<&'static str> {
        let mut tree = Tree::new(0o700, 0);
        for (path, file) in [("base/5/1", "one"), ("base/5/2", "two"), ("global/1262", "shared")] {
            tree.add_path(path, Object::File(file), 0o600, 0o700, 0).unwrap();
        }
        tree
    }

    fn names(tree: &Tree<&'static str>, path: &str) -> Vec<String> {
        tree.entries(tree.resolve(path).unwrap(), 0)
            .unwrap()
            .map(|entry| entry.name.to_owned())
            .collect()
    }

    #[test]
    fn a_dropped_file_lives_until_the_kernel_forgets_it() {
        let mut tree = tree();
        let directory = tree.resolve("base/5").unwrap();
        let file = tree.resolve("base/5/1").unwrap();
        tree.remember(file);
        tree.remember(file);

        assert_eq!(tree.remove_file(directory, "1"), Ok(None));
        assert_eq!(tree.resolve("base/5/1"), None);
        assert_eq!(tree.forget(file, 1), None);
        assert!(tree.node(file).is_some());
        assert_eq!(tree.forget(file, 1).map(|node| node.object), Some(Object::File("one")));
        assert!(tree.node(file).is_none());

        assert_eq!(
            tree.remove_file(directory, "2").unwrap().map(|node| node.object),
            Some(Object::File("two"))
        );
        assert!(names(&tree, "base/5").is_empty());
    }

    #[test]
    fn rename_replaces() {
        let mut tree = tree();
        let directory = tree.resolve("base/5").unwrap();
        let one = tree.resolve("base/5/1").unwrap();

        tree.rename(directory, "1", directory, "2").unwrap();
        assert_eq!(
            (names(&tree, "base/5"), tree.resolve("base/5/2")),
            (vec!["2".to_owned()], Some(one))
        );

        tree.rename(directory, "2", directory, "2").unwrap();
        assert_eq!(tree.resolve("base/5/2"), Some(one));

        assert_eq!(tree.rename(ROOT, "base", ROOT, "global"), Err(TreeError::NotEmpty));
        assert_eq!(tree.rename(directory, "2", ROOT, "global"), Err(TreeError::IsDirectory));
        assert_eq!(tree.rename(ROOT, "global", directory, "2"), Err(TreeError::NotDirectory));
        assert_eq!(tree.rename(ROOT, "none", directory, "2"), Err(TreeError::NotFound));
    }

    #[test]
    fn removal_keeps_to_posix() {
        let mut tree = tree();
        assert_eq!(tree.remove_directory(ROOT, "base"), Err(TreeError::NotEmpty));
        assert_eq!(tree.remove_file(ROOT, "base"), Err(TreeError::IsDirectory));

        let directory = tree.resolve("base/5").unwrap();
        assert_eq!(tree.remove_directory(directory, "1"), Err(TreeError::NotDirectory));
        assert_eq!(tree.add(directory, "1", Object::Directory, 0o700, 0), Err(TreeError::Exists));
        let file = tree.resolve("base/5/1").unwrap();
        assert_eq!(tree.add(file, "x", Object::Directory, 0o700, 0), Err(TreeError::NotDirectory));
    }

    /// `rmtree` deletes while it lists.
    #[test]
    fn a_listing_in_pieces_survives_changes() {
        let mut tree: Tree<()> = Tree::new(0o700, 0);
        for name in 0..10 {
            tree.add(ROOT, &name.to_string(), Object::Directory, 0o700, 0).unwrap();
        }

        let mut seen = Vec::new();
        let mut place = 0;
        loop {
            let piece: Vec<_> = tree
                .entries(ROOT, place)
                .unwrap()
                .take(3)
                .map(|entry| (entry.place, entry.name.to_owned()))
                .collect();
            let Some(last) = piece.last() else { break };
            place = last.0;
            for (_, name) in piece {
                tree.remove_directory(ROOT, &name).unwrap();
                seen.push(name);
            }
        }

        assert_eq!(seen, (0..10).map(|name| name.to_string()).collect::<Vec<_>>());
    }

    #[test]
    fn files_have_their_paths() {
        let tree = tree();
        let directory = tree.resolve("base/5").unwrap();
        assert_eq!(tree.path_in(directory, "3").as_deref(), Some("base/5/3"));

        let mut files = tree.files();
        files.sort();
        assert_eq!(
            files,
            [
                ("base/5/1".to_owned(), &"one"),
                ("base/5/2".to_owned(), &"two"),
                ("global/1262".to_owned(), &"shared")
            ]
        );
    }
}
