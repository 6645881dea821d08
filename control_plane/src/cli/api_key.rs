//! `varve api-key`

use anyhow::ensure;
use catalog::branch_name;
use clap::Subcommand;
use control::api_keys::{KeyInfo, NewKey};

use crate::cli::{Options, Session, print, print_json, print_table, warn};

/// Subcommands of `varve api-key`.
#[derive(Subcommand)]
pub enum ApiKey {
    /// Make a key for the project in --project, or for the cluster, and print it once.
    Create {
        /// Its name, which the log of changes shows.
        name: String,
        /// For the whole cluster: it may do everything.
        #[arg(long, conflicts_with = "own_branches")]
        cluster: bool,
        /// It may make branches of the project, and change only those. They get new passwords.
        #[arg(long)]
        own_branches: bool,
    },
    /// List all keys, or those of the project in --project.
    List,
    /// End a key at once. The branches that were made with it stay.
    Revoke {
        /// Its name.
        name: String,
        /// It is a key for the whole cluster.
        #[arg(long)]
        cluster: bool,
    },
}

/// The project of a key; `None` for the cluster. No key gets more rights because an option was left
/// out.
fn owner(options: &Options, is_for_cluster: bool) -> anyhow::Result<Option<String>> {
    let project = if is_for_cluster { None } else { options.named_project() };
    ensure!(is_for_cluster || project.is_some(), "say whose key: --project PROJECT, or --cluster");
    Ok(project.map(String::from))
}

fn scope(KeyInfo { project, own_branches, .. }: &KeyInfo) -> String {
    match project {
        None => "the cluster".into(),
        Some(name) if *own_branches => format!("its own branches of '{name}'"),
        Some(name) => format!("the project '{name}'"),
    }
}

impl ApiKey {
    /// Runs the subcommand.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        match self {
            ApiKey::Create { name, cluster, own_branches } => {
                let new = NewKey { name, project: owner(options, cluster)?, own_branches };
                let key: KeyInfo = session.wait(session.api.post("/v1/api-keys", &new))?;
                if options.json {
                    return print_json(&key);
                }
                warn(format_args!("this key is for {}, and is shown only now", scope(&key)));
                print(key.key.unwrap_or_default())
            }
            ApiKey::List => list(&session, options),
            ApiKey::Revoke { name, cluster } => {
                let project = owner(options, cluster)?.as_deref().map(branch_name::encode);
                let query = project.map(|name| format!("?project={name}")).unwrap_or_default();
                let path = format!("/v1/api-keys/{}{query}", branch_name::in_url(&name)?);
                let key: KeyInfo = session.wait(session.api.delete_json(&path))?;
                let text = format!("The key '{name}' for {} is revoked.", scope(&key));
                if options.json { print_json(&key) } else { print(text) }
            }
        }
    }
}

fn list(session: &Session, options: &Options) -> anyhow::Result<()> {
    let mut keys: Vec<KeyInfo> = session.wait(session.api.get("/v1/api-keys", &[]))?;
    keys.retain(|key| {
        options.named_project().is_none_or(|name| key.project.as_deref() == Some(name))
    });
    if options.json {
        return print_json(&keys);
    }
    let row = |key: &KeyInfo| vec![key.name.clone(), scope(key), format!("{:.0}", key.created_at)];
    print_table(&["KEY", "FOR", "CREATED"], &Vec::from_iter(keys.iter().map(row)))
}
