//! Gives a new branch a password of its own, so that those who use it never hold its parent's.
//!
//! # After a crash
//! All of the work can be repeated. The control plane asks for it at every start
//! until a compute has reported that it is committed.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use anyhow::{bail, ensure};
use serde_json::json;

use super::Launch;
use crate::config::NewPassword;
use crate::configuration::access::{MAKE_OWN_ROLE, exceeds_owner, in_hex};
use crate::postgres::single_user::{Locked, TOLERATE_ERRORS, select};

/// The databases with a foreign server whose owner is no superuser. Postgres shows such an owner
/// the passwords in some of that server's user mappings.
const WITH_SERVERS: &str = "SELECT DISTINCT datname FROM pg_shdepend, pg_database d, pg_authid r \
    WHERE classid = 'pg_foreign_server'::regclass AND deptype = 'o' AND d.oid = dbid \
    AND datconnlimit <> -2 AND r.oid = refobjid AND NOT rolsuper";
const CLEAR_MAPPINGS: &str = "UPDATE pg_user_mapping \
    SET umoptions = (SELECT array_agg(one) FROM unnest(umoptions) one WHERE one LIKE 'user=%') \
    FROM pg_foreign_server s, pg_authid r \
    WHERE s.oid = umserver AND r.oid = srvowner AND NOT rolsuper;\n";

impl Launch<'_> {
    /// Gives the roles of `password` their verifiers, and removes the password of every other role.
    pub async fn replace_passwords(&mut self, password: &NewPassword) -> anyhow::Result<()> {
        let mut statements = sql(password)?;
        if password.clears_mappings {
            statements += &select(WITH_SERVERS);
        }
        let databases = match self.single_user(&[], &statements).await {
            Err(error) if error.is::<Locked>() => bail!(
                "a prepared transaction has changed a role, and could bring a password back: end \
                 that transaction on the parent, and create the branch again"
            ),
            outcome => outcome?,
        };
        for database in databases {
            self.single_user_in(&[OsString::from_vec(database)], CLEAR_MAPPINGS).await?;
        }
        Ok(())
    }

    /// Makes the roles that imported data lacks: Varve's own, and the project's owner.
    pub async fn make_owner(
        &mut self,
        NewPassword { role, verifier, .. }: &NewPassword,
    ) -> anyhow::Result<()> {
        check_verifier(verifier)?;
        ensure!(!role.contains(['"', '\'', '\n']), "new_owner.role needs quotes");
        // The owner may exist, if the data was Varve's before.
        let sql = format!(
            "SET log_min_error_statement = panic;\n{MAKE_OWN_ROLE}{TOLERATE_ERRORS}\
             CREATE ROLE \"{role}\";\nSET exit_on_error = on;\n\
             ALTER ROLE \"{role}\" SUPERUSER LOGIN PASSWORD '{verifier}' VALID UNTIL 'infinity';\n"
        );
        self.single_user(&[], &sql).await.map(drop)
    }
}

fn check_verifier(verifier: &str) -> anyhow::Result<()> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=$:-".contains(&byte);
    let is_known = ["SCRAM-SHA-256$", "md5"].iter().any(|kind| verifier.starts_with(kind));
    ensure!(
        is_known && verifier.bytes().all(is_plain),
        "the configuration has a verifier that is neither of SCRAM-SHA-256 nor of MD5"
    );
    Ok(())
}

/// The statements, one transaction a line.
///
/// The first line keeps a failed statement, and so the verifiers, out of Postgres's messages. The
/// lock conflicts with a prepared transaction that has created or altered a role.
///
/// In the new data a name may belong to another role than the one whose password was kept. An owner
/// who has made a role with the name of a superuser must not become that superuser.
fn sql(NewPassword { role, verifier, others, .. }: &NewPassword) -> anyhow::Result<String> {
    let mut all = serde_json::Map::new();
    for (name, kept) in others {
        check_verifier(&kept.verifier)?;
        all.insert(in_hex(name), json!([kept.verifier, kept.is_trusted, kept.valid_until]));
    }
    check_verifier(verifier)?;
    all.insert(in_hex(role), json!([verifier, true]));

    let entry = format!("('{}'::jsonb -> encode(namesend(r.rolname), 'hex'))", json!(all));
    let password = format!(
        "CASE WHEN ({entry} -> 1)::bool OR NOT {} THEN {entry} ->> 0 END",
        exceeds_owner(role)
    );
    let expiry = format!("to_timestamp(({entry} ->> 2)::float8)");
    let wrong = format!(
        "WHERE r.rolpassword IS DISTINCT FROM {password} \
         OR {entry} -> 2 IS NOT NULL AND r.rolvaliduntil IS DISTINCT FROM {expiry}"
    );
    Ok(format!(
        "SET log_min_error_statement = panic;\n\
         LOCK pg_authid IN SHARE MODE; \
         UPDATE pg_authid r SET rolpassword = {password}, rolvaliduntil = {expiry} {wrong};\n"
    ))
}

