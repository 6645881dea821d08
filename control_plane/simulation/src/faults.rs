//! The faults of real hosts, networks and object stores, and their repair.

use std::time::Duration;

use persistence::catalog_store::CatalogStore;
use persistence::roster_store::RosterStore;
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use types::NodeId;

use crate::store::{Access, Route};
use crate::world::{Disk, Host, TENANT, World};

#[derive(Clone, Copy, Debug)]
enum Fault {
    Crash,
    /// A host comes back with an empty disk.
    LoseDisk,
    /// Most safekeepers lose their disks, and the cluster goes on without them. Sometimes the
    /// manifest of one timeline is damaged too.
    LoseQuorum,
    /// One safekeeper's files of one timeline are damaged.
    DamageCopy,
    CutLink,
    /// One host cannot call another, which can call it.
    CutOneWay,
    Isolate,
    HangDisk,
    FillDisk,
    /// The probes of a host are late for some seconds.
    Load,
    StoreAway,
    StoreAwayForAll,
    /// A node restarts while the store is away for all.
    RestartInOutage,
    /// Each read of the store takes seconds, and a host is lost.
    SlowStore,
    /// The keys are rotated while one host cannot reach the store.
    MissRotation,
    LoseAnswer,
    DelayPut,
    WrongClock,
    RemovePostgres,
    RemoveOtherMajor,
    RemoveExtension,
    /// Computes crash on a host for no visible reason.
    Break,
    BackUpStore,
    /// The store is restored from its backup, with the steps of the manual.
    RestoreStore,
    RepairHost,
    RepairAll,
}

const FAULTS: [Fault; 32] = {
    use Fault::*;
    [
        Crash,
        Crash,
        Crash,
        LoseDisk,
        LoseQuorum,
        DamageCopy,
        CutLink,
        CutLink,
        CutOneWay,
        Isolate,
        HangDisk,
        FillDisk,
        Load,
        StoreAway,
        StoreAwayForAll,
        RestartInOutage,
        SlowStore,
        MissRotation,
        LoseAnswer,
        DelayPut,
        WrongClock,
        RemovePostgres,
        RemoveOtherMajor,
        RemoveExtension,
        Break,
        BackUpStore,
        RestoreStore,
        RestoreStore,
        RepairHost,
        RepairHost,
        RepairAll,
        RepairAll,
    ]
};

impl World {
    /// Begins or ends one fault.
    pub fn inject_fault(&mut self) -> Option<()> {
        let fault = *FAULTS.choose(&mut self.random)?;
        let ids = || self.roster.nodes.iter().map(|node| node.node_id);
        let id = ids().choose(&mut self.random)?;
        let other = ids().choose(&mut self.random)?;
        let now = self.now;
        let all: Vec<NodeId> = ids().collect();
        let clock_error = *[-7200, 7200].choose(&mut self.random)?;

        let host = self.host(id);
        match fault {
            Fault::Crash => host.node = None,
            Fault::LoseDisk => self.lose_disk(id)?,
            Fault::LoseQuorum => self.lose_quorum(other)?,
            Fault::DamageCopy => self.damage_copy()?,
            Fault::CutLink => self.cuts.extend([(id, other), (other, id)]),
            Fault::CutOneWay => _ = self.cuts.insert((id, other)),
            Fault::Isolate => {
                self.cuts.extend(all.iter().flat_map(|other| [(id, *other), (*other, id)]))
            }
            Fault::HangDisk if !matches!(host.disk, Disk::Hangs(_)) => host.disk = Disk::Hangs(now),
            Fault::FillDisk => host.disk = Disk::Full,
            Fault::Load if host.disk == Disk::Works => {
                host.disk = Disk::Slow(now + Duration::from_secs(5))
            }
            Fault::HangDisk | Fault::Load => return None,
            Fault::StoreAway => *host.store.access.lock() = Access::Away,
            Fault::StoreAwayForAll => {
                self.hosts.values().for_each(|host| *host.store.access.lock() = Access::Away)
            }
            Fault::RestartInOutage => {
                host.node = None;
                self.hosts.values().for_each(|host| *host.store.access.lock() = Access::Away);
                self.boot(id);
            }
            Fault::SlowStore => {
                host.node = None;
                self.store_delay = Duration::from_secs(3);
            }
            Fault::MissRotation => {
                *host.store.access.lock() = Access::Away;
                host.has_retired_key = true;
            }
            Fault::LoseAnswer => *host.store.access.lock() = Access::LosesAnswer,
            Fault::DelayPut => *host.store.access.lock() = Access::DelaysPut,
            Fault::WrongClock => host.clock_error = clock_error,
            Fault::RemovePostgres => host.has_postgres = false,
            Fault::RemoveOtherMajor => host.has_other_major = false,
            Fault::RemoveExtension => host.has_extension = false,
            Fault::Break => host.is_broken = true,
            Fault::BackUpStore => self.back_up_store()?,
            Fault::RestoreStore => self.restore_store()?,
            Fault::RepairHost => self.repair(id),
            Fault::RepairAll => self.repair_all(),
        }

        self.cuts.retain(|(from, to)| from != to);
        self.note(format_args!("{fault:?} n{id} (n{other})"));
        self.restore.iter_mut().for_each(|restore| restore.is_calm = false);
        self.disturbed_at = now;
        Some(())
    }

