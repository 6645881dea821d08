//! The options that a refresh adds to those of its last dump. None of them makes it copy more.

use catalog::refresh::{MASK_KIND, Recipe};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use wire::http::ApiError;

use crate::imports::refused;

/// The most jobs that a dump may have.
pub const JOBS_MAX: u16 = 64;
/// The kind of import that dumps a server.
pub const DUMP_KIND: &str = "import-dump";
/// The kind that reads a dump's file.
const DUMP_FILE_KIND: &str = "import-dump-file";

/// Each field stands for the option of a dump that has its name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Additions {
    /// Further schemas that are left out.
    pub exclude_schemas: Vec<String>,
    /// Further tables and views that are left out.
    pub exclude_tables: Vec<String>,
    /// Further tables that stay empty.
    pub exclude_rows: Vec<String>,
    /// The dump is not repeated for a `GRANT`.
    pub ignore_grants: bool,
    /// Replaces the number of jobs.
    pub jobs: Option<u16>,
}

impl Additions {
    /// Whether nothing is added.
    pub fn is_empty(&self) -> bool {
        *self == Additions::default()
    }

    /// Adds these, and perhaps `skip_unsupported`, to the parameters of `recipe`.
    pub(super) fn apply(
        &self,
        skip_unsupported: bool,
        recipe: &mut Recipe,
    ) -> Result<(), ApiError> {
        if self.is_empty() && !skip_unsupported {
            return Ok(());
        }
        if self.jobs.is_some_and(|jobs| !(1..=JOBS_MAX).contains(&jobs)) {
            return Err(refused(format!("'jobs' must be from 1 to {JOBS_MAX}")));
        }
        let chooses = *self != Additions { jobs: self.jobs, ..Additions::default() };
        let options = match (recipe.kind.as_str(), recipe.parameters.as_object_mut()) {
            (DUMP_KIND, Some(all)) => object(all, "options")?,
            (DUMP_FILE_KIND, Some(all)) if !chooses => all,
            (DUMP_FILE_KIND, _) => {
                return Err(refused(
                    "the last copy came from a dump file, which takes only --jobs and \
                     --skip-unsupported",
                ));
            }
            (MASK_KIND, _) => {
                return Err(refused(
                    "this project is a masked copy: give these options to the refresh of its \
                     source, or --jobs to 'varve mask apply'",
                ));
            }
            _ => {
                return Err(refused("these options are only for a project that comes from a dump"));
            }
        };
        if skip_unsupported {
            options.insert("skip_unsupported".into(), true.into());
        }
        if let Some(jobs) = self.jobs {
            options.insert("jobs".into(), jobs.into());
        }
        if chooses { self.choose(object(options, "selection")?) } else { Ok(()) }
    }

    fn choose(&self, selection: &mut Map<String, Value>) -> Result<(), ApiError> {
        if self.ignore_grants {
            selection.insert("ignore_grants".into(), true.into());
        }
        for (key, names) in [
            ("exclude_schemas", &self.exclude_schemas),
            ("exclude_tables", &self.exclude_tables),
            ("exclude_rows", &self.exclude_rows),
        ] {
            let list = selection.entry(key).or_insert(json!([])).as_array_mut();
            let list = list.ok_or_else(|| refused(format!("'{key}' must be a list")))?;
            for name in names {
                if !list.iter().any(|known| known == name) {
                    list.push(json!(name));
                }
            }
        }
        Ok(())
    }
}

/// The options of a `recipe` that is a dump, if it has any.
pub(super) fn options_of(recipe: &Recipe) -> Option<Value> {
    let mut options = match recipe.kind.as_str() {
        DUMP_KIND => recipe.parameters["options"].as_object()?.clone(),
        DUMP_FILE_KIND => recipe.parameters.as_object()?.clone(),
        _ => return None,
    };
    options.retain(|key, value| key != "path" && !value.is_null() && *value != false);
    (!options.is_empty()).then(|| options.into())
}

fn object<'a>(
    parent: &'a mut Map<String, Value>,
    key: &str,
) -> Result<&'a mut Map<String, Value>, ApiError> {
    let child = parent.entry(key).or_insert(json!({})).as_object_mut();
    child.ok_or_else(|| refused(format!("'{key}' must be an object")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn added(kind: &str, parameters: Value, additions: Value) -> Option<Value> {
        let mut recipe = Recipe { kind: kind.into(), parameters, ..Recipe::default() };
        let additions = Additions::deserialize(additions).unwrap();
        additions.apply(false, &mut recipe).ok().map(|()| recipe.parameters)
    }

    #[test]
    fn the_remembered_options_stay() {
        let selection = json!({ "tables": ["a"], "exclude_tables": ["b"], "ignore_grants": true });
        let last = json!({ "options": { "jobs": 3, "selection": selection } });
        let next = added(DUMP_KIND, last, json!({ "exclude_tables": ["c", "b"] })).unwrap();
        let selection = json!({
            "tables": ["a"], "exclude_tables": ["b", "c"], "ignore_grants": true,
            "exclude_schemas": [], "exclude_rows": [],
        });
        assert_eq!(next, json!({ "options": { "jobs": 3, "selection": selection } }));
    }

    #[test]
    fn an_option_that_the_import_lacks_is_refused() {
        let jobs = json!({ "jobs": 1 });
        let grants = json!({ "ignore_grants": true });
        assert_eq!(added(DUMP_FILE_KIND, json!({}), jobs.clone()), Some(jobs.clone()));
        assert_eq!(added(DUMP_FILE_KIND, json!({}), grants.clone()), None);
        assert_eq!(added("import-files", json!({}), jobs), None);
        assert_eq!(added(DUMP_KIND, json!({}), json!({ "jobs": 0 })), None);
        assert_eq!(added("import-files", json!({}), json!({})), Some(json!({})));
        assert_eq!(added(DUMP_KIND, json!({ "options": 1 }), grants), None);
    }
}
