//! A stock Postgres whose files are the truth. It runs in single-user mode: no ports, and each
//! session ends with a clean stop.

use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pgformat::Page;
use pgformat::control::ControlFile;
use pgformat::encode::NewRecord;
use pgformat::records::{XACT_MASK, rmgr, xact};
use pgformat::wal::{Record, StreamDecoder};
use pgformat::{mask, page, segment};
use types::{BLOCK_SIZE, FileTag, Fork, Lsn};

pub struct StockCluster {
    pub data: PathBuf,
    bin: PathBuf,
    /// Postgres refuses to run as root.
    user: Option<(u32, u32)>,
}

fn postgres_user() -> (u32, u32) {
    let passwd = std::fs::read_to_string("/etc/passwd").unwrap();
    let line = passwd
        .lines()
        .find(|line| line.starts_with("postgres:"))
        .expect("root needs a user 'postgres' to run Postgres as");
    let fields: Vec<&str> = line.split(':').collect();
    (fields[2].parse().unwrap(), fields[3].parse().unwrap())
}

impl StockCluster {
    pub fn new(dir: &Path) -> StockCluster {
        let install = std::env::var_os("VARVE_TEST_POSTGRES").expect(
            "VARVE_TEST_POSTGRES is not set: run ./test, or set it to what 'vendor/postgres/build \
             --tests' prints",
        );

        let user = (std::fs::metadata("/proc/self").unwrap().uid() == 0).then(postgres_user);
        if let Some((uid, gid)) = user {
            chown(dir, Some(uid), Some(gid)).unwrap();
        }

        let cluster = StockCluster {
            data: dir.join("pgdata"),
            bin: PathBuf::from(install).join("bin"),
            user,
        };

        let mut initdb = cluster.command("initdb");
        initdb
            .args([
                "--username=postgres",
                "--encoding=UTF8",
                "--locale=C",
                "--no-sync",
                "--no-instructions",
                "-D",
            ])
            .arg(&cluster.data);
        let output = initdb.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        cluster
    }

    fn command(&self, name: &str) -> Command {
        let mut command = Command::new(self.bin.join(name));
        command.env_clear().env("LC_ALL", "C").env("TZ", "UTC").current_dir("/");
        if let Some((uid, gid)) = self.user {
            command.uid(uid).gid(gid);
        }
        command
    }