#[cfg(test)]
mod tests {
    use types::PgTimelineId;
    use wire::compute::StoredPassword;

    use super::*;
    use crate::testing::Stock;

    const VERIFIER: &str = "SCRAM-SHA-256$4096:c2FsdA==$c3RvcmVk:c2VydmVy";

    fn password(role: &str, verifier: &str) -> NewPassword {
        NewPassword {
            role: role.into(),
            verifier: verifier.into(),
            others: Default::default(),
            clears_mappings: false,
        }
    }

    #[test]
    fn only_a_verifier_is_taken_and_no_error_shows_it() {
        for verifier in ["hunter2", "SCRAM-SHA-256$hunter2'", "SCRAM-SHA-256$hunter2\n"] {
            let error = sql(&password("ann", verifier)).unwrap_err();
            assert!(!format!("{error:#}").contains("hunter2"));
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn one_role_of_any_name_gets_the_password_and_all_that_are_not_named_lose_theirs() {
        let stock = Stock::prepare(PgTimelineId(1)).await;
        let mut launch = stock.launch("");
        let roles = "CREATE ROLE U&\"a'\\000a\"\"\" PASSWORD 'x'\nCREATE ROLE bob PASSWORD 'y'\n";
        launch.single_user(&[], roles).await.unwrap();
        let list = "SELECT '<' || coalesce(string_agg(rolname || rolpassword, ''), '') || '>' \
                    FROM pg_authid";

        launch.replace_passwords(&password("a'\n\"", VERIFIER)).await.unwrap();
        let output = launch.text_of("postgres", list).await;
        assert!(output.contains(&format!("<a'\n\"{VERIFIER}>")), "{output}");

        launch.replace_passwords(&password("dropped", VERIFIER)).await.unwrap();
        assert!(launch.text_of("postgres", list).await.contains("<>"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_kept_password_keeps_its_expiry_and_gives_the_owner_no_further_rights() {
        let stock = Stock::prepare(PgTimelineId(1)).await;
        let mut launch = stock.launch("");
        let roles = "CREATE ROLE ann\nCREATE ROLE web ADMIN ann\nCREATE ROLE audit\n\
                     CREATE ROLE dba SUPERUSER\nCREATE ROLE root SUPERUSER\n";
        launch.single_user(&[], roles).await.unwrap();
        let list = "SELECT '<' || string_agg(concat(rolname, rolvaliduntil < now()), ' ' \
                    ORDER BY rolname) || '>' FROM pg_authid WHERE rolpassword = 'md5abc'";

        for (valid_until, expected) in [(None, "<root web>"), (Some(86400), "<roott webt>")] {
            let kept = |name: &str| {
                let is_trusted = name == "root";
                (name.into(), StoredPassword { verifier: "md5abc".into(), valid_until, is_trusted })
            };
            let others = ["web", "audit", "dba", "root"].map(kept).into();
            let all = NewPassword { others, ..password("ann", VERIFIER) };
            launch.replace_passwords(&all).await.unwrap();
            let output = launch.text_of("postgres", list).await;
            assert!(output.contains(expected), "{output}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_prepared_role_prevents_it_and_postgres_does_not_print_the_verifier() {
        let stock = Stock::prepare(PgTimelineId(1)).await;
        let mut launch = stock.launch("max_prepared_transactions = '1'");
        let prepare = "BEGIN; CREATE ROLE late PASSWORD 'x'; PREPARE TRANSACTION 'p'\n";
        launch.single_user(&[], prepare).await.unwrap();

        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
        tracing::subscriber::set_global_default(subscriber).unwrap();
        let error = launch.replace_passwords(&password("postgres", VERIFIER)).await.unwrap_err();
        assert!(error.to_string().contains("prepared transaction"), "{error}");

        let log = std::fs::read_to_string(log.path()).unwrap();
        assert!(log.contains("lock timeout") && !log.contains(VERIFIER), "{log}");
    }
}
