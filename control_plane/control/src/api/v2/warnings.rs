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
            if !is_usual && !matches!(value, Value::Null | Value::Bool(false)) {
                self.add(format!("{name} has no effect in Varve"));
            }
        }
    }

    /// All of them.
    pub fn take(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.0.lock())
    }
}
