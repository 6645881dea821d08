//! The configuration of a compute: a TOML file that the control plane writes for each start.
//! Unknown keys are errors.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Deserializer, Serialize};
use types::{Generation, PgTimelineId, TenantId, TimelineId};
use wire::compute::{SqlStep, StoredPassword};
use wire::safekeeper::Ancestor;
use wire::sockets::Sockets;

/// Configuration of one compute, for one start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The endpoint's name, for logs and for the quorum.
    pub endpoint_id: String,
    /// Number of this start of the endpoint. Two computes never have the same one (hazard H-D26).
    pub generation: Generation,
    /// The tenant to which the branch belongs.
    pub tenant_id: TenantId,
    /// The branch's timeline.
    pub timeline_id: TimelineId,
    /// The branch's own Postgres timeline id: no other branch of the same cluster has it (hazard
    /// H-P8).
    pub pg_timeline_id: PgTimelineId,
    /// The timelines from which the branch comes, oldest first, for Postgres's timeline history
    /// file. Empty if it is not a branch of another.
    #[serde(default)]
    pub ancestors: Vec<Ancestor>,
    /// Checks the tokens of clients of the management API: 64 hexadecimal digits.
    pub auth_public_key: String,
    /// File with public keys, one a line, that replace `auth_public_key`. Read again for each
    /// token.
    #[serde(default)]
    pub auth_keys_file: Option<PathBuf>,
    /// File with the token that opens this timeline, and nothing else, on safekeepers and
    /// pageserver. Postgres's user must not be able to read it.
    pub token_file: PathBuf,
    /// `host:port` on which Postgres itself listens.
    pub listen_pg: String,
    /// `host:port` of the management API.
    pub listen_http: String,
    /// The cluster's private folder of Unix sockets, see `wire::sockets`. Without it, tokens are
    /// sent over TCP.
    #[serde(default)]
    pub socket_dir: Option<PathBuf>,
    /// Directory for everything on local disk. A start begins by deleting all that is in it.
    pub local_dir: PathBuf,
    /// Where a compute leaves notes for the endpoint's next one. It stays as long as the endpoint,
    /// and Postgres's user must not be able to write there.
    #[serde(default)]
    pub endpoint_dir: Option<PathBuf>,
    /// Where a primary that stops cleanly leaves its pages for the next start, on the file system
    /// of `local_dir`. Without it every start is cold.
    #[serde(default)]
    pub seal_dir: Option<PathBuf>,
    /// The most that its pages may take on the local disk until the node gives it a share. Without
    /// it, only the free space limits them.
    #[serde(default)]
    pub cache_bytes: Option<u64>,
    /// Installation directory of the branch's major of Postgres, with `bin/postgres`.
    pub postgres_dir: PathBuf,
    /// The user that runs Postgres if root runs compute_ctl: Postgres refuses to run as root.
    /// Otherwise it runs as the user that runs compute_ctl.
    #[serde(default = "default_postgres_user")]
    pub postgres_user: String,
    /// The cluster's first superuser, as which compute_ctl itself connects to Postgres, through a
    /// socket that only it can reach.
    #[serde(default = "Config::default_superuser")]
    pub superuser: String,
    /// Whether this is a read replica, which only follows the branch's WAL. Its token is one for
    /// reading only, since Postgres gets it to connect to the safekeepers.
    #[serde(default)]
    pub replica: bool,
    /// Whether the branch is made to inspect a past state, and deleted afterwards. Scheduled jobs
    /// do not run there.
    #[serde(default)]
    pub ephemeral: bool,
    /// How pages get from the pageserver to Postgres.
    #[serde(default)]
    pub hydrate: Hydrate,
    /// Directories with keys, tokens and other computes, which programs that Postgres starts must
    /// not see. They matter only without root, where everything belongs to one user.
    #[serde(default)]
    pub hidden: Vec<PathBuf>,
    /// File that lists the safekeepers, see `wire::nodes`.
    pub safekeepers_file: PathBuf,
    /// Where the pageserver listens.
    pub pageserver: Pageserver,
    /// A replica of the branch on this machine, whose pages a primary is to take over.
    #[serde(default)]
    pub standby: Option<Standby>,
    /// Replaces the passwords that came with the branch. A primary does so before any client can
    /// connect, and reports that it is running once that is committed. A replica ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_password: Option<NewPassword>,
    /// A primary does these steps before any client can connect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preparation: Vec<SqlStep>,
    /// The project to which the branch belongs. Absent for the cluster's first project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Project>,
    /// The project's data was made on another machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_imported: bool,
    /// Postgres can open no connection to another server (hazard H-I2).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cut_off: bool,
    /// The data comes from a backup whose original may still run: neither subscriptions nor the
    /// jobs of `pg_cron` do.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_on_hold: bool,
    /// The data comes from an import. A primary makes this role a superuser if it is missing, and
    /// gives it this password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_owner: Option<NewPassword>,
    /// A primary runs this before any client can connect, unless the data has its mark.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub script: Option<Script>,
    /// No Postgres runs. The WAL comes from this source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follow: Option<Follow>,
    /// The program PgBouncer, of version 1.21 or later. Without it, clients that ask for a pooler
    /// get plain connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pgbouncer: Option<PathBuf>,
    /// What Postgres may use. SQL cannot change these limits.
    #[serde(default, skip_serializing_if = "Limits::is_empty")]
    pub limits: Limits,
    /// The values that Varve would have chosen for some of `settings`. Each counts if the user's
    /// is left out.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub overridden_settings: BTreeMap<String, String>,
    /// Settings for `postgresql.conf`. Those on which durability rests cannot be changed here:
    /// Postgres gets them on its command line.
    ///
    /// People write them, so numbers and booleans need no quotes, and names with a dot may be
    /// tables, as TOML has it.
    #[serde(default, deserialize_with = "read_settings")]
    pub settings: BTreeMap<String, String>,
}

