//! Compares the pageserver's pages with Postgres's own.

use std::time::Duration;

use harness::{Cluster, Ledger, eventually, query};
use pgformat::mask;
use pgformat::records::rmgr;
use types::{FileTag, Fork};

pub const WORKLOAD: &str = "
    CREATE TABLE t (id serial PRIMARY KEY, word text, box box, tags int[], span int4range);
    INSERT INTO t (word, box, tags, span) SELECT md5(g::text), box(point(g, g % 100), point(g + 5, \
                        g % 90)), array[g % 7, g % 11, g], int4range(g, g + 10) FROM \
                        generate_series(1, 5000) g;
    CREATE INDEX ON t USING hash (word); CREATE INDEX ON t USING gist (box); CREATE INDEX ON t \
                        USING gin (tags);
    CREATE INDEX ON t USING spgist (span); CREATE INDEX ON t USING brin (id); CREATE INDEX ON t \
                        (word text_pattern_ops);
    UPDATE t SET word = word || 'x' WHERE id % 3 = 0; DELETE FROM t WHERE id % 5 = 0;
    INSERT INTO t (word, box, tags, span) SELECT md5(g::text), box(point(g, g), point(g, g)), \
                        array[g], int4range(g, g + 1) FROM generate_series(1, 2000) g";

/// Forks of all permanent relations: the name to ask Postgres by, the file, and the access method,
/// which decides how pages are masked. Sequences are left out, since their pages run ahead of the
/// WAL.
const RELATIONS: &str = "
    SELECT c.oid::regclass::text, CASE WHEN c.reltablespace = 0 THEN d.dattablespace ELSE \
                         c.reltablespace END,
           CASE WHEN c.relisshared THEN 0::oid ELSE d.oid END, pg_relation_filenode(c.oid), f.fork,
           (pg_relation_size(c.oid, f.fork) / 8192)::int::oid, coalesce(a.amname, 'heap')::text
      FROM pg_class c CROSS JOIN (VALUES ('main'), ('vm')) f (fork) LEFT JOIN pg_am a ON a.oid = \
                         c.relam, pg_database d
     WHERE d.datname = current_database() AND c.relpersistence = 'p' AND c.relkind <> 'S' AND \
                         pg_relation_filenode(c.oid) IS NOT NULL
       AND pg_relation_size(c.oid, f.fork) > 0";

