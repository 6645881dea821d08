//! All kinds of problems, each with what it means and what to do about it. `docs/problems.md` is
//! generated from this table.
//!
//! Programs and alerts rely on the codes, so none is ever renamed. Between processes a code travels
//! as text, because the other side may be of a newer version.

macro_rules! problem_codes {
    ($($group:literal {
        $($name:ident = $code:literal: $meaning:literal, $remedy:literal;)*
    })*) => {
        /// The kind of a [problem](crate::problems::Problem).
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ProblemCode {
            $($(#[doc = $meaning] $name,)*)*
        }

        impl ProblemCode {
            /// All codes, under the headings of the manual.
            pub const GROUPS: &[(&str, &[ProblemCode])] =
                &[$(($group, &[$(ProblemCode::$name),*])),*];

            /// The code as JSON and metrics have it.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $($(ProblemCode::$name => $code,)*)*
                }
            }

            /// What is wrong, and what to do about it, in Markdown.
            pub const fn explanation(self) -> (&'static str, &'static str) {
                match self {
                    $($(ProblemCode::$name => ($meaning, $remedy),)*)*
                }
            }
        }
    };
}

problem_codes! {
    "Imports" {
        SourceTrouble = "source-trouble":
            "a follower cannot read its source, or cannot move its slot there",
            "the message says why; the follower keeps trying";
        SourceLost = "source-lost":
            "the source's WAL does not continue what was imported. Existing branches stay",
            "name a server that continues that WAL, or make a new copy with 'varve refresh'";
        SourceDiffers = "source-differs":
            "a source has changed since its import in a way that Varve cannot take over",
            "[do what the message says](import.md#when-the-source-changes)";
        SlotDropped = "slot-dropped":
            "something on a source keeps dropping Varve's replication slot",
            "[tell Patroni to leave it alone](import.md#patroni)";
        SlotLeft = "slot-left":
            "a server may still have Varve's slot: the earlier primary after a failover behind one \
             address, or a source that a refresh, a promotion or a deletion could not reach. This \
             is listed among the notices for a week",
            "drop the slot there, with the statement in the message";
        RefreshFailed = "refresh-failed":
            "a refresh that begins by itself has failed, and the project keeps its previous copy",
            "the message says why, and when the next attempt is; 'varve refresh' tries at once";
        ImportStopped = "import-stopped":
            "an import of files or of a dump is not complete, and no operation works on it",
            "repeat that command, or delete the project";
        LostByFailover = "lost-by-failover":
            "the source has failed over to a standby that lacked some WAL, which a branch keeps. \
             This is listed among the notices, and not among the problems",
            "save the rows that you need, and delete that branch";
        CollationDiffers = "collation-differs":
            "this host has another version of a collation than the one that imported indexes were \
             built with",
            "run the statements in the message";
    }
    "Commits" {
        NoQuorum = "no-quorum":
            "commits wait for a majority of safekeepers",
            "start their nodes, or on one machine run `varve up`; free space on full disks";
        Waiting = "waiting":
            "an endpoint's start or its commits wait; the message says for what",
            "do what the message says";
        RefusingWal = "refusing-wal":
            "a safekeeper accepts no more WAL",
            "[free space](operate.md#the-disk-is-full)";
        PostgresStream = "postgres-stream":
            "commits wait: the WAL cannot be read from Postgres",
            "see the endpoint's log; restart the endpoint";
        ReplicaStuck = "replica-stuck":
            "a replica serves stale data. It blocks `remote_apply`, unless it [gets no more \
             WAL](replicas.md#a-replica-that-falls-behind)",
            "see its log; restart it";
    }

    "The proxy" {
        CertificateMissing = "certificate-missing":
            "a node has no certificate, so its proxy and its public API offer no TLS",
            "start the other nodes; if the authority's key is lost, `varve ca --renew`";
        CertificateUnusable = "certificate-unusable":
            "the certificate in a node's settings cannot be used, or expires within a week",
            "[replace its files](connect.md#certificates)";
        PoolerFailed = "pooler-failed":
            "PgBouncer does not start, so pooled clients get plain connections",
            "see the endpoint's log";
        AuditLogWaits = "audit-log-waits":
            "entries of the log of changes are not in the object store yet",
            "free disk space; check the object store";
    }

    "Processes" {
        ProcessEnded = "process-ended":
            "a process died, and is being restarted",
            "read the end of its log, which comes with the message";
        ProcessStopped = "process-stopped":
            "a process was stopped with `varve down`",
            "run `varve up`";
        ConfigurationInvalid = "configuration-invalid":
            "a configuration file has a mistake, so [its last good \
             version](configure.md#mistakes-in-the-files) is used",
            "correct the line that is named";
        StartFailed = "start-failed":
            "a process fails to start; Varve keeps retrying",
            "fix the cause that the message names";
        ScriptRunning = "script-running":
            "a branch takes no clients while its script runs",
            "wait, or end the script with `varve endpoint stop`";
        ScriptFailed = "script-failed":
            "a [branch script](import.md#branch-scripts) has failed, so its branch stays \
             closed",
            "correct it with `varve project script`, or try again with `varve endpoint start`";
        NoAnswer = "no-answer":
            "a process is running but does not answer",
            "see its log. If it hangs, end it with `kill -9`, and it is started again";
        JobFailing = "job-failing":
            "some background work of a node has failed for a minute, or hangs. In \
             `varve status --json`, `jobs` tells when each last looked for work",
            "remove the cause that the message names; the node keeps trying";
        TokensNotRenewed = "tokens-not-renewed":
            "the processes' tokens expire within days",
            "check `auth.key`, and the free space in the cluster's directory";
        PortTaken = "port-taken":
            "another program has an endpoint's port, so the endpoint listens elsewhere; or it \
             has one of a node's ports",
            "end that program; on one machine, also restart the endpoint";
    }

    "Safekeepers" {
        DiskLost = "disk-lost":
            "a safekeeper has a different disk, or an old copy of its disk",
            "[`varve safekeeper replace`](operate.md#a-safekeepers-disk-is-lost)";
        QuorumLost = "quorum-lost":
            "too few of the disks, or too few intact copies of one branch, are left to tell what \
             was committed",
            "[bring them back, or recover](operate.md#most-safekeepers-disks-are-lost)";
        Quarantined = "quarantined":
            "a safekeeper's files for one branch are damaged; it still votes for all other \
             branches",
            "[replace its disk](operate.md#a-safekeepers-files-for-one-branch-are-damaged), but \
             only when the message says that the others can do without it";
        SafekeepersChanging = "safekeepers-changing":
            "adding, removing or replacing a safekeeper was interrupted",
            "run `varve up`, or on several hosts start the nodes that are down";
        SafekeeperUnknown = "safekeeper-unknown":
            "the catalog does not know this safekeeper: the object store may be an old copy",
            "bring the right store back, or `varve safekeeper remove`";
        NotRegistered = "not-registered":
            "the object store cannot confirm that this disk is not an old copy",
            "check the object store, and restart no safekeeper meanwhile. If the store was \
             restored from a copy, start each endpoint once, then restart the safekeepers in turn";
        QuorumStalling = "quorum-stalling":
            "again and again, commits wait a second or more for the safekeepers",
            "check the disks, the load and the network of the safekeepers that the message names";
        QuorumBehind = "quorum-behind":
            "Postgres writes WAL faster than the safekeepers take it, so commits wait for seconds",
            "check their disks and the network, or slow down \
             [bulk writes](local-disk.md#bulk-writes)";
    }

    "Disk and object store" {
        DiskNearlyFull = "disk-nearly-full":
            "the caches have yielded, and still less than 1.5 GiB, or a fifth of a small disk, \
             is free",
            "[free space](operate.md#the-disk-is-full)";
        CacheFull = "cache-full":
            "an endpoint, running or stopped, has more pages that cannot be evicted than its \
             share of the budget, or they wait for a pageserver that is behind",
            "[see what they are](local-disk.md#what-cannot-be-evicted). Those that wait for the \
             pageserver go by themselves; for others you can raise `cache_mib`";
        StatementsLimited = "statements-limited":
            "the disk is nearly full, so the sessions that have filled it cannot write large files",
            "[free space](operate.md#the-disk-is-full)";
        SizeLimit = "size-limit":
            "a branch has reached its limit on size, so statements that need more space fail",
            "drop or truncate tables, delete rows and run `VACUUM`, or raise the limit";
        LocalDiskLimit = "local-disk-limit":
            "an endpoint takes more local disk than its limit, so the sessions that write most \
             cannot write large files",
            "drop unlogged and temporary tables, or raise the limit";
        DiskUnknown = "disk-unknown":
            "the free space cannot be determined",
            "check the file system";
        StoreAway = "store-away":
            "the object store cannot be used, from the nodes that are named, or it went back in \
             time. This code stands for all problems that follow from that",
            "do what the message says; see [the \
             outage](operate.md#the-object-store-is-unreachable)";
        ChangePending = "change-pending":
            "a command has failed, and its change may still be carried out",
            "bring the store back, then check `varve branch list`";
        CatalogUnreadable = "catalog-unreadable":
            "a node has not read the catalog since its start, so no branch can be created. Without \
             a local copy, no endpoint starts either, and its proxy lets no new client in",
            "check the [object store](operate.md#the-object-store-is-unreachable)";
        ArchiveBehind = "archive-behind":
            "committed WAL is not in the object store yet",
            "check the object store, and its speed";
        ArchiveTrouble = "archive-trouble":
            "committed WAL is not in the object store yet",
            "check the object store, and its speed";
        MemberBehind = "member-behind":
            "a safekeeper was offline for longer than a branch's retention period, and cannot \
             copy newer WAL",
            "check that the safekeepers can reach each other and have free space";
        UploadBehind = "upload-behind":
            "pages are not in the object store yet",
            "check the object store";
        StorageWorkFailing = "storage-work-failing":
            "uploads or other work in the store fail and are being retried",
            "check the object store";
        ObjectsReadable = "objects-readable":
            "other users of the machine may be able to read all data",
            "revoke their access to the folder";
    }

    "Backups" {
        BackupFailing = "backup-failing":
            "the last backup has failed, or could not copy some projects. Nothing else is affected",
            "do what the message says; see [backups](backup.md#when-a-backup-fails)";
        BackupOld = "backup-old":
            "the last backup that has all projects is much older than its schedule asks for",
            "see `backup-failing`, or wait for a large backup that is under way";
        BackupNotPruned = "backup-not-pruned":
            "expired backups cannot be deleted",
            "allow deletions in their store, or set `--keep forever`";
        OnHold = "on-hold":
            "the data comes from a backup or a copied directory, and its original may still run. \
             Backups, refreshes, following, expiry, subscriptions and `pg_cron` are off",
            "once the original is gone, run `varve backup resume`";
    }

    "Pageserver" {
        IngestBehind = "ingest-behind":
            "the pageserver has not applied all committed WAL; starting endpoints wait",
            "wait, or give the pageserver more CPU or a faster object store. If safekeepers are \
             down, start them";
        IngestWaiting = "ingest-waiting":
            "the pageserver has not applied all committed WAL; starting endpoints wait",
            "start missing safekeepers; give the pageserver more CPU, or wait";
        IngestSlowed = "ingest-slowed":
            "backpressure: WAL is applied more slowly, so that compaction or uploads catch up",
            "check the object store; give the pageserver more CPU";
        HistoryHeld = "history-held":
            "a replica or a replication slot holds back garbage collection beyond the retention \
             period, so the object store grows",
            "let it catch up; restart the replica, or drop the slot";
        HistoryStuck = "history-stuck":
            "garbage collection of old pages and WAL fails, and is being retried",
            "check the object store";
        PageserverAway = "pageserver-away":
            "the pageserver is unreachable, so pages that are not on the endpoint's disk cannot \
             be read",
            "start what is down; see the pageserver's log";
        TimelineNotOpen = "timeline-not-open":
            "a branch cannot be opened; Varve keeps retrying",
            "fix the cause that the message names";
        IngestStuck = "ingest-stuck":
            "a WAL record cannot be applied. Everything before it can still be read",
            "upgrade Varve, then `varve down pageserver` and `varve up`";
        TimelineQuarantined = "timeline-quarantined":
            "WAL contradicts what was applied before; the branch cannot be read",
            "find out what the safekeepers' disks were restored from";
        TimelineMoved = "timeline-moved":
            "another pageserver has taken over",
            "stop one of the two, restart the other";
        LayerDamaged = "layer-damaged":
            "bytes of an object are lost; reads that need them fail",
            "run `varve scrub`, which [repairs what it can](scrub.md)";
        ObjectDamaged = "object-damaged":
            "a scrub has found an object that is damaged or missing, and has no other copy",
            "[replace it with a backup copy](scrub.md#if-something-is-damaged)";
        ScrubWaiting = "scrub-waiting":
            "a [scrub](scrub.md) fails and is being retried",
            "check that the object store answers";
        PagesUnreadable = "pages-unreadable":
            "an extension writes its own kind of WAL",
            "drop the objects that it created, or do without the extension";
        Unreadable = "unreadable":
            "an extension writes its own kind of WAL",
            "drop the objects that it created, or do without the extension";
        TimelineTrouble = "timeline-trouble":
            "the pageserver's reason for another problem of the same branch",
            "do what the message says";
    }

    "Branches and endpoints" {
        BranchIncomplete = "branch-incomplete":
            "a branch's storage is not complete, or not recovered; Varve keeps retrying",
            "start what is down, put back what is damaged, or delete the branch";
        HistoryPending = "history-pending":
            "the pageserver does not have a branch's new retention period yet",
            "run `varve up`, or on several hosts start the nodes that are down";
        BranchExpired = "branch-expired":
            "a branch is past its expiry time, and will be deleted",
            "check the clock; `varve branch set NAME --expires never` keeps it";
        Deletion = "deletion":
            "data of a deleted branch is still there",
            "wait; a reason is named if something is wrong";
        GarbageCollection = "garbage-collection":
            "WAL or tombstones of deleted branches cannot be removed, and take space",
            "fix the cause that the message names";
        SettingLeftOut = "setting-left-out":
            "Postgres runs without a setting",
            "[correct it](configure.md#settings-that-cannot-work)";
        LimitNotEnforced = "limit-not-enforced":
            "an endpoint runs without one of its limits, because its host cannot enforce it",
            "fix the cause that the message names and restart the endpoint, or remove the limit";
        FeatureLost = "feature-lost":
            "a host does not allow something that Varve can do without. This is listed among the \
             notices, and not among the problems",
            "do what the message says, and restart Varve there";
        OwnerLacksRights = "owner-lacks-rights":
            "an endpoint could not give its project's owner all the rights that the manual lists",
            "fix the cause that the message names, and restart the endpoint";
        ClientsWait = "clients-wait":
            "in the last minute clients were refused because their endpoint had no free connection",
            "find the cause with 'varve endpoint clients', use the pooler, or raise the limit";
        ReplicaLags = "replica-lags":
            "a read replica is more than 10 seconds behind, so the replicas' address leaves it out",
            "end the queries that hold up its replay, or give it a larger size";
        MemoryOvercommitted = "memory-overcommitted":
            "the sizes of a node's running endpoints add up to more memory than it has",
            "make endpoints smaller, let some sleep, or add a node and restart some";
        WalThrottled = "wal-throttled":
            "a safekeeper slows down one branch's bulk writes, so that others can commit",
            "nothing: the writes get their full speed back when the other branches are idle";
        OutOfMemory = "out-of-memory":
            "in the last hour an endpoint was restarted because Postgres had reached its limit on \
             memory",
            "lower `work_mem` or the number of clients, or raise the [limit](projects.md#limits)";
        LocaleMissing = "locale-missing":
            "the machine lacks the cluster's [locale](postgres-versions.md#locale), so no client \
             can connect",
            "install it, restart the endpoint";
        MountRefused = "mount-refused":
            "FUSE is forbidden: each start copies the whole database",
            "[allow it](install.md#fuse), or set `hydrate = \"eager\"`";
        CronJobOff = "cron-job-off":
            "an inherited job of `pg_cron` would act on another server, and was switched off",
            "[switch it on, or unschedule it](extensions.md#pg_cron); restart the endpoint";
        CronJobsHeld = "cron-jobs-held":
            "no job of `pg_cron` runs, since they might act on another branch",
            "fix the cause that the message names, and restart the endpoint";
        ForeignServerInherited = "foreign-server-inherited":
            "a new branch has a foreign server on this machine, perhaps its parent",
            "[change it, or drop its user mappings](extensions.md#connections-to-other-servers); \
             restart the endpoint";
        LogsNotKept = "logs-not-kept":
            "Postgres logs to a place that the next start deletes, or cannot replace a deleted \
             log file",
            "[change `log_directory`](extensions.md#logs), or do what the message asks for";
        LogsTooLarge = "logs-too-large":
            "the log files in use take more than 1 GiB",
            "set `log_rotation_size`";
        NotMended = "not-mended":
            "the repair at startup failed: after a crash, sequences may return the same values \
             again",
            "restart the endpoint";
        UnloggedEmptied = "unlogged-emptied":
            "a start has emptied the unlogged tables, or a stop has lost them. This is \
             listed among the notices, and not among the problems",
            "fill them again; they [outlast a clean stop](local-disk.md#warm-starts) on the same \
             host";
        IndexUnusable = "index-unusable":
            "an index on an unlogged table could not be rebuilt",
            "`REINDEX INDEX`";
    }

    "Replication slots and subscriptions" {
        SlotLost = "slot-lost":
            "a logical slot could not be restored on the new compute, or a slot has exceeded \
             `max_slot_wal_keep_size` or filled the disk",
            "create it again, and resynchronize its consumer";
        SlotMissing = "slot-missing":
            "a stock standby names a slot that the safekeepers do not have, so no WAL is kept \
             for it",
            "[create the slot](replicas.md#slots), or remove `primary_slot_name`";
        SlotUnprotected = "slot-unprotected":
            "logical slots may send what the quorum does not have yet",
            "allow FUSE, or mount the disk without `noexec`";
        SlotsWait = "slots-wait":
            "creating, dropping or advancing a slot waits for the pageserver",
            "check the pageserver and the object store";
        OldWalMissing = "old-wal-missing":
            "slots that are behind lack the WAL that they need to continue",
            "check the safekeepers and the object store. Without FUSE, restart the endpoint";
        SubscriptionsUnsafe = "subscriptions-unsafe":
            "a start could not [make the subscriptions \
             safe](logical-replication.md#subscriptions); the message says why",
            "remove the cause, restart the endpoint";
    }

    "Nodes" {
        NodeMissing = "node-missing":
            "a node does not answer, or has never started",
            "start it. If its host is lost, add a node in its place";
        NodeCutOff = "node-cut-off":
            "two running nodes cannot reach each other",
            "check the network, port 7432";
        NotReady = "not-ready":
            "the message says what the node lacks",
            "give the node what it lacks before you take another host down";
        DiskHangs = "disk-hangs":
            "writes to a node's disk hang or fail; its work moves to other nodes",
            "check the disk; `dmesg`";
        NodeStalled = "node-stalled":
            "a node sends heartbeats, and does nothing else; its work moves to other nodes",
            "check its disk and its log; restart it";
        PostgresMissing = "postgres-missing":
            "a node has no PostgreSQL of the cluster's major, and gets no endpoints",
            "install that major there";
        ExtensionMissing = "extension-missing":
            "a node lacks extensions that another one has; endpoints that use them avoid it",
            "install the same extensions on all hosts";
        ClockWrong = "clock-wrong":
            "a node's clock differs from most others by more than 30 seconds",
            "set its clock, and keep it in step with NTP";
        ListensOnLoopback = "listens-on-loopback":
            "a node's own name leads to a loopback address, where other hosts cannot reach it",
            "restart the node, or set `listen` in its file";
        NodeLeaving = "node-leaving":
            "the node is being removed",
            "wait";
        NoControl = "no-control":
            "no node with the role `control` can reach both a majority and the object store",
            "start a node with that role, or mend its network";
        NoNode = "no-node":
            "an endpoint or the pageserver has to move, and cannot",
            "start or resume a node with that role; check the object store";
        MoveFailed = "move-failed":
            "an endpoint, a pageserver or a project has to move, and cannot",
            "start or resume a node with that role; check the object store";
        QuorumUnfinished = "quorum-unfinished":
            "a safekeeper cannot be admitted or dropped yet",
            "fix the cause that the message names";
        KeyNotExchanged = "key-not-exchanged":
            "a node cannot write to its folder or to the store",
            "free disk space; check the object store";
        KeysOutdated = "keys-outdated":
            "a node cannot write to its folder or to the store",
            "free disk space; check the object store";
        RoutesOutdated = "routes-outdated":
            "a node cannot write to its folder or to the store",
            "free disk space; check the object store";
    }
}

impl ProblemCode {
    /// The code that is written as `text`, unless only a newer version knows it.
    pub fn parse(text: &str) -> Option<ProblemCode> {
        let mut all = ProblemCode::GROUPS.iter().flat_map(|(_, codes)| *codes);
        all.find(|code| code.as_str() == text).copied()
    }
}

impl From<ProblemCode> for String {
    fn from(code: ProblemCode) -> String {
        code.as_str().to_owned()
    }
}

impl PartialEq<ProblemCode> for String {
    fn eq(&self, code: &ProblemCode) -> bool {
        self == code.as_str()
    }
}