/// How pages get from the pageserver to Postgres.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hydrate {
    /// `lazy` where FUSE can be used, else `eager`.
    #[default]
    Auto,
    /// Through a FUSE mount, when Postgres reads them. Needs `/dev/fuse` and the right to mount.
    Lazy,
    /// All of them before Postgres starts, into a plain directory. Needs no privileges, but time
    /// and disk for the whole database.
    Eager,
}

/// Where the pageserver listens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pageserver {
    /// `host:port`, Postgres protocol.
    pub listen_pg: String,
    /// `host:port`, management API.
    pub listen_http: String,
}

/// What a follower needs to know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Follow {
    /// The source, with its password.
    pub source: import::address::Address,
    /// `host:port` of the control plane's management API.
    pub api: String,
    /// The name of its replication slot.
    pub slot: String,
    /// Whether that slot outlasts the connection.
    pub has_lasting_slot: bool,
    /// It does so even on a host that does not limit what a slot holds back.
    pub insists_on_slot: bool,
    /// The most bytes a second that the base backup may take.
    pub rate: Option<u64>,
    /// Whether it goes on after the base backup.
    pub goes_on: bool,
    /// What the source must be like. Its start is invalid until a base backup has begun.
    pub backup: wire::import::NewBackup,
    /// The end of the base backup, if that has ended.
    pub consistent_lsn: Option<types::Lsn>,
}

/// A running replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Standby {
    /// `host:port` of its management API.
    pub listen_http: String,
    /// Its [`Config::local_dir`].
    pub local_dir: PathBuf,
}

/// The SQL that a project runs on its new branches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Script {
    /// The role that runs it.
    pub role: String,
    /// The database in which it runs.
    pub database: String,
    /// Its statements.
    pub sql: String,
    /// The number that is noted in the data when it has ended.
    pub mark: u32,
}

/// The only passwords that a branch is to have.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewPassword {
    /// The role that gets it, if that role exists.
    pub role: String,
    /// The password as `pg_authid` stores it: `SCRAM-SHA-256$...`.
    pub verifier: String,
    /// The passwords of other roles, by name. All further roles lose theirs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub others: BTreeMap<String, StoredPassword>,
    /// The user mappings of servers that no superuser owns lose all options but the user's name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub clears_mappings: bool,
}

/// Leaves out the verifiers, which must reach no log.
impl fmt::Debug for NewPassword {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("NewPassword").field("role", &self.role).finish_non_exhaustive()
    }
}

/// A project other than the cluster's first. Its Postgres is isolated from other projects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Project {
    /// A small number that no other project of the cluster has. The user id is derived from it.
    pub number: u32,
    /// Extensions that a role can create without being a superuser.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub extensions: BTreeSet<String>,
    /// The role that owns it, unless that is a superuser.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// What one Postgres may use. An absent value means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Memory of all its processes, including shared buffers and the kernel's cache of its files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Processor time, in thousandths of a core.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_millicores: Option<u32>,
    /// Connections of clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<u32>,
    /// The size of the branch's relation files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Local disk for cached pages and temporary files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_disk_bytes: Option<u64>,
}

impl Limits {
    /// Whether nothing is limited.
    pub fn is_empty(&self) -> bool {
        *self == Limits::default()
    }
}

