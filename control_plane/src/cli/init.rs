//! `varve init`

use std::path::Path;

use catalog::roster::{Roster, SAFEKEEPERS_MIN};
use clap::Args;
use node::directory::cluster::{POSTGRES_USER, object_store_url};
use node::directory::password::{self, PasswordKey};
use node::directory::private_files::close_to_others;
use node::directory::settings::user_ids;
use persistence::roster_store::RosterStore;
use serde_json::json;
use types::TenantId;
use wire::pageserver::HISTORY_SECONDS_DEFAULT;

use crate::cli::{Options, block_on, duration, print, print_json};

/// Options of `varve init`.
#[derive(Args)]
pub struct Init {
    /// Where the cluster keeps everything for the long term: s3://BUCKET/PREFIX, or a folder that
    /// all nodes share.
    #[arg(value_name = "s3://...|DIR")]
    object_store: String,
    /// How far back branches without a retention period of their own can be read and restored: 12h,
    /// 30d [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = duration::seconds)]
    history: Option<u64>,
    /// Gives the cluster checksums in its pages, which Postgres checks at each read
    #[arg(long)]
    data_checksums: bool,
}

/// Makes a cluster without nodes. Returns its roster and its password, which `key` encrypts.
pub async fn create(
    url: &str,
    key: PasswordKey,
    history_seconds: Option<u64>,
    data_checksums: bool,
) -> anyhow::Result<(Roster, String)> {
    let history_seconds = history_seconds.unwrap_or(HISTORY_SECONDS_DEFAULT);
    let mut roster = Roster::new(TenantId(rand::random()), String::new(), history_seconds);
    roster.data_checksums = data_checksums;
    let password = password::generate();
    key.store(&password, &mut roster)?;

    let bucket = bucket::open(url).await?;
    bucket::probe(&*bucket).await?;
    RosterStore::create(&*bucket, &roster).await?;
    if let Some(folder) = url.strip_prefix("file://") {
        let objects = Path::new(folder).join(roster.tenant_id.to_string());
        close_to_others(&objects, user_ids(POSTGRES_USER).unwrap_or_default())?;
    }
    Ok((roster, password))
}

impl Init {
    /// Makes a cluster without nodes, and prints its password. The store gets that only in
    /// encrypted form.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let url = object_store_url(&self.object_store)?;
        let key = PasswordKey::generate();
        let (roster, password) = block_on(create(&url, key, self.history, self.data_checksums))?;

        if options.json {
            return print_json(&json!({
                "object_store": url,
                "tenant_id": roster.tenant_id,
                "user": "postgres",
                "password": password,
                "password_key": key.to_hex(),
            }));
        }

        print(format_args!(
            "The cluster is made in {url}, and keeps {} of history.\nKeep the password of its \
             user postgres: it is shown only now.\n\n  {password}\n",
            duration::in_words(roster.history_seconds)
        ))?;
        print(format_args!(
            "If commands are to print it in connection strings, add this line to one node's \
             file:\n\n  password_key = \"{}\"\n",
            key.to_hex()
        ))?;
        print(format_args!("Give it {SAFEKEEPERS_MIN} nodes or more, one on each host:"))?;
        print(format_args!(
            "  varve node add NAME --object-store {url} --address HOST >node.toml\n  varve node \
             --config node.toml"
        ))
    }
}