    /// Runs statements, one a line, and stops cleanly.
    pub fn run(&self, sql: &str) {
        let mut postgres = self.command("postgres");
        postgres.args([
            "--single",
            "-F",
            "-O",
            "-c",
            "full_page_writes=off",
            "-c",
            "wal_level=replica",
            "-c",
            "exit_on_error=on",
        ]);
        postgres
            .args([
                "-c",
                "max_wal_size=10GB",
                "-c",
                "min_wal_size=1GB",
                "-c",
                "wal_keep_size=1GB",
                "-D",
            ])
            .arg(&self.data)
            .arg("postgres");

        let mut child = postgres
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(sql.as_bytes()).unwrap();

        let output = child.wait_with_output().unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && !log.contains("ERROR"), "{log}");
    }

    /// End of the shutdown checkpoint.
    pub fn end_lsn(&self) -> Lsn {
        let control =
            ControlFile::decode(&std::fs::read(self.data.join("global/pg_control")).unwrap())
                .unwrap();
        let at = control.check_point_lsn;
        let size = control.segment_size();

        let name = segment::file_name(control.check_point.timeline, at.segment_number(size), size);
        let file = std::fs::read(self.data.join("pg_wal").join(name)).unwrap();
        let mut decoder = StreamDecoder::new(at, size);
        decoder.feed(at, &file[at.segment_offset(size) as usize..]).unwrap();
        decoder
            .next()
            .unwrap()
            .expect("a record at the end of a segment: choose another workload")
            .end
    }

    /// Rewrites the commits from `from` on, in that segment, as if the clock had been a century
    /// ahead. Returns how many there were.
    pub fn postdate_commits(&self, from: Lsn) -> usize {
        const CENTURY: i64 = 100 * 365 * 86_400 * 1_000_000;
        let control =
            ControlFile::decode(&std::fs::read(self.data.join("global/pg_control")).unwrap())
                .unwrap();
        let size = control.segment_size();
        let path = self.data.join("pg_wal").join(segment::file_name(
            control.check_point.timeline,
            from.segment_number(size),
            size,
        ));

        let mut file = std::fs::read(&path).unwrap();
        let mut decoder = StreamDecoder::new(from, size);
        decoder.feed(from, &file[from.segment_offset(size) as usize..]).unwrap();

        let mut count = 0;
        while let Ok(Some(raw)) = decoder.next() {
            let record = Record::decode(raw.bytes, control.major).unwrap();
            if record.rmid != rmgr::XACT || record.info & XACT_MASK != xact::COMMIT {
                continue;
            }

            let time = i64::from_le_bytes(record.main[..8].try_into().unwrap()) + CENTURY;
            let main = [&time.to_le_bytes(), &record.main[8..]].concat();
            let bytes = NewRecord {
                xid: record.xid,
                rmid: record.rmid,
                info: record.info,
                main,
                images: Vec::new(),
            }
            .encode(record.prev);

            // The record may continue after the next page's header.
            let offsets =
                (raw.start.segment_offset(size) as usize..).filter(|at| at % BLOCK_SIZE >= 24);
            offsets.zip(bytes.unwrap()).for_each(|(at, byte)| file[at] = byte);
            count += 1;
        }

        std::fs::write(path, file).unwrap();
        count
    }

    /// Every file of pages but free space maps, which WAL does not cover, and its content.
    pub fn files(&self) -> Vec<(FileTag, Vec<u8>)> {
        let mut files = Vec::new();
        let databases = std::fs::read_dir(self.data.join("base"))
            .unwrap()
            .map(|entry| format!("base/{}", entry.unwrap().file_name().display()));
        let others = ["global", "pg_xact", "pg_multixact/offsets", "pg_multixact/members"]
            .map(str::to_owned);

        for directory in databases.chain(others) {
            for entry in std::fs::read_dir(self.data.join(&directory)).unwrap() {
                let path = format!("{directory}/{}", entry.unwrap().file_name().to_str().unwrap());
                match pagefs::parse(&path) {
                    Some((file, 0)) if file.fork != Fork::Fsm => {
                        files.push((file, std::fs::read(self.data.join(path)).unwrap()))
                    }
                    _ => {}
                }
            }
        }
        files
    }
}

/// Which resource manager's rules apply to a page: its special space tells.
fn owner(page: &Page) -> u8 {
    let special = page::special(page);
    let id = page::u16_at(page, BLOCK_SIZE - 2);
    match (BLOCK_SIZE - special, id) {
        (0, _) => rmgr::HEAP,
        (8, _) if page::u32_at(page, special) == 0x1717 => rmgr::SEQ,
        (8, 0xFF82) => rmgr::SPGIST,
        (8, 0xF091..=0xF093) => rmgr::BRIN,
        (8, _) => rmgr::GIN,
        (16, 0xFF81) => rmgr::GIST,
        (16, 0xFF80) => rmgr::HASH,
        _ => rmgr::BTREE,
    }
}

/// Fails unless both pages are the same to Postgres.
pub fn assert_same(file: FileTag, block: u32, own: &[u8], stored: &[u8]) {
    let page =
        |bytes: &[u8]| -> Box<Page> { bytes.to_vec().into_boxed_slice().try_into().unwrap() };
    let mut own = page(own);
    let mut stored = page(stored);

    if file.spc != 0 && !page::is_new(&own) {
        let owner = owner(&own);
        // Written without WAL: what nextval took ahead, and SP-GiST's list of pages with free
        // space.
        if owner == rmgr::SEQ || (owner == rmgr::SPGIST && block == 0) {
            return;
        }
        for page in [&mut own, &mut stored] {
            if file.fork == Fork::Vm {
                mask::lsn_and_checksum(page);
            } else {
                mask::mask(owner, page, block).unwrap();
            }
        }
    }

    if let Some(at) = (0..BLOCK_SIZE).find(|at| own[*at] != stored[*at]) {
        let range = at.saturating_sub(8)..(at + 24).min(BLOCK_SIZE);
        panic!(
            "{file} block {block} differs at byte {at}:\npostgres   {:02x?}\npageserver {:02x?}",
            &own[range.clone()],
            &stored[range]
        );
    }
}