fn rmgr_of(method: &str) -> u8 {
    match method {
        "btree" => rmgr::BTREE,
        "hash" => rmgr::HASH,
        "gin" => rmgr::GIN,
        "gist" => rmgr::GIST,
        "spgist" => rmgr::SPGIST,
        "brin" => rmgr::BRIN,
        _ => rmgr::HEAP,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_page_equals_the_pageservers() {
    let cluster = Cluster::start(&[]);
    cluster.sql("main", WORKLOAD);
    cluster.sql("main", "VACUUM t");

    let compared = compare_all(&cluster, &cluster.url("main")).await;
    assert!(compared > 1000, "only {compared} pages were compared");
}

/// Hazard H-N6.
#[tokio::test(flavor = "multi_thread")]
async fn a_primary_takes_over_the_pages_of_its_standby_under_load() {
    let cluster = Cluster::start(&[]);
    cluster.sql(
        "main",
        "CREATE TABLE half AS SELECT generate_series(1, 100000) a; CREATE UNLOGGED TABLE brief AS \
         SELECT 1 a",
    );
    cluster.varve(&["endpoint", "start", "--standby"]);
    cluster.sql("main", WORKLOAD);
    cluster.sql(
        "main",
        "CREATE TABLE warm AS SELECT generate_series(1, 500000) a; UPDATE half SET a = 0 WHERE a \
         % 1000 = 0 AND a < 50000",
    );

    let url = cluster.url("main");
    let ledger = Ledger::start_persistent(std::slice::from_ref(&url), 3, Duration::ZERO).await;

    let status_of = async |id: &str| {
        let address = cluster.process(id)["listen_http"].as_str().expect("an address").to_owned();
        let answer = reqwest::Client::new()
            .get(format!("http://{address}/v1/status"))
            .bearer_auth(cluster.varve(&["token"]))
            .send()
            .await;
        answer.expect("an answer").json::<wire::compute::Status>().await.expect("a status")
    };

    for _ in 0..3 {
        ledger.progress(300).await;
        // A replica that lags is not waited for.
        let replica = cluster.start_replica();
        let count = |url: &str| query(url, "SELECT count(*) FROM entry").parse().unwrap_or(0);
        let written = count(&url);
        eventually("the standby has caught up", || {
            count(&replica) >= written && query(&replica, "SELECT count(*) FROM warm") == "500000"
        });

        cluster.crash("endpoint-main");
        eventually("the next primary answers", || {
            query(&url, "SELECT sum(a) FROM warm") == "125000250000"
        });
        tokio::time::sleep(Duration::from_millis(1100)).await;

        let status = status_of("endpoint-main").await;
        assert!(
            status.start.iter().any(|step| step.name == "pages of the standby"),
            "{:?}",
            status.start
        );
        assert!(
            status.pages_fetched < Some(1500),
            "{:?} pages were fetched, and the table has 2213",
            status.pages_fetched
        );
    }

    ledger.check(&url).await;
    assert_eq!(
        cluster.sql("main", "SELECT sum(a), (SELECT count(*) FROM brief) FROM half"),
        "4998825000|0"
    );

    cluster.sql("main", "DROP TABLE warm");
    compare_all(&cluster, &url).await;
}

/// Compares every page of the database that `url` names, on the branch main, and returns how many
/// there were.
pub async fn compare_all(cluster: &Cluster, url: &str) -> u32 {
    let pages = Pages {
        client: Cluster::connect(url).await.expect("a connection"),
        api: format!(
            "http://{}",
            cluster.process("control-plane")["listen_http"].as_str().expect("an address")
        ),
        token: cluster.varve(&["token"]),
    };
    pages
        .client
        .batch_execute("CREATE EXTENSION IF NOT EXISTS pageinspect")
        .await
        .expect("pageinspect");

    let mut compared = 0;
    for relation in pages.client.query(RELATIONS, &[]).await.expect("relations") {
        let (name, fork, method): (String, String, String) =
            (relation.get(0), relation.get(4), relation.get(6));
        let number = |column: usize| relation.get::<_, u32>(column);
        let file = FileTag::new(
            number(1),
            number(2),
            number(3),
            if fork == "vm" { Fork::Vm } else { Fork::Main },
        );

        // The metapage of SP-GiST remembers pages with room, and that is not logged.
        let first_block = u32::from(method == "spgist");
        for block in first_block..number(5) {
            pages.compare(&name, &fork, file, block, rmgr_of(&method)).await;
            compared += 1;
        }
    }
    println!("{compared} pages compared");
    compared
}

/// Gets pages from Postgres and from the pageserver.
struct Pages {
    client: tokio_postgres::Client,
    api: String,
    token: String,
}

impl Pages {
    /// Reading a catalog may prune the very page that is being compared, so a difference counts
    /// only if it stays once everything is flushed.
    async fn compare(&self, name: &str, fork: &str, file: FileTag, block: u32, rmgr: u8) {
        let mut difference = None;
        for _ in 0..4 {
            let query = "SELECT get_raw_page($1, $2, $3::int8)";
            let row = match self.client.query_one(query, &[&name, &fork, &i64::from(block)]).await {
                // Autovacuum has shortened the file since it was listed.
                Err(error)
                    if error.code()
                        == Some(&tokio_postgres::error::SqlState::INVALID_PARAMETER_VALUE) =>
                {
                    return;
                }
                row => row.expect("Postgres's page"),
            };
            let own: &[u8] = row.get(0);

            // Postgres allocates pages without WAL: at the end of a file the pageserver does not
            // know of them, and they are empty.
            let stored = self.stored(file, block).await.unwrap_or_else(|| vec![0; 8192]);
            if is_new(&stored) && holds_nothing_logged(own) {
                return;
            }

            difference = difference_of(
                file.fork,
                &masked(own, file.fork, block, rmgr),
                &masked(&stored, file.fork, block, rmgr),
            );
            if difference.is_none() {
                return;
            }
            self.client.batch_execute("CHECKPOINT").await.expect("a checkpoint");
        }
        panic!("{name} ({file}) block {block} differs {}", difference.unwrap_or_default());
    }

    async fn stored(&self, file: FileTag, block: u32) -> Option<Vec<u8>> {
        let url = format!("{}/v1/branches/main/page?file={file}&block={block}", self.api);
        let answer = reqwest::Client::new()
            .get(url)
            .bearer_auth(&self.token)
            .send()
            .await
            .expect("the API answers");

        if answer.status().as_u16() == 404 {
            return None;
        }
        assert!(
            answer.status().is_success(),
            "{file} block {block}: {}",
            answer.text().await.unwrap_or_default()
        );
        Some(answer.bytes().await.expect("a page").into())
    }
}

fn is_new(page: &[u8]) -> bool {
    page.iter().all(|byte| *byte == 0)
}

/// Whether no WAL record ever touched the page (`pd_lsn` is 0) and it has no items (`pd_lower` ends
/// the header). Index methods initialise pages that they then do not use, and log nothing.
fn holds_nothing_logged(page: &[u8]) -> bool {
    let lower = u16::from_le_bytes([page[12], page[13]]);
    page[..8] == [0; 8] && lower <= 24
}

fn masked(page: &[u8], fork: Fork, block: u32, rmgr: u8) -> Box<pgformat::Page> {
    let mut page: Box<pgformat::Page> =
        page.to_vec().into_boxed_slice().try_into().expect("8192 bytes");
    match fork {
        // A page that was only allocated has no header to mask by.
        _ if is_new(&*page) => {}
        // The heap's masks would hide the whole map (hazard H-P18).
        Fork::Vm => mask::lsn_and_checksum(&mut page),
        _ => mask::mask(rmgr, &mut page, block).expect("a page of its kind"),
    }
    page
}

fn difference_of(fork: Fork, own: &pgformat::Page, stored: &pgformat::Page) -> Option<String> {
    // CREATE DATABASE logs copied visibility maps without their content, so bits that Postgres has
    // may be missing in WAL. One too many would be fatal.
    let equal =
        |at: &usize| own[*at] == stored[*at] || (fork == Fork::Vm && stored[*at] & !own[*at] == 0);
    let at = (0..own.len()).find(|at| !equal(at))?;
    let range = at.saturating_sub(8)..(at + 24).min(own.len());
    Some(format!(
        "at byte {at}:\npostgres   {:02x?}\npageserver {:02x?}",
        &own[range.clone()],
        &stored[range]
    ))
}