/// A value as people write it in TOML.
#[derive(Deserialize)]
#[serde(untagged, expecting = "a Postgres setting must be a string, a number, true or false")]
enum SettingValue {
    Text(String),
    Switch(bool),
    Whole(i64),
    Fraction(f64),
    /// `auto_explain.log_min_duration = 0` is a table `auto_explain` to TOML.
    WithPrefix(BTreeMap<String, SettingValue>),
}

fn read_settings<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    let mut settings = BTreeMap::new();
    add_settings(&mut settings, "", BTreeMap::deserialize(input)?);
    Ok(settings)
}

fn add_settings(
    settings: &mut BTreeMap<String, String>,
    prefix: &str,
    values: BTreeMap<String, SettingValue>,
) {
    for (name, value) in values {
        let name = format!("{prefix}{name}");
        let text = match value {
            SettingValue::Text(text) => text,
            // Settings with more than two values know these words too.
            SettingValue::Switch(is_on) => if is_on { "on" } else { "off" }.into(),
            SettingValue::Whole(number) => number.to_string(),
            SettingValue::Fraction(number) => number.to_string(),
            SettingValue::WithPrefix(values) => {
                add_settings(settings, &format!("{name}."), values);
                continue;
            }
        };
        settings.insert(name, text);
    }
}

fn default_postgres_user() -> String {
    "postgres".into()
}

impl Config {
    /// How the compute listens, and reaches other roles.
    pub fn sockets(&self) -> Sockets {
        Sockets::new(self.socket_dir.clone())
    }

    /// The project's owner, unless that is a superuser.
    pub fn limited_owner(&self) -> Option<&str> {
        self.project.as_ref()?.owner.as_deref()
    }

    /// The superuser that `initdb` makes.
    pub fn default_superuser() -> String {
        "postgres".into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALLEST: &str = r#"
        endpoint_id = "endpoint-main"
        generation = 1
        tenant_id = "00112233445566778899aabbccddeeff"
        timeline_id = "ff112233445566778899aabbccddeeff"
        pg_timeline_id = 1
        auth_public_key = ""
        token_file = "/x/token"
        listen_pg = "127.0.0.1:5432"
        listen_http = "127.0.0.1:5433"
        local_dir = "/x/local"
        postgres_dir = "/usr/lib/postgresql/17"
        safekeepers_file = "/x/safekeepers.toml"
        pageserver = { listen_pg = "b:1", listen_http = "b:2" }
    "#;

    #[test]
    fn a_typing_error_is_an_error() {
        let config: Config = toml::from_str(SMALLEST).unwrap();
        assert_eq!((config.hydrate, config.postgres_user.as_str()), (Hydrate::Auto, "postgres"));

        assert!(
            toml::from_str::<Config>(&format!("hydrat = \"lazy\"\n{SMALLEST}"))
                .unwrap_err()
                .to_string()
                .contains("hydrat")
        );

        let whole = toml::to_string(&config).unwrap();
        assert_eq!(toml::from_str::<Config>(&whole).unwrap(), config);
    }

    /// A compute of the last release refuses keys that it does not know.
    #[test]
    fn absent_values_are_not_written() {
        let mut config: Config = toml::from_str(SMALLEST).unwrap();
        let text = toml::to_string(&config).unwrap();
        assert!(["new_password", "project", "limits"].iter().all(|key| !text.contains(key)));

        config.limits.connections = Some(5);
        config.project =
            Some(Project { number: 1, owner: None, extensions: ["cube".into()].into() });
        config.new_password = Some(NewPassword {
            clears_mappings: false,
            role: "ann".into(),
            verifier: "hidden".into(),
            others: BTreeMap::new(),
        });
        assert_eq!(toml::from_str::<Config>(&toml::to_string(&config).unwrap()).unwrap(), config);
        assert!(!format!("{:?}", config.new_password).contains("hidden"));
    }

    #[test]
    fn settings_are_read_as_people_write_them() {
        let with = |settings: &str| {
            toml::from_str::<Config>(&format!("{SMALLEST}\n[settings]\n{settings}"))
        };

        let config = with(
            "max_connections = 200\nrandom_page_cost = 1.1\njit = false\nwork_mem = \
             '1GB'\nauto_explain.log_min_duration = 0",
        );
        let settings: Vec<String> = config
            .unwrap()
            .settings
            .into_iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();

        assert_eq!(
            settings,
            [
                "auto_explain.log_min_duration=0",
                "jit=off",
                "max_connections=200",
                "random_page_cost=1.1",
                "work_mem=1GB"
            ]
        );

        assert!(
            with("work_mem = [1]")
                .unwrap_err()
                .to_string()
                .contains("a string, a number, true or false")
        );
    }
}
