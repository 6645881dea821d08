-- Every way to create files, from one session: undone, committed and prepared.
create tablespace elsewhere location '';
create table t (id int primary key, v text);
insert into t select i, md5(i::text) from generate_series(1, 2000) i;
create unlogged table u as select * from t;
create sequence s;

begin; create table a (id serial primary key, v text); insert into a (v) select v from t; rollback;
-- The file of this index is created before the transaction has an id.
begin; create index on t (v); rollback;
begin; truncate t; insert into t values (1, ''); rollback;
begin; cluster t using t_pkey; rollback;
begin; reindex table t; rollback;
begin; alter table t set tablespace elsewhere; rollback;
begin; alter table t alter id type bigint; rollback;
begin; alter table u set logged; rollback;
begin; lock t; savepoint s; truncate t; insert into t values (1, ''); rollback;
begin; savepoint s; alter sequence s restart; rollback;
begin;
  savepoint s;
  create table a as select 1;
  release s;
  savepoint r;
  create table b as select 1;
  rollback to r;
rollback;

begin;
  savepoint s;
  create table a as select 1;
  release s;
  savepoint r;
  create table b as select 1;
  rollback to r;
commit;
begin; lock t; savepoint s; reindex table t; commit;
begin;
  savepoint s;
  create table c as select 1;
  release s;
  create index on t (v);
prepare transaction 'p';
insert into a values (2);
commit prepared 'p';
begin; create table d as select 1; drop table d; commit;
create index concurrently on t (v, id);
create index concurrently on u (v);
reindex table concurrently t;
vacuum full t;
alter table t set tablespace elsewhere;
vacuum full pg_class;
vacuum full pg_database;
reindex table pg_proc;

create database by_wal strategy wal_log;
create database by_files strategy file_copy;
alter database by_files set tablespace elsewhere;
