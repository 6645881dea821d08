//! Asks a running source for all that decides whether it can be dumped. It only reads.

use anyhow::{Context as _, bail, ensure};
use futures::future::try_join_all;
use wire::client::Client;

use crate::address::Address;
use crate::connection::{self, Purpose, row, rows};
use crate::dump_selection::{Contents, Extent, Relation, Selection};
use crate::session;

/// The columns of a [`Relation`], after its oid. Of an extension's tables, `pg_dump` reads only
/// those that hold its configuration.
const RELATIONS: &str = "\
SELECT c.oid, nspname, relname,
    coalesce((SELECT min(inhparent) FROM pg_inherits WHERE inhrelid = c.oid),
        (SELECT min(refobjid) FROM pg_depend WHERE relkind = 'S' AND objid = c.oid
            AND classid = 'pg_class'::regclass AND refclassid = classid)),
    array_to_string(ARRAY(SELECT confrelid FROM pg_constraint
                          WHERE conrelid = c.oid AND contype = 'f'), ' '),
    relkind = 'S',
    relpersistence = 'u',
    relkind IN ('r', 'p', 'S')
        AND NOT (has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(n.oid, 'USAGE')),
    relkind = 'r' AND row_security_active(c.oid),
    (SELECT 8192 * sum(relpages) FROM pg_class WHERE oid IN (c.oid, c.reltoastrelid))
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND relpersistence <> 't' AND c.oid >= 16384
  AND nspname <> 'information_schema'
  AND (c.oid IN (SELECT unnest(extconfig) FROM pg_extension) OR NOT EXISTS (
      SELECT FROM pg_depend
      WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e'))";
const SCHEMAS: &str =
    "SELECT nspname FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$)'";
const DATABASES: &str = "SELECT datname, has_database_privilege(oid, 'CONNECT') FROM pg_database \
    WHERE datallowconn AND NOT datistemplate ORDER BY 1";
/// The server's version, the database's name and size, whether it has pg_cron, the database with
/// the jobs, and the port. Few roles see the setting, and a standby has no launcher.
const FACTS: &str = "\
SELECT current_setting('server_version_num'), current_database(), pg_database_size(oid),
    EXISTS (SELECT FROM pg_extension WHERE extname = 'pg_cron'),
    coalesce((SELECT setting FROM pg_settings WHERE name = 'cron.database_name'),
        (SELECT min(datname::text) FROM pg_stat_activity
         WHERE application_name ~ '^pg_cron.scheduler$')),
    current_setting('port')
FROM pg_database WHERE datname = current_database()";
/// What `pg_dump` leaves out without a word, each with a query for the names.
const OMISSIONS: [(&str, &str); 4] = [
    (
        "these subscriptions are not copied",
        "SELECT subname FROM pg_subscription, pg_database d
         WHERE d.oid = subdbid AND datname = current_database()",
    ),
    (
        "the contents of these tablespaces move to the default one",
        "SELECT spcname FROM pg_tablespace
         WHERE oid >= 16384 AND oid IN (SELECT reltablespace FROM pg_class)",
    ),
    (
        "the role sees no options in user mappings for these servers, so none are copied",
        "SELECT DISTINCT srvname FROM pg_user_mappings
         WHERE umoptions IS NULL AND NOT current_setting('is_superuser')::bool",
    ),
    (
        "these unlogged tables stay empty, since a standby has no rows of them",
        "SELECT relname FROM pg_class
         WHERE relkind = 'r' AND relpersistence = 'u' AND pg_is_in_recovery()",
    ),
];
/// Fails if a large object cannot be read. It tries one of each kind.
const READ_LARGE_OBJECTS: &str = "\
SELECT count(lo_get(oid, 0, 0))
FROM (SELECT min(oid) AS oid FROM pg_largeobject_metadata GROUP BY lomowner, lomacl::text) kinds";

/// Which databases a dump copies, beside the one that the source's address names.
#[derive(Clone, Copy)]
pub enum Further<'a> {
    /// These.
    Named(&'a [String]),
    /// All to which the role may connect, except for templates.
    All,
}

/// What a dump will copy.
pub struct Survey {
    /// The number of the source's major.
    pub major: u32,
    /// The databases. The first is the one that the address names.
    pub databases: Vec<Database>,
    /// The database whose jobs of pg_cron the source runs, if it shows that.
    pub jobs_database: Option<String>,
    /// What it leaves out, although nobody has asked for that.
    pub warnings: Vec<String>,
}

/// A schema or a table of the user's choice that no database has.
#[derive(Debug, thiserror::Error)]
#[error("the source has no {0}: write its name as it is stored, without quotes")]
pub struct UnknownName(String);

/// One database that is to be copied.
pub struct Database {
    /// Leads to it.
    pub address: Address,
    /// Its own name. A pooler may know it by another.
    pub name: String,
    /// Which of its parts are copied.
    pub selection: Selection,
    /// The size that it will roughly have here.
    pub bytes: u64,
    /// Whether it has the extension pg_cron.
    pub has_cron: bool,
    /// The port on which its server listens, whichever one leads there.
    pub port: u16,
    /// One of the unlogged tables or sequences whose content is copied.
    pub unlogged: Option<String>,
    /// What the survey has found in it.
    pub(crate) contents: Contents,
}

/// Opens a session on the first host that lets us in. `pg_dump` may choose another, so this fails
/// if any of them is a pooler.
async fn open_for_dump(address: &Address) -> anyhow::Result<Client> {
    let database = &address.database;
    if address.hosts.len() > 1 {
        let check = async |host: Address| {
            if let Ok(mut client) = connection::connect(&host, Purpose::Sql(database)).await {
                session::claim(&mut client, &host, database).await?;
                connection::close(client).await;
            }
            anyhow::Ok(())
        };
        try_join_all(address.each_host().map(check)).await?;
    }
    session::open(address, database).await
}

/// Fails if `pg_dump` could not read all chosen rows, or would change sessions that other clients
/// share. It has one session at a time.
pub async fn survey(
    address: &Address,
    further: Further<'_>,
    selection: &Selection,
) -> anyhow::Result<Survey> {
    let mut survey =
        Survey { major: 0, databases: Vec::new(), jobs_database: None, warnings: Vec::new() };
    let mut others = survey.add(address, selection).await?;
    others.retain(|[name, _]| *name != survey.databases[0].name);
    let mut chosen = match further {
        Further::Named(names) => names.to_vec(),
        Further::All => {
            others.iter().filter(|[_, may]| may == "t").map(|[name, _]| name.clone()).collect()
        }
    };
    chosen.sort();
    chosen.dedup();
    chosen.retain(|name| *name != survey.databases[0].name && *name != address.database);
    for database in chosen.clone() {
        let own = Address { database: database.clone(), ..address.clone() };
        survey.add(&own, selection).await.with_context(|| {
            format!("cannot copy the database '{database}' (--database chooses which are copied)")
        })?;
    }

    let all = Vec::from_iter(survey.databases.iter().map(|one| &one.contents));
    if let Some(unknown) = selection.unknown_names(&all).first() {
        bail!(UnknownName(unknown.clone()));
    }
    ensure!(
        !selection.contradicts_itself(&all),
        "the other options leave out each table that --table names, so the copy would have none"
    );
    let left = others.iter().map(|[name, _]| name.as_str());
    let left = Vec::from_iter(left.filter(|name| !chosen.iter().any(|one| one == name)));
    if !left.is_empty() {
        let advice = match further {
            Further::Named(_) => "--database or --all-databases adds them",
            Further::All => "the role may not connect to them",
        };
        survey
            .warnings
            .push(format!("these databases are not copied: {} ({advice})", left.join(", ")));
    }
    if let Some(name) = survey.jobs_database.as_deref().filter(|name| left.contains(name)) {
        survey.warnings.push(format!("the jobs of pg_cron are in '{name}', and so are not copied"));
    }
    Ok(survey)
}

impl Survey {
    /// Adds one database. Returns the names of all, each with whether the role may connect.
    async fn add(
        &mut self,
        address: &Address,
        selection: &Selection,
    ) -> anyhow::Result<Vec<[String; 2]>> {
        let mut client = open_for_dump(address).await?;
        let contents = read_contents(&mut client).await?;
        let mut lacks = lacks_of(&address.user, &contents, selection);
        if let Err(error) = rows::<1>(&mut client, READ_LARGE_OBJECTS).await {
            lacks.push(format!("all large objects ({error}): grant it the roles that own them"));
        }
        let Address { user, database, .. } = address;
        let lacks = lacks.join("\nIt may not read ");
        ensure!(lacks.is_empty(), "in '{database}', '{user}' may not read {lacks}");

        if let Some([from, to]) = selection.broken_reference(&contents) {
            bail!("{to} cannot stay empty, since {from} refers to it: leave that empty too");
        }

        let [version, name, bytes, has_cron, jobs_database, port] = row(&mut client, FACTS).await?;
        for (words, query) in OMISSIONS {
            // PostgreSQL 9 lacks the catalog of subscriptions.
            let names = rows::<1>(&mut client, query).await.unwrap_or_default().concat();
            if !names.is_empty() {
                self.warnings.push(format!("in '{name}', {words}: {}", names.join(", ")));
            }
        }
        let all = rows(&mut client, DATABASES).await?;
        connection::close(client).await;
        ensure!(
            name != "template1",
            "a dump cannot replace template1: name the database with your data in the URL"
        );

        let is_left = |one: &&Relation| selection.extent(&contents, one) != Extent::Rows;
        let left: u64 = contents.relations.values().filter(is_left).map(|one| one.bytes).sum();
        let unlogged = contents.relations.values().find(|one| one.is_unlogged && !is_left(one));
        if has_cron == "t"
            && contents.relations.values().filter(is_left).any(|one| one.to_string() == "cron.job")
        {
            self.warnings.push(format!(
                "in '{name}', the jobs of pg_cron are not copied, since your choice leaves out the \
                 rows of cron.job"
            ));
        }
        self.major = version.parse::<u32>()? / 10_000;
        self.jobs_database = Some(jobs_database).filter(|name| !name.is_empty());
        self.databases.push(Database {
            address: address.clone(),
            name,
            selection: selection.clone(),
            bytes: bytes.parse::<u64>()?.saturating_sub(left),
            has_cron: has_cron == "t",
            port: port.parse()?,
            unlogged: unlogged.map(Relation::to_string),
            contents,
        });
        Ok(all)
    }
}

/// What the database of `client` has.
pub(crate) async fn read_contents(client: &mut Client) -> anyhow::Result<Contents> {
    let schemas = rows::<1>(client, SCHEMAS).await?.into_iter().flatten().collect();
    let mut contents = Contents { schemas, ..Contents::default() };
    for [oid, schema, name, parent, references, facts @ ..] in rows::<10>(client, RELATIONS).await?
    {
        let [is_sequence, is_unlogged, is_unreadable, hides_rows, bytes] = facts;
        let relation = Relation {
            schema,
            name,
            parent: parent.parse().ok(),
            references: references.split(' ').filter_map(|oid| oid.parse().ok()).collect(),
            is_sequence: is_sequence == "t",
            is_unlogged: is_unlogged == "t",
            is_unreadable: is_unreadable == "t",
            hides_rows: hides_rows == "t",
            // A partitioned table has -1 pages.
            bytes: bytes.parse().unwrap_or_default(),
        };
        contents.relations.insert(oid.parse()?, relation);
    }
    Ok(contents)
}

/// Each right that `user` lacks, with the way to give it.
fn lacks_of(user: &str, contents: &Contents, selection: &Selection) -> Vec<String> {
    let role = types::sql::identifier(user);
    let all = || contents.relations.values().map(|one| (one, selection.extent(contents, one)));
    let unreadable = all().find(|(one, extent)| one.is_unreadable && *extent != Extent::Nothing);
    let hidden = all().filter(|(one, extent)| one.hides_rows && *extent == Extent::Rows);
    let hidden = Vec::from_iter(hidden.map(|(table, _)| table.to_string()));
    let unreadable = unreadable.map(|(table, _)| {
        format!(
            "{table}. It needs SELECT on all tables and sequences that are copied. From PostgreSQL \
             14 on, a role with INHERIT gets that by: GRANT pg_read_all_data TO {role}"
        )
    });
    let hidden = (!hidden.is_empty()).then(|| {
        format!(
            "all rows of {}. Leave them out with --exclude-table-data, or run on the source: ALTER \
             ROLE {role} BYPASSRLS",
            hidden.join(", ")
        )
    });
    unreadable.into_iter().chain(hidden).collect()
}
