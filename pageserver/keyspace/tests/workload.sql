-- Touches every kind of record that changes something besides the pages it names.
set lock_timeout = '5s';
create table t (id int primary key, v text, n int) with (fillfactor = 70);
insert into t select i, md5(i::text), i % 100 from generate_series(1, 20000) i;
create index t_hash on t using hash (v);
create index t_brin on t using brin (id) with (pages_per_range = 4);
create index t_n on t (n);
create table g (id int, p point, a int[], w text);
insert into g select i, point(i % 97, i % 89), array[i % 50, i % 31], 'w' || i
  from generate_series(1, 5000) i;
create index g_gist on g using gist (p);
create index g_gin on g using gin (a);
create index g_spgist on g using spgist (w);
insert into g select i, point(i % 97, i % 89), array[i % 50, i % 31], 'w' || i
  from generate_series(5000, 8000) i;
vacuum (freeze) t;
update t set n = n + 1 where id % 7 = 0;
select count(*) from (select * from t where id % 50 = 0 for key share) x;
delete from t where id > 12000;
vacuum t;                                   -- truncates heap and visibility map
copy t (id, v, n) from program 'seq 30001 36000 | sed "s/.*/&\tagain\t1/"';
delete from g where id % 3 = 0;
vacuum g;

-- More than one page of pg_xact, in one transaction, some of it undone.
create table many (i int);
do $$ begin
  for i in 1..36000 loop
    begin
      insert into many values (i);
      if i % 100 = 0 then raise exception 'undone'; end if;
    exception when raise_exception then null;
    end;
  end loop;
end $$;

-- Multixacts over more than one page of offsets and members.
create table m (id int primary key, v int);
insert into m select i, 0 from generate_series(1, 3000) i;
do $$ begin
  for i in 1..3000 loop
    perform 1 from m where id = i for key share;
    begin update m set v = v + 1 where id = i; exception when division_by_zero then null; end;
  end loop;
end $$;

begin; insert into m values (-1, 0); prepare transaction 'stays';
begin;
  insert into t values (-2, 'prepared', 0);
  create table made_in_prepared (i int);
prepare transaction 'committed';
commit prepared 'committed';
begin;
  insert into t values (-3, 'prepared', 0);
  create table undone (i int);
prepare transaction 'aborted';
rollback prepared 'aborted';

create table dropped (i int);
insert into dropped select generate_series(1, 5000);
drop table dropped;
create table emptied (i int);
insert into emptied select generate_series(1, 5000);
truncate emptied;
insert into emptied values (1);
begin; create table never (i int); insert into never select generate_series(1, 5000); rollback;
vacuum full t;
vacuum full pg_class;                       -- moves a mapped catalog: relation map

create database by_wal strategy wal_log;
create database by_files template by_wal strategy file_copy;
create database dropped_database strategy file_copy;
drop database dropped_database;
create tablespace elsewhere location '';
create table in_tablespace (i int) tablespace elsewhere;
insert into in_tablespace select generate_series(1, 1000);
alter database by_files set tablespace elsewhere;
create tablespace short_lived location '';
drop tablespace short_lived;

-- Anyone may write this. It must not reach the next compute (H-D5).
select pg_logical_emit_message(
  false, 'varve-file:postgresql.auto.conf', 'shared_preload_libraries = evil');
select pg_logical_emit_message(false, 'varve-epilogue:done', '');
select pg_replication_origin_create('upstream'),
  pg_replication_origin_advance('upstream', '1/ABCD');
select pg_switch_wal();
insert into t select i, 'after the switch', 0 from generate_series(50000, 50100) i;
checkpoint;
update t set v = 'once more' where id % 11 = 0;
