//! What people may do to a cluster, and what must hold afterwards. All files are one program, so
//! that it is linked once.

mod api_keys;
mod branches;
mod command_line;
mod disposable;
mod durability;
mod files_without_wal;
mod first_run;
mod garbage_collection;
mod growing;
mod health;
mod hosts;
mod local_disk;
mod majors;
mod manual;
mod object_store;
mod old_disks;
mod owners;
mod pages;
mod postgres;
mod projects;
mod proxy;
mod released;
mod restore;
mod retention;
mod scrub;
mod sleep;
mod standbys;
mod starts;
mod strangers;
mod suites;
mod supervision;
mod typing;
mod wal_archive;
mod warm_starts;
