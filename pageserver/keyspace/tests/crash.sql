-- Exercises what recovery does besides changing pages. The server is killed right after it.
create table t (id int primary key, v int);
insert into t select i, 0 from generate_series(1, 3000) i;
select pg_replication_origin_create(name)
from unnest(
  '{committed, prepared, commit_prepared, rollback_prepared, aborted, set_back, dropped}'::text[]
) name;

select pg_replication_origin_advance('set_back', '9/0'),
  pg_replication_origin_advance('dropped', '8/0');
checkpoint;
select pg_replication_origin_advance('set_back', '7/0'), pg_replication_origin_drop('dropped');

-- The second commit does not move the origin back. Both get the origin's time as their commit time.
select pg_replication_origin_session_setup('committed');
begin;
  select pg_replication_origin_xact_setup('1/20', '2001-01-01');
  savepoint s;
  insert into t values (-1, 0);
commit;
begin;
  select pg_replication_origin_xact_setup('1/10', '2002-01-01');
  insert into t values (-2, 0);
commit;
select pg_replication_origin_session_reset();

select pg_replication_origin_session_setup('commit_prepared');
begin;
  select pg_replication_origin_xact_setup('3/10', '2003-01-01');
  insert into t values (-3, 0);
prepare transaction 'committed';
select pg_replication_origin_xact_setup('3/20', '2004-01-01');
commit prepared 'committed';
select pg_replication_origin_session_reset();

select pg_replication_origin_session_setup('rollback_prepared');
begin;
  select pg_replication_origin_xact_setup('4/10', '2005-01-01');
  insert into t values (-4, 0);
prepare transaction 'undone';
select pg_replication_origin_xact_setup('4/20', '2006-01-01');
rollback prepared 'undone';
select pg_replication_origin_session_reset();

select pg_replication_origin_session_setup('aborted');
begin;
  select pg_replication_origin_xact_setup('5/10', '2007-01-01');
  insert into t values (-5, 0);
rollback;
select pg_replication_origin_session_reset();

-- Multixacts and commit times over several pages, and object ids.
do $$ begin
  for i in 1..3000 loop
    perform 1 from t where id = i for key share;
    begin update t set v = v + 1 where id = i; exception when division_by_zero then null; end;
  end loop;
end $$;
select count(lo_create(0)) from generate_series(1, 9000);

-- Stays prepared, with subtransactions.
select pg_replication_origin_session_setup('prepared');
begin;
select pg_replication_origin_xact_setup('2/10', '2008-01-01');
create table made_in_prepared (i int);
savepoint s; insert into t values (-6, 0); release s;
prepare transaction 'a name that needs padding';