    /// Loses a disk, unless people would have to decide what to do without it.
    fn lose_disk(&mut self, id: NodeId) -> Option<()> {
        let quorum = &self.catalog.as_ref()?.quorum;
        let is_whole = quorum.successors.is_empty()
            && quorum.members.iter().all(|member| self.disk_of(member.node_id) == Some(*member));
        (is_whole && self.roster.node(id)?.safekeepers.is_none()).then_some(())?;

        self.backup = None;
        let host = self.host(id);
        host.forget_cluster();
        host.disks_lost += 1;
        self.boot(id);
        Some(())
    }

    fn lose_quorum(&mut self, survivor: NodeId) -> Option<()> {
        let old = self.catalog.as_ref()?.quorum.members.clone();
        let is_spared =
            self.random.random_ratio(3, 4) && self.roster.node(survivor)?.safekeepers.is_none();
        for (id, host) in &mut self.hosts {
            host.troubled_at = Some(self.now);
            host.disks_lost += u8::from(*id != survivor || !is_spared);
        }
        if self.random.random() {
            self.damaged_pages = self.wal.keys().copied().choose(&mut self.random);
        }
        let members = Vec::from_iter(old.iter().filter_map(|member| self.disk_of(member.node_id)));
        self.decide_on_recovery(|catalog| {
            assert_eq!(catalog.replace_lost_quorum(members.clone()), Ok(()))
        });
        Some(())
    }

    fn damage_copy(&mut self) -> Option<()> {
        let member = *self.catalog.as_ref()?.quorum.members.choose(&mut self.random)?;
        let wal = self
            .wal
            .values_mut()
            .choose(&mut self.random)
            .filter(|wal| wal.damaged_on.is_none())?;
        wal.copies.remove(&member)?;
        wal.damaged_on = Some(member);
        Some(())
    }

    pub fn back_up_store(&mut self) -> Option<()> {
        self.backup =
            Some((self.objects.lock().clone(), self.roster.clone(), self.catalog.clone()?));
        Some(())
    }

    fn restore_store(&mut self) -> Option<()> {
        let newest = self.catalog.clone()?;
        let (mut objects, roster, _) = self.backup.take().filter(|(_, roster, catalog)| {
            catalog.quorum == newest.quorum && roster.nodes == self.roster.nodes
        })?;
        objects.changes = self.objects.lock().changes + 1;
        objects.late.clear();
        *self.objects.lock() = objects;

        let route = Route::to(&self.objects);
        self.reader = (
            RosterStore::resume(route.clone(), (*roster).clone(), None),
            CatalogStore::unread(route, TENANT, None),
            0,
        );
        self.read_store();

        // What was given out since the backup is forgotten with it.
        self.ledger.generations.clear();
        self.ledger.ports.clear();
        self.ledger.expiries.clear();
        self.hosts.values_mut().for_each(Host::forget_cluster);
        self.repair_all();
        Some(())
    }

    fn repair(&mut self, id: NodeId) {
        self.cuts.retain(|(from, to)| *from != id && *to != id);
        let host = self.host(id);
        *host.store.access.lock() = Access::Works;
        // Load ends by itself, with a pause before the next.
        if !matches!(host.disk, Disk::Slow(_)) {
            host.disk = Disk::Works;
        }
        (host.clock_error, host.is_broken) = (0, false);
        host.has_retired_key = false;
        (host.has_postgres, host.has_other_major, host.has_extension) = (true, true, true);
        self.boot(id);
    }

    pub fn repair_all(&mut self) {
        self.damaged_pages = None;
        if !self.store_delay.is_zero() {
            self.remembered_delay =
                (std::mem::take(&mut self.store_delay), self.now + Duration::from_secs(5));
        }
        let ids: Vec<NodeId> = self.hosts.keys().copied().collect();
        ids.into_iter().for_each(|id| self.repair(id));
    }

    /// Lets puts land whose authors have given up.
    pub fn deliver_late_puts(&mut self) {
        let mut objects = self.objects.lock();
        if !objects.late.is_empty() && self.random.random_ratio(1, 3) {
            let (key, bytes) = objects.late.remove(0);
            objects.put(&key, bytes);
            (self.disturbed_at, self.is_busy) = (self.now, true);
        }
    }
}
