//! Tells a caller which parts of a successful request have had no effect.
//!
//! Neon's clients ignore fields that they do not know, so the answer lists these in `warnings`.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;

/// A request may have any number of unknown fields.
const WARNINGS_MAX: usize = 20;
const CHARS_MAX: usize = 500;
/// Values that ask for what Varve does anyway.
const USUAL: [(&str, &str); 4] = [
    ("org_id", "org-varve"),
    ("pooler_mode", "transaction"),
    ("provisioner", "k8s-neonvm"),
    ("region_id", "local"),
];

/// Parameters that Neon has for some query, and that no handler reads.
const UNREAD_PARAMETERS: [&str; 6] =
    ["hard_delete", "include_deleted", "include_v1_metrics", "metrics", "org_id", "timeout"];

/// The fields of an object that no handler reads.
pub type Unread = serde_json::Map<String, Value>;

/// The warnings of one request. Clones share them.
#[derive(Clone, Default)]
pub struct Warnings(Arc<Mutex<BTreeSet<String>>>);

impl Warnings {
    /// Adds one.
    pub fn add(&self, warning: impl AsRef<str>) {
        let mut all = self.0.lock();
        if all.len() < WARNINGS_MAX {
            all.insert(warning.as_ref().chars().take(CHARS_MAX).collect());
        }
    }

    /// Adds one for each field that asks for something.
    pub fn add_unread(&self, fields: &Unread) {
        for (name, value) in fields {
            let is_usual = value.as_str().is_some_and(|text| USUAL.contains(&(name, text)));
            // Of Neon's switches, only `use_defaults` is on by default.
            let is_default = *value == (name == "use_defaults");
            if !is_usual && !is_default && !value.is_null() {
                self.add(format!("{name} has no effect in Varve"));
            }
        }
    }

    /// Adds one for each parameter of a URL's `query` that has no effect.
    pub fn add_query(&self, query: &str) {
        for (name, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
            if UNREAD_PARAMETERS.contains(&name) && !USUAL.contains(&(name, value)) {
                self.add(format!("{name} has no effect in Varve"));
            }
        }
    }

    /// All of them.
    pub fn take(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.0.lock())
    }
}
